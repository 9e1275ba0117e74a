"""Sees each statement that a function sends through Django.

Before the statement, this raises a soft timeout or the error of a cutoff. It also records in the connection's state
whether the statement changes the session or fails, so that `isolation.py` does not pass the session on.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, lru_cache, partial, wraps
from typing import Any, cast

from django.db import DataError, Error, IntegrityError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.postgresql.base import CursorDebugWrapper
from django.db.backends.utils import CursorWrapper
from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus

from django_dhara.database import direct, spare_connections
from django_dhara.database.atomic_guard import current_guard
from django_dhara.database.connection_state import state_of
from django_dhara.database.sql import text_of
from django_dhara.lifecycle.current import current_run
from django_dhara.logs.warn import warn
from django_dhara.run import cutoff, interrupts
from django_dhara.run.state import Run
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import WarningKind

_SAVEPOINTS = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")
#: A space or a comment, which may stand between any two words of SQL.
_GAP = r"(?>\s|--[^\n\r]*|/\*.*?\*/)"
_TEMPORARY = rf"(?:(?:local|global){_GAP}++)?temp(?:orary)?"
#: An argument that cannot hide a comma or a parenthesis: a plain string or a placeholder, perhaps with a cast.
_ARGUMENT = r"\s*+(?:'[^'\\]*+'|%s|%\(\w++\)s)(?:::\w++)?\s*+"
#: Matches statements whose effect on the session may outlast the transaction. `SET LOCAL` does not match. DO and CALL
#: match, because they can run anything, and so do nested comments, because a pattern cannot find their end. A hundred
#: comment lines in a row match too, which ends a search that would otherwise take quadratic time.
_ALTERS_SESSION = re.compile(
    rf"""(?:^|;) {_GAP}*+
             (?: set\b (?!{_GAP}++ (?:local|transaction|constraints) {_GAP})
               | (?:reset|discard|listen|prepare|load|do|call|declare)\b )
       | \b (?: create {_GAP}++ (?:or {_GAP}++ replace {_GAP}++)? {_TEMPORARY}\b
              | (?<!\binsert\s) (?<!\bmerge\s) into {_GAP}++ {_TEMPORARY} (?:{_GAP}|")
              | update\b (?:{_GAP}|only|pg_catalog|[".])++ pg_settings\b
              | pg_temp (?:_\d+)? "? {_GAP}*+ \.
              | set_config "? {_GAP}*+ \( (?! (?:{_ARGUMENT},){{2}} \s*+ true \s*+ \) )
              | (?:setseed|pg_(?:try_)?advisory_lock(?:_shared)?) "? {_GAP}*+ \( )
       | /\* (?:(?!\*/).)*? /\*
       | \n [ \t]*+ (?:--[^\n]*+ \s*+){{100}}""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
#: django-tenants sends this before its queries. A reset undoes it completely, so the session can become a spare.
_SETS_ONLY_PATH = re.compile(r"\s*set\s+search_path\b[^;]*;?\s*", re.IGNORECASE)
#: The search takes a tenth as long as a simple query, and the ORM sends the same texts again and again.
_cached_search, _MAX_CACHED_LENGTH = lru_cache(maxsize=500)(_ALTERS_SESSION.search), 8000


@cache
def watch_cursors() -> None:
    """See each statement after the project's execute wrappers, which may add a SET. `callproc()` can run anything."""
    CursorWrapper._execute = _marking(CursorWrapper._execute)  # type: ignore[attr-defined]  # noqa: SLF001
    CursorWrapper._executemany = _marking(CursorWrapper._executemany)  # type: ignore[attr-defined]  # noqa: SLF001
    callproc = CursorWrapper.callproc

    @wraps(callproc)
    def mark_and_call(self: Any, *args: Any, **kwargs: Any) -> Any:
        state_of(self.db).is_altered = True
        return _as_query(self.db, callproc, self, *args, **kwargs)

    copy_and_log = CursorDebugWrapper.copy
    CursorWrapper.copy = property(lambda self: partial(_copy, self.db, self.cursor.copy))  # type: ignore[attr-defined]
    CursorDebugWrapper.copy = lambda self, *args, **kwargs: _copy(self.db, partial(copy_and_log, self), *args, **kwargs)  # type: ignore[method-assign]
    CursorWrapper.callproc = mark_and_call  # type: ignore[method-assign]


def _marking(execute: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(execute)
    def mark_and_execute(self: Any, sql: Any, *args: Any, **kwargs: Any) -> Any:
        text = text_of(sql)
        if _alters_session(text):
            _record_change(self.db, text)
        result = execute(self, sql, *args, **kwargs)
        if self.db.in_atomic_block:
            _warn_if_transaction_ended(self.db)
        return result

    return mark_and_execute


def _alters_session(text: str) -> bool:
    search = _cached_search if len(text) <= _MAX_CACHED_LENGTH else _ALTERS_SESSION.search
    # A step changes settings only for its transaction.
    return search(text) is not None and not text.startswith("/* dhara:step_")


def _record_change(connection: BaseDatabaseWrapper, statement: str) -> None:
    state = state_of(connection)
    state.last_change = statement
    if _SETS_ONLY_PATH.fullmatch(statement):
        state.has_path = True
    else:
        state.is_altered = True


def _warn_if_transaction_ended(connection: BaseDatabaseWrapper) -> None:
    """Django does not notice a COMMIT or ROLLBACK in raw SQL, and goes on in a new transaction."""
    raw, run = state_of(connection).session, cast("Run | None", current_run.get())
    if run and not run.cutoff and raw is not None and raw.pgconn.transaction_status == TransactionStatus.IDLE:
        function = run.claim.function
        log_lines.TRANSACTION_ENDED.log_throttled(function, function=function, database=connection.alias)
        message = (
            f"The function sent COMMIT or ROLLBACK inside an atomic block on {connection.alias!r}, so its writes may "
            "have been repeated or lost. Remove that statement."
        )
        warn(WarningKind.TRANSACTION_ENDED, message, run)


def watch_queries(connection: BaseDatabaseWrapper) -> None:
    if _inspect_query not in connection.execute_wrappers:
        # Insert at the front: the connection may be opening inside an `execute_wrapper()` block, which pops the last
        # wrapper when it exits.
        connection.execute_wrappers.insert(0, _inspect_query)


@direct.may_bypass
def _inspect_query(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    text, connection = text_of(sql), context["connection"]
    usage = cutoff.find_usage(state_of(connection)) or cutoff.Usage(connection)
    try:
        usage.before_statement()
        if text.startswith(_SAVEPOINTS):  # `atomic()` must be able to clean up
            if usage.is_rolled_back:
                return None
        elif not text.startswith("/* dhara:step_"):  # a step that has done its work is stored even if the time is up
            cutoff.raise_if_cut_off(connection.alias)
            interrupts.raise_if_due()
        return execute(sql, params, many, context)
    except (DataError, IntegrityError):
        raise
    except Error as error:
        usage.explain_failure(error)
        _record_error(connection, error)
        raise
    finally:
        usage.is_querying = False


def _as_query(connection: Any, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a cursor's method that bypasses execute wrappers, with the same checks as a query."""
    return _inspect_query(lambda *_: method(*args, **kwargs), "", None, False, {"connection": connection})


def _copy(connection: Any, method: Callable[..., Any], /, statement: Any, *args: Any, **kwargs: Any) -> Any:
    if guard := current_guard():
        guard.check(connection, text_of(statement))
    return _as_query(connection, method, statement, *args, **kwargs)


def watch_fetches(connection: Any, chunked_cursor: Callable[[], Any]) -> Any:
    """Each chunk of an `iterator()` is a statement of its own."""
    cursor = chunked_cursor()
    cursor.fetchmany = partial(_as_query, connection, cursor.fetchmany)
    return cursor


def _record_error(connection: Any, error: Exception) -> None:
    """Have the connection replaced before the next run. If its server is to blame, replace the others too."""
    state = state_of(connection)
    state.has_failed = True
    is_lost = connection.vendor == "postgresql" and state.session is None
    if (is_lost or isinstance(error.__cause__, ReadOnlySqlTransaction)) and not state.is_stale:
        replace_connections(connection)


def replace_connections(connection: Any) -> None:
    """Have all connections of this process to the same database replaced before their next runs."""
    state_of(connection).mark_all_stale()
    spare_connections.close_all()
    pool = getattr(connection, "pool", None)
    if pool is not None and hasattr(pool, "drain") and not pool.closed:  # since psycopg_pool 3.3
        pool.drain()
