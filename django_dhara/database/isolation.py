"""Adds an explanation to serialization failures at isolation levels stricter than READ COMMITTED."""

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
            "This transaction conflicts with a concurrent one, for example because both use the same idempotency key, "
            "unique task or dependency. This can happen at isolation levels stricter than READ COMMITTED. "
            "Please retry the whole transaction."
        ) from error
