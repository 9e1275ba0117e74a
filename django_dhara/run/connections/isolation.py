"""Resets Django's connections between runs on the same thread, so that one run cannot affect the next.

Django's own `close_old_connections()` does not undo an open transaction, disabled autocommit or a `SET search_path`,
and does not notice a dead socket. Language, time zone and context variables need no reset, because each run has a
context of its own (see `threads/executors.py`). Only the decimal context and the tenant have to be reset.

Functions also use *helper threads*, such as those of `asyncio.to_thread()`, on which the worker runs no code between
two runs. Their connections are checked when another run begins to use them, and closed when their thread ends.

Each decision here maps a connection's `Condition` to an action. `tests/run/test_session_decisions.py` has all of them
in one table.
"""

from __future__ import annotations

import asyncio
import decimal
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, TypeVar

from django.core.cache import caches
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.urls import get_script_prefix, set_script_prefix
from psycopg import Connection as PsycopgConnection

from django_dhara.compat import task_backends
from django_dhara.database import abort, failover, spare_connections
from django_dhara.database.connection_state import Condition, Purpose, state_of
from django_dhara.database.transactions import has_uncommitted_writes
from django_dhara.run import cutoff
from django_dhara.run.connections import lost_writes, statements
from django_dhara.run.state import Run
from django_dhara.tasks import hooks
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.optimizations import expect, is_usable

T = TypeVar("T")

#: An idle thread or child process closes its connections, even persistent ones, after this many seconds.
IDLE_SECONDS = 60.0
#: A change that must not reach another run, and that only a new session undoes for certain.
_CHANGED = Condition.ALTERED | Condition.SETTINGS_CHANGED
#: The next query would probably fail.
_UNUSABLE = Condition.LOST | Condition.TERMINATED | Condition.STALE


class _ThreadState(threading.local):
    """Tracks whether this thread has ever opened a connection. If it has not, the reset between runs is skipped."""

    connected = False
    #: Its connections at the end of the previous run, unless one has been opened since. Looking them up is slow.
    known: Sequence[BaseDatabaseWrapper] = ()
    #: True while a connection is checked or released between runs, or by `close_old_connections()`.
    is_routine = False
    #: Python deletes this object when the thread ends.
    lifetime: threading.Event | None = None


_thread_state = _ThreadState()
#: When the latest run began.
_last_start = 0.0
_watching = False
#: Each run gets a copy of this.
_decimal_context = decimal.DefaultContext


def watch_connections() -> None:
    """Start watching for SQL statements that change session state, and make connections follow a failover.

    Call this only in worker processes.
    """
    global _watching
    connection_created.connect(_watch_connection, dispatch_uid=__name__)
    if not _watching and is_usable("primary first", lambda: expect(connections, create_connection=Callable)):
        # Django has no signal before a thread's first connection attempt.
        create = connections.create_connection
        connections.create_connection = lambda alias: _try_primary_first(create(alias))  # type: ignore[method-assign]
        for connection in connections.all(initialized_only=True):
            _try_primary_first(connection)
    cutoff.follow_into_thread_pools()
    statements.watch_cursors()
    _watching = True


def _try_primary_first(connection: BaseDatabaseWrapper) -> BaseDatabaseWrapper:
    if connection.vendor == "postgresql":
        state_of(connection).wrap(Purpose.FAILOVER, get_connection_params=_sort_hosts)
    return connection


def _sort_hosts(connection: BaseDatabaseWrapper, get_parameters: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    return failover.sort_hosts(get_parameters())


def _watch_connection(connection: Any, **kwargs: Any) -> None:
    """Called for each new session. `Purpose` explains the wrappers, and defines their order."""
    _thread_state.connected, _thread_state.known = True, ()
    state = state_of(connection)
    state.record_new_session()
    statements.watch_queries(connection)
    if connection.settings_dict["OPTIONS"].get("pool"):
        state.wrap(Purpose.POOL, close=_close_pooled, close_if_unusable_or_obsolete=_close_routinely)
    if state.usage is None:
        state.usage = cutoff.Usage(connection)
        state.wrap(Purpose.ISOLATION, ensure_connection=_take_over, chunked_cursor=statements.watch_fetches)
        state.wrap(
            Purpose.CUTOFF,
            commit=cutoff.guard_commit,
            rollback=cutoff.end_transaction,
            close=cutoff.end_transaction,
            run_and_clear_commit_hooks=cutoff.note_callbacks,
        )
        lost_writes.watch_transactions(connection)
        _thread_state.lifetime = lifetime = _thread_state.lifetime or threading.Event()
        weakref.finalize(lifetime, _close_left_behind, weakref.ref(connection), os.getpid()).atexit = False
    cutoff.usage_of(connection).begin_session()
    if (raw := state.session) is not None:
        failover.watch(connection.alias, raw)
        abort.watch_client(connection.alias, raw)


def _close_left_behind(reference: Callable[[], Any], pid: int) -> None:
    """Close a connection whose thread is ending. A fork drops threads too, but the parent still uses their sockets."""
    connection = reference()
    if connection is None or connection.connection is None or os.getpid() != pid or connection.allow_thread_sharing:
        return
    _detach(connection)
    try:
        condition = state_of(connection).condition()
        if Condition.FAILED in condition or _describe_leftover_state(condition):
            _force_close(connection)
        _close_routinely(connection, connection.close)
    except Exception:
        _discard(connection)


def _take_over(connection: Any, ensure_connection: Callable[[], None]) -> None:
    """Wrap the method with which Django begins each query and transaction, to notice when another run does so."""
    run, state = cutoff.active_run.get(), state_of(connection)
    usage = cutoff.find_usage(state)
    assert usage is not None
    # A thread that has not inherited a run's context is checked once whenever a run has begun.
    if run is not usage.run or (run is None and state.checked_at < _last_start):
        owner, state.checked_at = usage.opener or usage.run, monotonic()
        _detach(connection)
        if connection.connection is not None and _must_replace(connection, is_aborted=bool(owner and owner.cutoff)):
            _force_close(connection)
        usage.opener = owner if connection.in_atomic_block else None
        usage.pass_to(run)
    if connection.connection is None:  # Django calls this method again before it sends `connection_created`
        state.opened_at = monotonic()
    if not _thread_state.is_routine:  # Django also calls it to check a connection, which needs no new session
        ensure_connection()


def _must_replace(connection: Any, *, is_aborted: bool) -> bool:
    """Whether a connection on a helper thread is of no more use.

    Several runs may take turns on that thread, so a transaction or a changed session is never dropped without an error.
    """
    if connection.allow_thread_sharing or connection.vendor != "postgresql":
        return False
    if not (condition := state_of(connection).condition(check_socket=True)):
        return False
    if condition & (Condition.IN_ATOMIC_BLOCK | Condition.AUTOCOMMIT_CHANGED):
        return is_aborted and cutoff.active_run.get() is not None
    if condition & (Condition.ALTERED | Condition.HAS_PATH | Condition.NO_AUTOCOMMIT):
        return Condition.NO_SESSION in condition or (Condition.FAILED in condition and Condition.STALE in condition)
    if Condition.IN_TRANSACTION in condition:
        return is_aborted
    return bool(condition & _UNUSABLE)


def _detach(connection: Any) -> None:
    """End the run's use of the connection. Do this before its session is closed or passed on."""
    if (usage := cutoff.find_usage(state_of(connection))) is not None and usage.run is not None:
        usage.pass_to(None)


def _close_pooled(connection: Any, close: Callable[[], None]) -> None:
    """End the session if a function calls `close()`. Django would return it to the pool with all its settings."""
    state = state_of(connection)
    may_return = _thread_state.is_routine and not state.condition(check_settings=True) & (_CHANGED | Condition.HAS_PATH)
    if not may_return and (raw := state.session) is not None:
        connection.validate_thread_sharing()
        raw.close()
    close()


def _close_routinely(connection: Any, close: Callable[[], None]) -> None:
    _thread_state.is_routine = True
    try:
        close()
    finally:
        _thread_state.is_routine = False


def make_thread_context(inherited: Context) -> Context:
    """Return the context that this thread copies for each run. The context holds the thread's own cache connections.

    Django stores cache connections in the context. Without a context per thread, all threads would share the main
    thread's connections or, with newer versions of asgiref, each run would open new ones.
    """
    context = inherited.copy()
    context.run(set_script_prefix, get_script_prefix())  # newer versions of asgiref hide another thread's prefix
    for alias in caches:
        with suppress(Exception):  # ignore the error here; it is raised again when a task uses this cache
            context.run(caches.__setitem__, alias, context.run(caches.create_connection, alias))
    with suppress(Exception):
        context.run(task_backends.all)
    return context


def remember_decimal_context() -> None:
    """Have each run start with this thread's decimal context, if the project has changed it while starting up."""
    global _decimal_context
    usual_traps = {decimal.DivisionByZero, decimal.InvalidOperation, decimal.Overflow}
    context = decimal.getcontext().copy()
    context.clear_flags()
    traps = {signal for signal, is_set in context.traps.items() if is_set}
    is_usual = (context.prec, context.rounding, traps) == (28, decimal.ROUND_HALF_EVEN, usual_traps)
    _decimal_context = decimal.DefaultContext if is_usual else context


def reset_decimal_context() -> None:
    """Give this context a new decimal context.

    A copied context shares the original's decimal context, so a precision set by one function would affect the next.
    """
    decimal.setcontext(_decimal_context.copy())


def begin(run: Run) -> None:
    """Record that this context, and the connections that it will use, belong to the run."""
    global _last_start
    _last_start = monotonic()
    cutoff.active_run.set(run)
    reset_decimal_context()


def leave_event_loop(function: str) -> bool:
    """Return whether `function` has left an event loop running on this thread, under which Django refuses queries.

    If so, the loop is hidden, so that the thread's connections can be closed. A project that has turned Django's check
    off keeps such a loop on purpose.
    """
    if asyncio._get_running_loop() is None or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):  # noqa: SLF001
        return False
    asyncio._set_running_loop(None)  # noqa: SLF001
    log_lines.LOOP_LEFT.log_throttled(function, function=function)
    return True


def before_run() -> None:
    """Drop this thread's connections that broke while idle, so that the function's first query does not fail."""
    hooks.forget_tenants()
    if _watching and not _thread_state.connected:
        return
    for connection in _thread_state.known or connections.all(initialized_only=True):
        connection.queries_log.clear()  # `reset_queries()` would look the connections up again
        try:
            if (usage := cutoff.find_usage(state := state_of(connection))) and state.can_stay():
                connection.health_check_done, usage.opener = False, None
                usage.pass_to(cutoff.active_run.get())  # so that `_take_over()` does not check it again
                continue
            if state.condition(check_socket=True) & _UNUSABLE:
                _force_close(connection)
            _close_routinely(connection, connection.close_if_unusable_or_obsolete)
        except Exception:
            _discard(connection)


def after_run(function: str, *, reuse: bool = False) -> Sequence[str]:
    """Undo any state that `function` left on this thread's connections. Log mistakes, such as an open transaction.

    Args:
        reuse: keep connections that are not persistent as spares; see `spare_connections.py`.

    Returns:
        The aliases of the databases in which writes were rolled back.
    """
    if _watching and not _thread_state.connected:
        return ()
    databases, opened = [], connections.all(initialized_only=True)
    _thread_state.known = opened if _watching else ()
    for connection in opened:
        try:
            _detach(connection)
            if state_of(connection).can_stay(check_settings=True):
                connection.health_check_done = False
                continue
            if _close_if_changed(connection, function, reuse=reuse):
                databases.append(connection.alias)
            if reuse and connection.connection is not None and connection.settings_dict["CONN_MAX_AGE"] == 0:
                _close_routinely(connection, partial(spare_connections.keep, connection))
            _close_routinely(connection, connection.close_if_unusable_or_obsolete)
            _detach(connection)  # that check counts as a use
        except Exception:
            _discard(connection)
    return databases


def release_all(function: str, *, reuse: bool) -> Sequence[str]:
    """Like `after_run`, but also release persistent connections, because this thread may stay idle for a long time."""
    hooks.forget_tenants()
    databases = []
    for connection in connections.all(initialized_only=True):
        if _release(connection, function, reuse=reuse):
            databases.append(connection.alias)
        connection.queries_log.clear()
    return databases


def release_if_unchanged(function: str, *, reuse: bool) -> str:
    """Release this thread's connections to PostgreSQL in the middle of a run. The next query connects again.

    If the function would lose anything that way, release none of them, and return what it would lose.
    """
    opened = [each for each in connections.all(initialized_only=True) if isinstance(each.connection, PsycopgConnection)]
    if state := next(filter(None, map(_describe_needed_state, opened)), ""):
        return state
    for connection in opened:
        _release(connection, function, reuse=reuse)
    return ""


def _describe_needed_state(connection: Any) -> str:
    condition = state_of(connection).condition(check_settings=True)
    if leftover_state := _describe_leftover_state(condition):
        return leftover_state
    if Condition.SHARED in condition:
        return "a connection that is shared with another thread"
    # This also covers a changed session that is lost. The function must get an error then, and not a new session.
    has_path = Condition.HAS_PATH in condition and not _restores_path(connection)
    return "a changed session" if has_path or condition & (_CHANGED | Condition.UNWATCHED) else ""


def _restores_path(connection: Any) -> bool:
    """Whether the latest `SET search_path` is that of django-tenants, which repeats it in each new session."""
    schemas = getattr(connection, "search_path_set_schemas", False)  # None if the next query sets the path anyway
    names = state_of(connection).last_change.partition("=")[2].split(",")
    return schemas is None or schemas == [name.strip(" '\"") for name in names]


def _release(connection: BaseDatabaseWrapper, function: str, *, reuse: bool) -> bool:
    loses_writes = False
    try:
        loses_writes = _close_if_changed(connection, function, reuse=reuse)
        if reuse and connection.connection is not None:
            _close_routinely(connection, partial(spare_connections.keep, connection))
        _force_close(connection)
    except Exception:
        _discard(connection)
    return loses_writes


def _close_if_changed(connection: BaseDatabaseWrapper, function: str, *, reuse: bool) -> bool:
    """Close the connection unless it is as good as new. Return whether that has rolled writes back."""
    _detach(connection)
    if not (condition := state_of(connection).condition(check_settings=True)):
        return False
    leftover_state = _describe_leftover_state(condition)
    loses_writes = bool(leftover_state) and has_uncommitted_writes(connection)
    if leftover_state:
        log_lines.CONNECTION_LEFT.log_throttled(
            (function, leftover_state, connection.alias),
            function=function,
            what=leftover_state,
            database=connection.alias,
        )
    is_changed = condition & _CHANGED and not condition & (Condition.NO_SESSION | Condition.UNWATCHED)
    if leftover_state or is_changed or condition & (Condition.FAILED | Condition.STALE):
        _force_close(connection)
    elif Condition.HAS_PATH in condition and Condition.NO_SESSION not in condition:
        if reuse:
            spare_connections.keep_or_end(connection)
        _force_close(connection)
    return loses_writes


def close_all() -> None:
    for connection in connections.all(initialized_only=True):
        try:
            _force_close(connection)
        except Exception:
            _discard(connection)


def wait_for_work(queue: SimpleQueue[T]) -> T:
    """Return the queue's next item. If the wait is long, close this thread's connections in the meantime."""
    try:
        return queue.get(timeout=IDLE_SECONDS)
    except Empty:
        close_all()
        return queue.get()


def _discard(connection: BaseDatabaseWrapper) -> None:
    """Log the current exception, and drop the connection.

    A task can break a connection so badly that even closing it fails. Depending on the driver, that can raise anything.
    """
    log_lines.CONNECTION_STUCK.log_throttled(connection.alias, database=connection.alias, exc_info=True)
    connection.connection = None


def _describe_leftover_state(condition: Condition) -> str:
    if Condition.IN_ATOMIC_BLOCK in condition:
        return "an open atomic block"
    if Condition.IN_TRANSACTION in condition:
        return "an open transaction"
    is_off = Condition.AUTOCOMMIT_CHANGED in condition and Condition.LOST not in condition
    return "autocommit turned off" if is_off else ""


def _force_close(connection: BaseDatabaseWrapper) -> None:
    """Close the connection, regardless of the state that Django has recorded.

    A pooled connection is closed before it is returned to the pool.
    """
    _detach(connection)
    connection.in_atomic_block = connection.needs_rollback = connection.closed_in_transaction = False
    connection.savepoint_ids.clear()
    connection.atomic_blocks.clear()
    connection.run_on_commit.clear()
    if (raw := state_of(connection).session) is not None:
        raw.close()
    connection.close()
    connection.connection = None
