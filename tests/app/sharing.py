"""Coroutines for the tests of ASYNC_CONNECTIONS. They talk to the test through files, which need no connection."""

import asyncio
import time
from contextlib import ExitStack
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_dhara import task
from django_dhara.database import spare_connections
from tests.app.models import Book, Effect
from tests.app.tasks import add


def query(statement="SELECT pg_backend_pid()", alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


aquery = sync_to_async(query)


def arrive(gate):
    with Path(f"{gate}.arrived").open("a", encoding="utf-8") as file:
        file.write(".")


def is_open(gate):
    return Path(gate).exists()


async def pause(gate):
    arrive(gate)
    while not is_open(gate):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def read_and_save(gate):
    book = await Book.objects.acreate()
    await pause(gate)
    book.reads += 1
    await book.asave()


@task
async def saves(gate):
    await read_and_save(gate)


@task(takes_context=True)
async def saves_in_a_step(context, gate):
    await context.astep("save", lambda: read_and_save(gate))


@task
async def enqueues_and_saves(gate):
    await sync_to_async(lambda: [add.enqueue(1) for _ in range(8)])()
    await read_and_save(gate)


@task
async def saves_with_two_aliases(gate):
    connections.settings.setdefault("second", connections.settings["default"])
    await aquery(alias="second")
    await read_and_save(gate)


@task
async def sleeps(pk, seconds):
    book = await Book.objects.aget(pk=pk)
    await asyncio.sleep(seconds)
    book.reads += 1
    await book.asave()


STATES = {
    "nothing": lambda stack: None,
    "atomic": lambda stack: stack.enter_context(transaction.atomic()),
    "begin": lambda stack: (query("BEGIN"), stack.callback(query, "COMMIT")),
    "cursor": lambda stack: stack.enter_context(connection.cursor()),
    "server cursor": lambda stack: stack.enter_context(connection.chunked_cursor()).execute("SELECT 1"),
    "psycopg cursor": lambda stack: stack.enter_context(connection.connection.cursor()),
    "lock": lambda stack: query("SELECT pg_advisory_lock(77)"),
    "path": lambda stack: query("SET search_path = 'pg_catalog'"),
    "time zone": lambda stack: connection.connection.execute("SET TIME ZONE 'Asia/Tokyo'"),
    "shared": lambda stack: (connection.inc_thread_sharing(), stack.callback(connection.dec_thread_sharing)),
}


@task
async def holds(gate, state, later_gate=None):
    """Return whether the function has kept its session while it waited."""
    stack = ExitStack()
    before = await sync_to_async(lambda: (query(), STATES[state](stack))[0])()
    await pause(gate)
    after = await aquery()
    await sync_to_async(stack.close)()
    if later_gate:
        await pause(later_gate)
    return before == after


@task
async def hides_a_setting(gate):
    def look_and_set():
        seen = query(), query("SHOW work_mem")
        connection.connection.execute("SET work_mem = 77")
        return seen

    await aquery()
    await pause(gate)
    seen = await sync_to_async(look_and_set)()
    await pause(f"{gate} again")
    return seen


@task
async def keeps_spares_open():
    spare_connections.IDLE_SECONDS = 600
    await aquery()


def write(gate):
    arrive(gate)
    try:
        Effect.objects.create(task=Path(gate).name)
    finally:
        arrive(f"{gate} left")


@task
async def writes(gate):
    await sync_to_async(write)(gate)


@task(soft_timeout=0.5)
async def writes_in_time(gate):
    await sync_to_async(write)(gate)


@task
async def cleans_up(gate):
    try:
        await sync_to_async(write)(gate)
    finally:
        await sync_to_async(write)(f"{gate} cleanup")


@task(takes_context=True)
async def has_a_step(context, gate):
    async def work():
        await pause(gate)
        arrive(f"{gate} done")

    try:
        await context.astep("work", work)
    finally:
        arrive(f"{gate} left")


@task
async def hangs(gate):
    await sync_to_async(lambda: (query(), arrive(gate), time.sleep(600)))()


@task(takes_context=True)
async def needs_no_turn(context):
    await sync_to_async(time.sleep)(0)
    context.progress(0.5)
    await context.asave_checkpoint(1)
    await asyncio.to_thread(query)
