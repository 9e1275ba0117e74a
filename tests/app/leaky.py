"""Functions whose transactions, connections and threads outlive what they should."""

import asyncio
import functools
import time
from contextlib import suppress
from pathlib import Path

import psycopg
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction

from django_dhara import Snooze, task
from django_dhara.errors import LeaseLost, SoftTimeout, TaskTimeout
from tests.app.models import Note
from tests.app.tasks import amark, mark

# Checkpoints

_stopped = set()


def write_rows(context, how):
    """Writes the rows 1 to 10, and stops once at row 6."""
    for number in range((context.checkpoint or 0) + 1, 11):
        Note.objects.create(text=str(number))
        if number == 6 and context.task_result.id not in _stopped:
            _stopped.add(context.task_result.id)
            raise Snooze(0) if how == "snooze" else ValueError("row 6")
        if how == "await":
            async_to_sync(context.asave_checkpoint)(number)
        else:
            context.save_checkpoint(number)


@task(takes_context=True, atomic=True, backoff=lambda *_: 0)
def rows_atomic(context, how):
    write_rows(context, how)


@task(takes_context=True, backoff=lambda *_: 0)
def rows_in_block(context, how):
    with transaction.atomic():
        write_rows(context, how)


@task(takes_context=True, backoff=lambda *_: 0)
async def arows_in_block(context, how):
    await sync_to_async(rows_in_block.func)(context, how)


def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.02)  # the test, in another process, creates the file


@task(takes_context=True)
def save_and_wait(context, folder):
    """Keeps its transaction open until the test creates a file."""
    try:
        with transaction.atomic():
            Note.objects.create(text="row")
            context.save_checkpoint("row")
            Path(folder, "saved").touch()
            wait_for(Path(folder, "go"))
    except (LeaseLost, asyncio.CancelledError):
        mark("refused")


# Timeouts


def outstay(folder, then):
    """Waits in a transaction until the test creates a file."""
    try:
        with transaction.atomic():
            mark("before")
            wait_for(Path(folder, "go"))
            if then == "query":
                mark("after")
    except (TaskTimeout, asyncio.CancelledError):
        mark("stopped")
        raise
    finally:
        mark("cleaned up")


@task(timeout=1, backoff=lambda *_: 3600)
def overdue(folder, then):
    outstay(folder, then)


@task(timeout=1, backoff=lambda *_: 3600, atomic=True)
def overdue_atomic(folder, then):
    try:
        wait_for(Path(folder, "go"))
        mark("after")
    except (TaskTimeout, asyncio.CancelledError):
        Path(folder, "stopped").touch()
        raise


@task(timeout=1, backoff=lambda *_: 3600)
async def aoverdue(folder, then):
    await sync_to_async(outstay)(folder, then)


@task(timeout=1, backoff=lambda *_: 3600)
async def aclean_up(folder):
    await amark("before")
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(600)  # until the timeout cancels it
    await asyncio.to_thread(wait_for, Path(folder, "go"))
    await amark("cleaned up")


@task(soft_timeout=1, max_attempts=1)  # the connection has to be open by then, even on a busy machine
def query_with_psycopg():
    with psycopg.connect(**connection.get_connection_params(), autocommit=True) as own:
        try:
            while True:
                own.execute("SELECT pg_sleep(0.1)")  # so that the soft timeout finds a statement in progress
        except SoftTimeout:
            own.execute("INSERT INTO app_effect (task, worker, at) VALUES ('saved', '', now())")


# Execute wrappers


def refuse_deletes(execute, sql, params, many, context):
    if sql.startswith("DELETE"):
        raise PermissionError("the wrapper of another task")
    return execute(sql, params, many, context)


@task(max_attempts=1)
def connect_in_wrapper():
    with connection.execute_wrapper(refuse_deletes):
        Note.objects.count()


@task(max_attempts=1)
def delete_notes():
    Note.objects.all().delete()


@task
async def aleave_transaction_open():
    await sync_to_async(transaction.atomic().__enter__)()


# Functions whose body does not run when they are called


def plain_decorator(function):
    @functools.wraps(function)
    def wrapper():
        return function()

    return wrapper


@task
@plain_decorator
async def hidden_coroutine():
    await amark("ran")


@task
def generator():
    yield mark("ran")


@task(atomic=True)
def atomic_generator():
    yield mark("ran")


@task
async def async_generator():
    yield await amark("ran")
