"""Reads the spans and check-ins in Sentry's envelopes, in one form for both versions of the SDK."""

import gzip
import json
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from types import SimpleNamespace

import sentry_sdk
from sentry_sdk.envelope import Envelope

#: Whether the installed SDK sends transactions, as version 2 does.
HAS_TRANSACTIONS = hasattr(sentry_sdk, "start_transaction")


class Received:
    """The items that Sentry has received."""

    def __init__(self):
        self.items = []

    def add(self, data):
        self.items += [(item.type, json.loads(item.get_bytes())) for item in Envelope.deserialize(data).items]

    def of(self, kind):
        return [payload for each, payload in self.items if each == kind]

    def spans(self, op=None):
        found = [_read_streamed(span) for batch in self.of("span") for span in batch["items"]]
        for event in self.of("transaction"):
            found.append(_read_span(event["contexts"]["trace"] | {"description": event["transaction"]}, is_root=True))
            found += map(_read_span, event["spans"])
        return [span for span in found if op in (None, span.op)]


def _read_streamed(span):
    data = {name: each["value"] for name, each in span["attributes"].items()}
    return _read_span(
        span | {"op": data.get("sentry.op"), "description": span["name"], "data": data}, span["is_segment"]
    )


def _read_span(span, is_root=False):
    return SimpleNamespace(
        op=span.get("op"),
        name=span.get("description"),
        id=span["span_id"],
        parent=span.get("parent_span_id"),
        trace=span["trace_id"],
        is_root=is_root,
        is_ok=span.get("status") == "ok",
        data=span.get("data", {}),
    )


@contextmanager
def imitate_sentry():
    """Yield the DSN of a local server, and what it has received."""
    received = Received()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            received.add(gzip.decompress(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *args): ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield f"http://key@127.0.0.1:{server.server_port}/1", received
        server.shutdown()


def send_to(dsn, rate):
    """Set up a worker's client. It drops nothing, however slow the machine is."""
    options = {
        "transport_queue_size": 10_000,
        "shutdown_timeout": 60,
        "_experiments": {"transport_compression_algo": "gzip"},
    }
    sentry_sdk.init(dsn=dsn, traces_sample_rate=rate, http_proxy="", **options)


def a_request():
    if HAS_TRANSACTIONS:
        return sentry_sdk.start_transaction(name="request", op="http.server")
    sentry_sdk.new_trace()
    return sentry_sdk.start_span(name="request", attributes={"sentry.op": "http.server"})
