"""Changes settings of the server, such as its timeout, for one block of statements."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import OperationalError, connections, transaction

from django_dhara.database.sql import Execute, on


class TooSlow(Exception):
    """A query was stopped because it took too long."""


@contextmanager
def time_limit(alias: str, seconds: float, **settings: str) -> Iterator[Execute]:
    """Apply a timeout of `seconds` to each statement in this block. A shorter timeout from an outer block is kept.

    The block receives `on(alias)`, to run its statements with.

    Args:
        settings: additional PostgreSQL settings to apply within the block.

    Raises:
        TooSlow: a statement reached the limit.
    """
    is_nested = connections[alias].in_atomic_block
    try:
        with transaction.atomic(using=alias):
            previous_values = _set_local(
                alias, {"statement_timeout": f"{round(seconds * 1000)}ms", **settings}, _SHORTER_TIMEOUT
            )
            yield on(alias)
            if is_nested:  # otherwise the settings are reset when the transaction ends
                _set_local(alias, previous_values)
    except OperationalError as error:
        if getattr(error.__cause__, "sqlstate", None) != "57014":
            raise
        raise TooSlow from error


#: SQL for the shorter of the new statement timeout and the current one. A current value of 0 means no timeout.
_SHORTER_TIMEOUT = """CASE WHEN current_setting('statement_timeout') = '0' THEN %(statement_timeout)s::text
    ELSE (1000 * extract(epoch FROM least(
        current_setting('statement_timeout')::interval, %(statement_timeout)s::text::interval)))::int::text END"""


def _set_local(alias: str, settings: Mapping[str, str], timeout: str = "%(statement_timeout)s::text") -> dict[str, str]:
    """Change settings for this transaction. Returns the previous values, so that a nested block can restore them."""
    names = ", ".join(f"current_setting('{name}')" for name in settings)
    values = {name: timeout if name == "statement_timeout" else f"%({name})s::text" for name in settings}
    changes = ", ".join(f"set_config('{name}', {value}, true)" for name, value in values.items())
    [row] = on(alias)(f"SELECT {names}, {changes}", settings)
    return dict(zip(settings, row, strict=False))


#: For more tasks than this, the server may overestimate a statement enough to compile it, which takes up to a second.
JIT_ROWS = 10


@contextmanager
def without_jit(alias: str) -> Iterator[None]:
    """Open an atomic block, without a savepoint, in which the server does not compile statements."""
    is_nested = not transaction.get_autocommit(using=alias)
    with transaction.atomic(using=alias, savepoint=False):
        previous_values = _set_local(alias, {"jit": "off"})
        yield
        if is_nested:
            _set_local(alias, previous_values)


def run_without_jit(alias: str, statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
    with without_jit(alias):
        return on(alias)(statement, parameters)
