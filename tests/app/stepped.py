"""Durable tasks for the tests with real workers."""

import asyncio
import os
import signal
import time
from pathlib import Path

from django.db import connection
from django.db.models import F

from django_dhara import Limit, send, task
from django_dhara.errors import Snooze
from tests.app.models import Book
from tests.app.tasks import add, amark, mark


@task(takes_context=True)
def order(context, queue="default"):
    context.step("charge", lambda: mark("charge"))
    total = context.run("add", add.using(queue_name=queue).bind(1))
    context.sleep("pause", 0.05)
    paid = context.receive("paid")
    context.step("book", lambda: mark("book"), atomic=True)
    return [total, paid]


@task(takes_context=True)
async def aorder(context):
    await context.astep("charge", lambda: amark("charge"))
    total = await context.arun("add", add.bind(1))
    await context.asleep("pause", 0.05)
    paid = await context.areceive("paid")
    await context.astep("book", lambda: amark("book"))
    return [total, paid]


@task(takes_context=True)
def receives(context):
    return context.receive("paid")


@task(takes_context=True)
def answers_itself(context):
    """The message commits after the run has looked for it, and before the run is settled."""
    try:
        return context.receive("paid")
    finally:
        send(context.task_result, "paid", "yes")


@task(takes_context=True)
def books_once(context):
    context.step("book", lambda: mark("book"), atomic=True)
    return context.step("session", lambda: connection.connection.info.backend_pid, atomic=True)


@task(takes_context=True, limits=Limit(1))
def one_at_a_time(context):
    return context.receive("paid")


@task(takes_context=True, limits=Limit(1, fifo=True))
def in_order(context, name):
    context.step("start", lambda: mark(f"start {name}"))
    context.receive("paid")
    context.step("end", lambda: mark(f"end {name}"))


@task(takes_context=True, max_lost=2)
def crashes_after_each_step(context, count):
    for number in range(count):
        context.step(str(number), lambda: mark("step"), atomic=True)
        if context.lease == number + 1:
            os.kill(os.getpid(), signal.SIGKILL)


@task(takes_context=True)
def read_books(context, hang_at, go):
    """In its first run, the function hangs at one row until the file `go` exists or the worker is stopping."""

    def read(book):
        Book.objects.filter(pk=book.pk).update(reads=F("reads") + 1)
        if book.pk == hang_at and context.lease == 1:
            Path(f"{go}.hangs").touch()
            while not (Path(go).exists() or context.stopping or context.canceled):
                time.sleep(0.01)

    return context.each("read", Book.objects, read, atomic=True, batch_size=10)


@task(takes_context=True)
async def hangs_in_a_step(context):
    async def hang():
        try:
            await amark("hangs")  # the cancellation can arrive before this returns
            await asyncio.Event().wait()
        finally:
            await amark("stopped")

    await context.astep("hang", hang)


@task(takes_context=True, max_attempts=1)
def pays_slowly(context, method):
    """The step "card" lasts until the test cancels it, times it out or kills its worker."""
    context.step(method, lambda: (mark(method), time.sleep(600 * (method == "card"))))


@task(takes_context=True, backoff=0.05)
def comes_back(context, how):
    """The first run ends long after the worker's last claim, and the task is due again long before the next poll."""
    context.step("first", lambda: time.sleep(0.5))
    if how == "sleep":
        context.sleep("pause", 0.05)
    elif not Book.objects.exists():
        Book.objects.create()
        raise Snooze(0.05) if how == "snooze" else ConnectionError
