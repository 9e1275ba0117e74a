"""Collects the events that the Sentry integration sends in this process."""

import sentry_sdk

from django_dhara import signals
from django_dhara.contrib.sentry import listener
from django_dhara.telemetry import tracing
from tests.support.observers import report_to


def listening(settings, **options):
    found = []
    report_to(tell=found.append, **options)
    sentry_sdk.get_isolation_scope().clear()  # drop the breadcrumbs of other tests
    listener.install()
    yield found
    signals.task_dead.disconnect(dispatch_uid=listener._UID)
    signals.task_failing.disconnect(dispatch_uid=listener._UID)
    signals.attempt_failed.disconnect(dispatch_uid=listener._UID)
    tracing.isolate_with(None)
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)
