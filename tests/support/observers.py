"""The real OpenTelemetry and Sentry SDKs, with output that tests can read: lists, or files for other processes."""

import json
import logging
from pathlib import Path

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

#: Options that let a Sentry client send everything. From SDK version 3 on, that is the default.
EVERYTHING = {} if int(sentry_sdk.VERSION.partition(".")[0]) >= 3 else {"send_default_pii": True}


class Spans(SpanExporter):
    """Spans as JSON, a line each."""

    def __init__(self, path):
        self._path = Path(path)

    def export(self, spans):
        with self._path.open("a") as file:
            file.writelines(span.to_json(indent=None) + "\n" for span in spans)
        return SpanExportResult.SUCCESS


def trace_to(path):
    """The global provider of this process writes to a file."""
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Spans(path)))
    trace.set_tracer_provider(provider)


class Events(Transport):
    """A Sentry transport that passes each event to a function instead of sending it."""

    def __init__(self, options=None, *, tell=None):
        super().__init__(options)
        self._tell = tell

    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "event":
                self._tell(item.payload.json)


def report_to(path=None, *, tell=None, **options):
    """Set up Sentry's client with its default integrations. ERROR log records become events, as they do in SDK 2."""

    def write(event):
        with Path(path).open("a") as file:
            file.write(json.dumps(event, default=str) + "\n")

    log = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Events(tell=tell or write), integrations=[log], **options)


def lines(path):
    """What was written so far."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
