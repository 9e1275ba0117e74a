"""A real HTTP server on the loopback interface, which records requests."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread


class Webhook(ThreadingHTTPServer):
    """Accepts all requests, except that each entry of `statuses` answers one. It hangs while `is_open` is clear."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/secret-path"
        self.statuses, self.requests, self.posted, self.is_open = [], [], [], Event()
        #: The body and the further headers of a refusal.
        self.reason, self.headers = "", {}
        self.is_open.set()
        Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def close(self):
        self.is_open.set()
        self.shutdown()
        self.server_close()

    def kinds(self, change):
        return sorted(incident["kind"] for body in self.posted for incident in body[change])


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        server.requests.append((self.command, self.path, self.headers))
        server.is_open.wait()
        status = server.statuses.pop(0) if server.statuses else 200
        if status == 200 and body:
            server.posted.append(json.loads(body))
        self.send_response(status)
        self.send_header("Location", "/login/")
        for name, value in server.headers.items():
            self.send_header(name, value)
        self.end_headers()
        if status != 200:
            self.wfile.write(server.reason.encode())

    do_GET = do_POST  # noqa: N815

    def log_message(self, *args):
        pass
