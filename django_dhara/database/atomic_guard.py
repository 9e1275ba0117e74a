"""Keeps the function of an atomic task or step inside its transaction.

The function may not end that transaction, or write to another database, because a retry would repeat those writes.
Statements are judged by their text, so that this works on any database, and behind a pooler.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from traceback import walk_stack
from typing import Any, NoReturn

from django.db import connections
from django.db.backends.signals import connection_created
from psycopg.pq import TransactionStatus

from django_dhara.database import direct
from django_dhara.database.connection_state import state_of
from django_dhara.database.sql import text_of
from django_dhara.errors import Discard
from django_dhara.signals import current_task

#: Comments, strings and quoted names. The words inside them are not SQL.
_QUOTED = re.compile(
    r"""--[^\n\r]*+ | /\*.*?\*/ | \b[eE]'(?:[^'\\]|\\.|'')*+' | '[^']*+' | "[^"]*+" | `[^`]*+`
        | (?<![\w$]) (\$(?:[^\W\d]\w*)?\$) .*? \1""",
    re.DOTALL | re.VERBOSE,
)
#: The patterns below match the results of `_split()`.
_ENDS_TRANSACTION = re.compile(r"(commit|end|abort|rollback(?! (work |transaction )?to\b)|prepare transaction)\b")
_ONLY_CONTROLS = re.compile(
    r"(set|reset|show|begin|start|savepoint|release|commit|end|rollback|abort|fetch|move|close|listen|unlisten|pragma"
    r"|describe|use|lock|explain(?!.*\banaly[sz]e\b))\b|$"
)
_QUERY = re.compile(r"(select|with|values|table|declare|explain|copy(?=.* to stdout\b))\b")
_WRITES_IN_QUERY = re.compile(r"\b(into|delete from|(?<!for )(?<!for no key )update)\b")
#: How the ORM's statements begin. Unless they have a semicolon, this is enough to judge them.
_PLAIN_STARTS = ("SELECT ", "INSERT ", "UPDATE ", "DELETE ")

_current: ContextVar[AtomicGuard | None] = ContextVar("dhara_atomic_guard", default=None)


class AtomicGuard:
    """A context manager for the call of the function, inside its transaction on `database`.

    If the function swallows a refusal, it is raised again at the end, since the function's work is incomplete.

    Args:
        declared: the other databases to which the function may write.
        error_class: the exception for a refusal.
    """

    def __init__(self, database: str, declared: Collection[str], error_class: type[Discard] = Discard) -> None:
        self._database, self._declared, self._error_class = database, declared, error_class
        #: A task that runs inline, and a thread that inherits the context, have transactions of their own.
        self.owner = _caller()
        self._connection: Any = None
        self._refusal: Discard | None = None
        self._watched: list[Any] = []

    def __enter__(self) -> None:
        self._outer, self._token = _current.get(), _current.set(self)
        for connection in connections.all(initialized_only=True):
            self.watch(connection)

    def __exit__(self, cls: object, error: BaseException | None, traceback: object) -> None:
        _current.reset(self._token)
        for connection in self._watched:
            connection.execute_wrappers.remove(_inspect)
            if self._outer is not None:  # that of the task in which this one has run inline
                self._outer.watch(connection)
        if error is None and self._refusal is not None:
            raise self._refusal
        if error is None or isinstance(error, Exception):
            self._check_still_open()

    def watch(self, connection: Any) -> None:
        """Check a connection's statements until the function ends."""
        if threading.get_ident() == self.owner[1] and _inspect not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, _inspect)  # an `execute_wrapper()` block pops the last wrapper
            self._watched.append(connection)

    def check(self, connection: Any, text: str) -> None:
        """Refuse a statement that the function may not send."""
        if connection.alias != self._database:
            if any(map(_is_write, _split(text))):
                self.check_write(connection.alias)
            return
        self._check_still_open()
        if (";" in text or not text.startswith(_PLAIN_STARTS)) and (word := _find_ending(text)):
            self._refuse(
                f"The function tried to send {word.upper()} inside its transaction on {self._database!r}. Remove that "
                "statement, or atomic=True."
            )

    def check_write(self, database: str, remedy: str = "Enqueue a task for that work.") -> None:
        if database != self._database and database not in self._declared and not is_logging():
            self._refuse(
                f"The function is atomic on the database {self._database!r}, but tried to write to {database!r}, where "
                f"a failed run is not rolled back. {remedy} If the write is safe to repeat, "
                f"declare it with @task(also_writes_to=[{database!r}])."
            )

    def note_statement(self, connection: Any) -> None:
        """psycopg begins a transaction only with its first statement."""
        if connection.alias == self._database:
            self._connection = connection

    def _check_still_open(self) -> None:
        """A COMMIT on the driver's own connection cannot be prevented, but a retry that repeats its writes can."""
        if self._connection is None or (raw := (state := state_of(self._connection)).session) is None:
            return
        is_cut_off = state.usage is not None and state.usage.is_cut_off
        if raw.pgconn.transaction_status == TransactionStatus.IDLE and not is_cut_off:
            self._refuse(
                f"The function has ended its transaction on {self._database!r} through the database driver, so its "
                "earlier writes may have been committed. Remove that commit or rollback, or atomic=True."
            )

    def _refuse(self, message: str) -> NoReturn:
        self._refusal = self._refusal or self._error_class(message)
        raise self._refusal


def current_guard() -> AtomicGuard | None:
    """Return the guard of the atomic task or step to which the calling code belongs."""
    guard = _current.get()
    return guard if guard is not None and guard.owner == _caller() else None


@contextmanager
def unguarded() -> Iterator[None]:
    """Allow writes that are meant to outlast a rollback."""
    token = _current.set(None)
    try:
        yield
    finally:
        _current.reset(token)


def is_logging() -> bool:
    """Whether the caller is a log handler. The report of an error is meant to outlast the rollback."""
    return any(frame.f_code is logging.Handler.handle.__code__ for frame, _ in walk_stack(None))


def _caller() -> tuple[object, int]:
    return current_task.get(), threading.get_ident()


def _watch_new(connection: Any, **kwargs: Any) -> None:
    if (guard := _current.get()) is not None:
        guard.watch(connection)


connection_created.connect(_watch_new)


@direct.may_bypass
def _inspect(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if (guard := current_guard()) is None:
        return execute(sql, params, many, context)
    guard.check(context["connection"], text_of(sql))
    result = execute(sql, params, many, context)
    if not many:  # `executemany()` sends nothing if it has no parameters
        guard.note_statement(context["connection"])
    return result


def _split(text: str) -> Iterator[str]:
    """Yield each statement in lowercase, without comments and quoted text, and with single spaces."""
    for statement in _QUOTED.sub(" ", text).lower().split(";"):
        yield " ".join(statement.split()).lstrip("( ")


def _find_ending(text: str) -> str:
    """Return the first words of a statement that ends the transaction, or ""."""
    open_bodies = 0
    for statement in _split(text):
        if open_bodies and statement == "end":  # of CREATE FUNCTION ... BEGIN ATOMIC
            open_bodies -= 1
        elif match := _ENDS_TRANSACTION.match(statement):
            return match[0]
        open_bodies += " begin atomic " in statement
    return ""


def _is_write(statement: str) -> bool:
    if _ONLY_CONTROLS.match(statement):
        return False
    return not _QUERY.match(statement) or bool(_WRITES_IN_QUERY.search(statement))
