"""Lets a hook open a transaction around a run, as row-level security needs, or refuses the run before its call."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections
from django.db.transaction import TransactionManagementError
from psycopg.pq import TransactionStatus

from django_dhara.database.connection_state import state_of
from django_dhara.database.transactions import is_open
from django_dhara.errors import Discard
from django_dhara.run.context import Context
from django_dhara.tasks import registry
from django_dhara.tasks.celery_hints import is_celery_function
from django_dhara.tasks.hooks import TENANT_HOOKS, AnyHook, on_sync_thread

if TYPE_CHECKING:
    from django_dhara.run.state import Run


def enter_hook(stack: ExitStack, hook: AnyHook[Context], run: Run) -> None:
    """Enter the hook's `around_run()`.

    Raises:
        Discard: the hook has opened a transaction in which this function cannot work.
    """
    before = _open_databases()
    stack.enter_context(hook.around_run(Context(run)))
    for database in sorted(_open_databases() - before):
        _check_allowed(hook, run, database)
        stack.enter_context(_requiring_commit(hook, database))


async def aenter_hook(stack: AsyncExitStack, hook: AnyHook[Context], run: Run) -> None:
    """Like `enter_hook()`, for `around_async_run()`. Only a hook that overrides it can reach the database."""
    is_examined = type(hook).around_async_run is not AnyHook.around_async_run and _name(hook) not in TENANT_HOOKS
    before = await sync_to_async(_open_databases)() if is_examined else set()
    try:
        await stack.enter_async_context(hook.around_async_run(Context(run)))
    except SynchronousOnlyOperation as error:
        raise Discard(
            f"The hook {_name(hook)} uses the database on the event loop, because this function is async. Implement "
            "its around_async_run() with sync_to_async()."
        ) from error
    for database in sorted(await sync_to_async(_open_databases)() - before) if is_examined else ():
        _check_allowed(hook, run, database)
        await stack.enter_async_context(on_sync_thread(_requiring_commit(hook, database)))


def _open_databases() -> set[str]:
    return {connection.alias for connection in connections.all(initialized_only=True) if is_open(connection)}


def _check_allowed(hook: AnyHook[Context], run: Run, database: str) -> None:
    problem = f"The hook {_name(hook)} has opened a transaction on the database {database!r}"
    if _may_have_steps(run):
        raise Discard(
            f"{problem}, in which the steps and checkpoints of a function with takes_context=True cannot commit. Give "
            "the task atomic=True if it needs neither, or have the hook change the session instead."
        )
    if run.is_atomic and database != run.options.database and database in getattr(run.task, "also_writes_to", ()):
        raise Discard(
            f"{problem}, which would commit only after this atomic task has completed, so its writes could be lost. "
            "Remove atomic=True, or have the hook change the session instead."
        )


def _may_have_steps(run: Run) -> bool:
    if run.task is None or not run.task.takes_context or run.is_atomic:
        return False
    return run.claim.function not in registry.internal and not is_celery_function(run.task.func)


@contextmanager
def _requiring_commit(hook: AnyHook[Context], database: str) -> Iterator[None]:
    """Fail the run if the function has caught a database error. The hook would roll back without an exception."""
    yield
    connection: Any = connections[database]
    raw = state_of(connection).session
    if connection.needs_rollback or (raw is not None and raw.pgconn.transaction_status == TransactionStatus.INERROR):
        raise TransactionManagementError(
            f"The function has returned, but the transaction that the hook {_name(hook)} opened on "
            f"{connection.alias!r} cannot commit. To catch a database error, put the query in transaction.atomic()."
        )


def _name(hook: AnyHook[Context]) -> str:
    return f"{type(hook).__module__}.{type(hook).__qualname__}"
