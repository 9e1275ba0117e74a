"""Adds an explanation to serialization failures in transactions above READ COMMITTED."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import OperationalError

from django_dhara.errors import IsolationError


class SerializationFailure(IsolationError, OperationalError):
    """An `IsolationError` that is also a Django `OperationalError`, so that existing retry loops catch it."""


@contextmanager
def explain_isolation_errors() -> Iterator[None]:
    try:
        yield
    except OperationalError as error:
        if getattr(error.__cause__, "sqlstate", None) != "40001":
            raise
        raise SerializationFailure(
            "This transaction uses an isolation level above READ COMMITTED and conflicts with a concurrent one, for "
            "example over an idempotency key, a unique task or a dependency. Please retry the whole transaction."
        ) from error
