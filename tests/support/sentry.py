"""Collects the events that the Sentry integration sends in this process."""

from contextlib import contextmanager

import sentry_sdk
from sentry_sdk.transport import Transport

from django_dhara import signals
from django_dhara.contrib.sentry import listener, monitors, reports
from django_dhara.telemetry import tracing
from tests.support.observers import report_to
from tests.support.traces import Received


def listening(settings, **options):
    found = []
    report_to(tell=found.append, **options)
    sentry_sdk.get_isolation_scope().clear()  # drop the breadcrumbs of other tests
    listener.install()
    yield found
    signals.task_dead.disconnect(reports.report_dead)
    signals.task_failing.disconnect(reports.report_failing)
    signals.attempt_failed.disconnect(reports.report_failed)
    signals.task_dead.disconnect(monitors.report_end)
    signals.task_canceled.disconnect(monitors.report_end)
    del tracing.tracers["sentry"]
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@contextmanager
def tracing_to_memory(settings, **options):
    received = Received()

    class Memory(Transport):
        def capture_envelope(self, envelope):
            received.add(envelope.serialize())

    options = {"traces_sample_rate": 1, "_experiments": {"record_sql_params": True}, **options}
    with contextmanager(listening)(settings):
        sentry_sdk.get_client().close()
        sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Memory(), **options)
        yield received
        sentry_sdk.flush()
