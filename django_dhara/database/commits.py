"""Lets a run execute code just before a Django connection commits. Django's own hook runs only after the commit.

The methods are patched on the connection object, and are never restored. This is harmless: the replacements are
stateless, and have no effect on runs that do not need them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper


def intercept(connection: BaseDatabaseWrapper, name: str, replacement: Callable[..., object]) -> None:
    """Patch the method `name` to call `replacement(connection, method, *arguments)`. Patching twice has no effect."""
    patched_names = vars(connection).setdefault("dhara_intercepted", set())
    if replacement not in patched_names:
        patched_names.add(replacement)
        setattr(connection, name, partial(replacement, connection, getattr(connection, name)))


@contextmanager
def rollback_on_error(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Roll back if the block raises any exception. Use this for code that runs just before a commit.

    `atomic()` itself rolls back only if the commit raises a DatabaseError.
    """
    try:
        yield
    except BaseException:
        try:
            connection.rollback()
        except Error:  # the connection is broken, so close it, as `atomic()` does
            connection.close()
        raise
