"""The HTTP server of a worker, which serves `/metrics` and the `/livez` probe.

It runs on its own threads, and only reads the state of the worker's control loop.

It does not require authorization, so by default it listens only on the local interface.
"""

from __future__ import annotations

import json
import socket
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
from prometheus_client.exposition import choose_encoder

from django_dhara.metrics.families import ProcessFamilies, WorkerFamilies
from django_dhara.worker import Worker

#: The worker's control loop is considered hung if it has not completed an iteration for this many seconds. This is
#: longer than the timeout of the loop's SQL statements.
HUNG_SECONDS = 30.0
#: Time limit for a client to send its request.
REQUEST_SECONDS = 10.0


def build_registry(worker: Worker) -> CollectorRegistry:
    """Return a registry with all metrics of this worker process."""
    registry = CollectorRegistry()
    registry.register(ProcessFamilies())
    registry.register(WorkerFamilies(worker))
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    return registry


class Server(ThreadingHTTPServer):
    """An HTTP server with a thread for each request.

    Args:
        port: 0 for any free port.

    Raises:
        OSError: the server cannot listen on this address and port.
    """

    def __init__(self, worker: Worker, host: str, port: int) -> None:
        self.worker, self.registry = worker, build_registry(worker)
        if ":" in host:
            self.address_family = socket.AF_INET6
        super().__init__((host, port), _Handler)

    def start(self) -> None:
        threading.Thread(target=self.serve_forever, name="dhara-metrics", daemon=True).start()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that disconnect."""


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = REQUEST_SECONDS
    server_version, sys_version = "django_dhara", ""

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path == "/metrics":
            encoder, content_type = choose_encoder(self.headers.get("Accept", ""))
            self._respond(HTTPStatus.OK, content_type, encoder(self.server.registry))
        elif path == "/livez":
            self._respond_livez(self.server.worker.get_state().silent_seconds)
        else:
            self._respond(
                HTTPStatus.NOT_FOUND, "text/plain", b"Not found. The available paths are /metrics and /livez.\n"
            )

    def _respond_livez(self, silent_seconds: float) -> None:
        is_alive = silent_seconds < HUNG_SECONDS
        status = HTTPStatus.OK if is_alive else HTTPStatus.SERVICE_UNAVAILABLE
        document = {"status": "ok" if is_alive else "failed", "silent_seconds": round(silent_seconds, 3)}
        self._respond(status, "application/json", json.dumps(document).encode())

    def _respond(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class uses this parameter name
        """Do not log requests."""
