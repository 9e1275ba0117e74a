"""A queue for our reports and check-ins. Traces can fill the client's own queue, which then drops whatever comes."""

from __future__ import annotations

import atexit
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import sentry_sdk
from sentry_sdk.scope import Scope
from sentry_sdk.tracing_utils import has_tracing_enabled
from sentry_sdk.transport import make_transport

#: Enough for the check-ins of many schedules that fire at once.
SIZE = 1000
#: For each client, its copy with another transport.
_copies: dict[Any, Any] = {}


@contextmanager
def new_scope() -> Iterator[Scope]:
    client = sentry_sdk.get_client()
    with sentry_sdk.new_scope() as scope:
        if client.is_active() and client.transport and has_tracing_enabled(client.options):
            if client not in _copies:
                own = object.__new__(type(client))  # `copy()` would set the SDK up again, and stop its profiler
                vars(own).update(vars(client))
                own.transport = make_transport({**client.options, "transport_queue_size": SIZE})
                _copies.setdefault(client, own)
            scope.set_client(_copies[client])
        yield scope


@atexit.register
def flush() -> None:
    for own in [*_copies.values()]:
        own.transport.flush(own.options["shutdown_timeout"])
