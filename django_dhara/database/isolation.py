"""Adds an explanation to serialization failures at isolation levels stricter than READ COMMITTED."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import OperationalError, connections, transaction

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


def non_atomic_view(view: Callable[..., Any]) -> Callable[..., Any]:
    """Exempt a view from ATOMIC_REQUESTS on all databases. Django's decorator covers only one of them."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view
