"""Tasks that need the database, in each of the ways in which a function can meet its errors."""

import asyncio
import time
from pathlib import Path

from django.db import DatabaseError, connection

from django_dhara import Retry, task
from tests.app.models import Effect
from tests.app.tasks import amark, mark


@task
def plain(alias="default"):
    Effect.objects.using(alias).create(task="plain", worker="")


@task
def wrapped():
    try:
        mark("wrapped")
    except DatabaseError:
        raise RuntimeError("could not save") from None


@task
async def coroutine():
    async with asyncio.TaskGroup() as group:
        group.create_task(amark("coroutine"))


@task(atomic=True)
def atomic():
    mark("atomic")


@task(takes_context=True)
def durable(context):
    try:
        context.step("work", lambda: mark("durable"))
    except DatabaseError:
        with context.cleanup():
            context.step("undo", lambda: mark("undone"))
        raise


@task(max_lost=1)
def fragile():
    mark("fragile")


@task(takes_context=True)
def told(context):
    mark(f"last: {context.is_last_attempt}")


@task
def retrying():
    try:
        mark("retrying")
    except DatabaseError as error:
        raise Retry(60) from error


@task
def own_fault():
    connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")


@task
def connects_directly():
    connection.Database.connect(**connection.get_connection_params()).close()


@task
def gated(path):
    print("at the gate")
    while not Path(path).exists():
        time.sleep(0.01)
    mark("gated")


@task
def holding(path):
    mark("holding")
    while not Path(path).exists():
        time.sleep(0.01)


@task
async def holding_coroutine(path):
    await amark("holding")
    while not await asyncio.to_thread(Path(path).exists):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
