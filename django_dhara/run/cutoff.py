"""Ends the database work of a run that has timed out, has lost its lease or was interrupted.

The function of such a run may go on, as in a call that blocks. *Cutting off* the run keeps it from doing harm:
its statements are canceled, its transactions are rolled back, and each further query or commit raises an error.
Only code that cleans up may still use the database.

Each of Django's connections has a `Usage`, which says to which run it belongs at the moment. The modules in
`connections/` keep that up to date, and pass each query through it.
"""

from __future__ import annotations

import os
import sys
import threading
from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar
from copy import copy
from functools import cache, partial, wraps
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, cast

import psycopg
from django.db import Error, InternalError

from django_dhara.database import abort, commits, failover
from django_dhara.database.connection_state import ConnectionState, state_of
from django_dhara.errors import LeaseLost, TaskCanceled, TaskTimeout, exception_chain
from django_dhara.logs.effects import current_effects
from django_dhara.logs.warn import new_warning
from django_dhara.run.host import background
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import WarningKind

if TYPE_CHECKING:
    from django_dhara.run.state import Run

#: If the work of a connection has not been aborted after this many seconds, its socket is shut down.
ABORT_SECONDS = 1.2
#: How long a function that has received CancelledError may clean up.
CLEANUP_SECONDS = 3.0
#: While one of these is being handled, the function is cleaning up.
_STOP_ERRORS = (TaskTimeout, LeaseLost, TaskCanceled, CancelledError)

#: The run that the worker is executing in this context. Unlike `current_run`, a task that runs inline does not change
#: it.
active_run: ContextVar[Run | None] = ContextVar("dhara_active_run", default=None)
#: In the context of a canceled coroutine, and of the calls that it has started since: when its cleanup must end.
_cleanup_ends: ContextVar[float] = ContextVar("dhara_cleanup_ends", default=0.0)


class Halt(BaseException):
    """The cutoff of a run whose process is about to be killed. It is never raised: a query waits for the end."""


def cut_off(run: Run, error: BaseException, notify: Callable[[Run], object] | None = None) -> None:
    """Refuse the run's further queries with `error`, and abort its work in the background.

    Args:
        notify: called between the two, so that a coroutine is canceled before it sees its statement fail.
    """
    run.cutoff = error
    if notify is not None:
        notify(run)
    for usage in run.usages.copy():
        background.start(partial(usage.abort, run, again=isinstance(error, Halt)))


def wait_until_aborted(run: Run) -> None:
    """Return when no connection of a run that was cut off does its work any longer."""
    for usage in run.usages.copy():
        usage.abort(run, again=isinstance(run.cutoff, Halt))


def allow_cleanup_queries(run: Run, context: Context | None = None) -> None:
    """Let a run that has ended use the database for `CLEANUP_SECONDS`, even outside a handler.

    Args:
        context: that of a coroutine that is about to be canceled, whose cleanup may run under `asyncio.shield()`. A
            call that is already running has a copy, so it is not affected. By default, the current context.
    """
    if context is not None:
        context.run(allow_cleanup_queries, run)
    elif run.abandoned or run.lost:
        _cleanup_ends.set(monotonic() + CLEANUP_SECONDS)


def raise_if_cut_off(alias: str = "") -> None:
    """Raise the error of a run that was cut off, unless its function is cleaning up."""
    run = active_run.get()
    if run is None or run.cutoff is None:
        return
    if isinstance(run.cutoff, Halt) or not (_is_cleaning_up() or _aliases_in_callbacks(run)):
        raise _error_for(run, alias)


def _error_for(run: Run, alias: str = "") -> BaseException:
    """Return `run.cutoff`, or an error that passes `except Exception` if this thread has swallowed it before.

    A loop would otherwise go through all its remaining items. For each, it would repeat effects that it can no longer
    record, and its handler would store a failure. `alias` is the database, if a new query or commit is refused.
    """
    assert run.cutoff is not None
    if run.timed_out and not run.lost and alias and not (run.is_atomic and alias == run.options.database):
        problem = "sent a query after its timeout, so its last work may be unrecorded, and a retry may repeat it."
        remedy = "Give calls to other systems an idempotency key, and a shorter timeout than the task's."
        run.add_warning(new_warning(WarningKind.QUERY_REFUSED, f"Run {run.claim.lease} {problem} {remedy}"))
    while isinstance(run.cutoff, Halt):
        sleep(1)
    thread = threading.get_ident()
    error = CancelledError(*run.cutoff.args) if thread in run.refused_threads else copy(run.cutoff)
    if not run.refused_threads:  # on another thread, since a log handler may use the database
        fields = {"task_id": run.claim.id, "function": run.claim.function}
        background.start(partial(log_lines.QUERY_REFUSED.log_throttled, run.claim.function, **fields))
    run.refused_threads |= {thread}
    if isinstance(error, CancelledError) and run.thread == thread:
        run.was_stopped = True
    return error


def _is_cleaning_up() -> bool:
    return is_stop_error(sys.exception()) or monotonic() < _cleanup_ends.get()


def is_stop_error(error: BaseException | None) -> bool:
    errors = exception_chain(error, TimeoutError)  # `asyncio.timeout()` has a CancelledError of its own
    return any(isinstance(each, _STOP_ERRORS) for each in errors)


def note_interruption(run: Run | None) -> None:
    """Call this before raising an exception in the function, which may break its open transactions."""
    for usage in run.usages.copy() if run else ():
        usage.is_interrupted = not usage.connection.autocommit


def _aliases_in_callbacks(run: Run) -> set[str]:
    """Where `on_commit` callbacks are running. They belong to committed work, which the next run may not repeat."""
    return {usage.alias for usage in run.usages.copy() if usage.runs_callbacks}


@cache
def follow_into_thread_pools() -> None:
    """Have each job of a `ThreadPoolExecutor` belong to the run that has submitted it. Python passes no context on."""
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(submit)
    def submit_for_run(self: ThreadPoolExecutor, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (run := active_run.get()) is not None and type(self) is ThreadPoolExecutor:  # a subclass may pickle its jobs
            cleanup_ends = monotonic() + CLEANUP_SECONDS if run.stop_reasons and _is_cleaning_up() else 0.0
            job = partial(_call_for, run, cleanup_ends, job)
        return submit(self, job, *args, **kwargs)

    ThreadPoolExecutor.submit = submit_for_run  # type: ignore[method-assign, assignment]


def _call_for(run: Run, cleanup_ends: float, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    active_run.set(run)
    current_effects.set(run.effects)
    _cleanup_ends.set(cleanup_ends)
    try:
        return job(*args, **kwargs)
    finally:
        active_run.set(None)
        current_effects.set(None)


class Usage:
    """Records which run uses a Django connection. Other threads only abort or interrupt its work."""

    def __init__(self, connection: Any) -> None:
        self.connection, self._state, self.alias = connection, state_of(connection), connection.alias
        #: Held during an abort, so that the session is not closed, passed on or used for cleanup in the meantime.
        self.lock = threading.RLock()
        self.run: Run | None = None
        #: If runs take turns on this thread during a transaction, the one that has begun it.
        self.opener: Run | None = None
        #: Set before a statement checks `run.cutoff`, whereas an abort reads it after `run.cutoff` was set. So either
        #: the statement is refused, or the abort waits for it.
        self.is_querying = False
        self.runs_callbacks = False
        #: True if Django is still in a transaction that an abort has rolled back.
        self.is_rolled_back = False
        #: True if we have raised an exception during the current transaction; see `connections/lost_writes.py`.
        self.is_interrupted = False
        self._is_aborted = False

    @property
    def is_cut_off(self) -> bool:
        return self.run is not None and self.run.cutoff is not None

    @property
    def pool_size(self) -> int:
        """The maximum size of the pool from which the session comes, or 0."""
        pool = self.connection.connection is not None and getattr(self.connection, "pool", None)
        return getattr(pool, "max_size", 0)

    def begin_session(self) -> None:
        """Give a connection that has just been opened to the active run."""
        self.is_rolled_back = self.is_interrupted = False
        self.pass_to(active_run.get())

    def pass_to(self, run: Run | None) -> None:
        with self.lock:
            if self.run is not None:
                self.run.usages.discard(self)
            self.run, self._is_aborted, self.is_querying = run, False, False
            if run is not None:
                run.usages.add(self)

    def before_statement(self) -> None:
        """Call this before each statement, and reset `is_querying` afterward."""
        if (run := active_run.get()) is not self.run:
            self.pass_to(run)
        self.is_querying = True
        if run is not None and run.cutoff is not None:
            self._abort_now(run)

    def explain_failure(self, error: Exception) -> None:
        """Raise the run's own error if a statement has failed because the run was cut off."""
        run, is_canceled = self.run, isinstance(error.__cause__, psycopg.errors.QueryCanceled)
        if run is not None and run.cutoff is not None and (is_canceled or self._state.session is None):
            self._abort_now(run)
            raise _error_for(run) from error

    def _abort_now(self, run: Run) -> None:
        self.is_querying = False
        self.abort(run)

    def abort(self, run: Run, *, again: bool = False) -> None:
        """Cancel the statement and roll back the transaction, if the connection still belongs to this run.

        Args:
            again: do so even after an earlier abort. Whatever has been started since then is cleanup.
        """
        with self.lock:
            has_completed = run.is_atomic and run.options.database in _aliases_in_callbacks(run)
            if self.run is not run or ((self._is_aborted or has_completed or self.runs_callbacks) and not again):
                return
            self._is_aborted = True
            problem = self._abort_session(raw) if (raw := self._state.session) else None
        if problem:
            fields = {"task_id": run.claim.id, "function": run.claim.function, "database": self.alias}
            log_lines.ABORT_FAILED.log_throttled(run.claim.function, reason=problem, **fields)

    def _abort_session(self, raw: psycopg.Connection[Any]) -> str | None:
        deadline = monotonic() + ABORT_SECONDS
        try:
            abort.cancel_statement(raw, lambda: self.is_querying, deadline)
            if abort.has_transaction(raw) and self.opener in (None, self.run):
                self.is_rolled_back = not raw.autocommit
                abort.roll_back(raw, deadline)
        except psycopg.Error as error:
            self.is_rolled_back = not raw.autocommit
            if not self._state.is_altered:  # otherwise, the session may hold an advisory lock
                with suppress(psycopg.Error, OSError):  # the connection is closed already
                    failover.shut_down(raw.fileno(), os.fstat(raw.fileno()).st_ino)
            return str(error)
        return None


def find_exhausted_pool(runs: Iterable[Run]) -> str | None:
    """Return the alias of a pool of Django whose connections are all held by these runs, if there is one."""
    held = Counter((usage.alias, usage.pool_size) for run in runs for usage in run.usages.copy())
    return next((alias for (alias, size), count in held.items() if 0 < size <= count), None)


def find_usage(state: ConnectionState) -> Usage | None:
    """Return the usage of a connection, or None if no worker watches the connection."""
    return cast("Usage | None", state.usage)


def usage_of(connection: Any) -> Usage:
    usage = find_usage(state_of(connection))
    assert usage is not None
    return usage


def guard_commit(connection: Any, commit: Callable[[], None]) -> None:
    """Wrap `commit()` with the same check as queries. The rest of an aborted transaction is never committed."""
    usage = usage_of(connection)
    try:
        usage.before_statement()
        run = usage.run if usage.is_cut_off else None
        if (run or usage.is_rolled_back) and not connection.in_atomic_block:
            with commits.rollback_on_error(connection):
                if usage.is_rolled_back:
                    reason = "a run that shared this transaction was cut off"
                    raise _error_for(run, usage.alias) if run else InternalError(reason)
                raise_if_cut_off(usage.alias)
        commit()
    except Error as error:
        with commits.rollback_on_error(connection):  # which drops the `on_commit` callbacks
            usage.explain_failure(error)
        raise
    finally:
        usage.is_querying, usage.opener = False, None


def end_transaction(connection: Any, end: Callable[[], None]) -> None:
    """Wrap `rollback()` or `close()`, so that it waits for an abort that is under way."""
    usage = usage_of(connection)
    usage.is_querying = False
    with usage.lock:
        end()
        usage.is_rolled_back, usage.opener = False, None


def note_callbacks(connection: Any, call_callbacks: Callable[[], None]) -> None:
    """Wrap the method that calls the `on_commit` callbacks, which may use the database even after a cutoff."""
    usage = usage_of(connection)
    before, usage.runs_callbacks = usage.runs_callbacks, True
    try:
        call_callbacks()
    finally:
        usage.runs_callbacks = before
