"""A queue for our reports and check-ins. Traces can fill the client's own queue, which then drops whatever comes."""

from __future__ import annotations

import atexit
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

import sentry_sdk
from sentry_sdk.scope import Scope
from sentry_sdk.tracing_utils import has_tracing_enabled
from sentry_sdk.transport import make_transport

#: For each client, its copy with another transport.
_copies: dict[Any, Any] = {}


@contextmanager
def new_scope() -> Iterator[Scope]:
    client = sentry_sdk.get_client()
    with sentry_sdk.new_scope() as scope:
        if client.is_active() and client.transport and has_tracing_enabled(client.options):
            if client not in _copies:
                own = copy(client)
                own.transport = make_transport(client.options)
                _copies.setdefault(client, own)
            scope.set_client(_copies[client])
        yield scope


@atexit.register
def flush() -> None:
    for own in [*_copies.values()]:
        own.transport.flush(own.options["shutdown_timeout"])
