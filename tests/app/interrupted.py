"""Functions in which the worker raises a soft timeout or a cancellation. None of them depends on when it comes."""

import asyncio
import gc
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_dhara import Limit, task
from django_dhara.errors import SoftTimeout
from django_dhara.run import interrupts
from tests.app.leaky import wait_for
from tests.app.models import Book, Note, Novel
from tests.app.tasks import amark, mark

# Soft timeouts


class SlowNumber:
    def __int__(self):
        expire()
        time.sleep(3 * interrupts.CHECK_SECONDS)  # time for a wrong interruption
        return 1


WRITES = {
    "slow value": lambda: Book.objects.create(reads=SlowNumber()),
    "create": lambda: Book.objects.create(),
    "inherited": lambda: Novel.objects.create(),
    "bulk_create": lambda: Book.objects.bulk_create([Book(), Book()], batch_size=1),
    "update": lambda: Book.objects.update(reads=1),
    "delete": lambda: Book.objects.create().delete(),
}


def expire():
    """Have this thread's soft timeout fall due now."""
    interrupts._alarms[threading.get_ident()].due = 0.0


def expiring(execute, sql, *args):
    if not sql.startswith("SAVEPOINT"):
        with suppress(KeyError):  # it has been raised
            expire()
    return execute(sql, *args)


def write_until_timeout(write):
    with transaction.atomic():
        Note.objects.create(text="before")
        try:
            with connection.execute_wrapper(expiring):
                while True:
                    WRITES[write]()
        except SoftTimeout:
            Note.objects.create(text="saved")


@task(soft_timeout=600, max_attempts=1)
def write_in_block(write):
    write_until_timeout(write)


@task(soft_timeout=600, max_attempts=1, atomic=True)
def write_in_atomic_task(write):
    write_until_timeout(write)


@task(soft_timeout=600, max_attempts=1, takes_context=True)
def write_in_step(context, write):
    context.step("write", lambda: write_until_timeout(write), atomic=True)


def time_out():
    expire()
    wait_for("/nowhere")


@task(soft_timeout=600, max_attempts=1)
def catch_in_transaction(how, is_nested):
    with transaction.atomic() if is_nested else nullcontext(), transaction.atomic():
        mark(how)
        try:
            if how == "copy":
                with connection.cursor() as cursor, cursor.copy("COPY app_note (text) FROM STDIN"):
                    time_out()
            with transaction.atomic(savepoint=how != "no savepoint"):
                time_out()
        except SoftTimeout:
            if how == "dry run":
                transaction.set_rollback(True)


@task(soft_timeout=600, max_attempts=1)
def catch_outside_transaction():
    with suppress(SoftTimeout), transaction.atomic():
        mark("rolled back")
        time_out()
    with transaction.atomic(), suppress(ValueError), transaction.atomic(savepoint=False):
        raise ValueError  # not ours, so Django's usual silent rollback follows
    mark("outside")


def write_forever():
    while True:
        Book.objects.create()


@task(soft_timeout=0.3, max_attempts=1, takes_context=True)
async def asave_after_loop(context, how):
    try:
        if how == "step":
            await context.astep("write", write_forever, atomic=True)
        elif how == "gather":
            await asyncio.gather(sync_to_async(write_forever)(), sync_to_async(write_forever)())
        else:
            await sync_to_async(write_forever)()
    except SoftTimeout:
        await amark("saved")


@task
async def acollect_garbage():
    """asyncio reports an exception that nobody has retrieved when it frees the future."""
    await sync_to_async(gc.collect)()


@task(soft_timeout=0.1, max_attempts=1)
async def afinish_shielded_call(folder):
    call = asyncio.ensure_future(sync_to_async(wait_for)(Path(folder, "go")))
    try:
        await asyncio.shield(call)
    except SoftTimeout:
        await asyncio.sleep(0.2)  # time for a wrong interruption
        await asyncio.to_thread(Path(folder, "go").touch)
        await call
        await amark("saved")


# Timeouts


def pay_customers(attempt, folder):
    """The provider knows who has paid. The first run is still asking about a customer when its time is up."""
    ledger = Path(folder, "ledger")
    try:
        for customer in map(str, range(30)):
            with suppress(Exception):
                if customer not in ledger.read_text().split():
                    if (attempt, customer) == (1, "24"):
                        wait_for(Path(folder, "go"))
                    with ledger.open("a") as file:
                        file.write(f"{customer}\n")
    finally:
        Path(folder, f"ended {attempt}").touch()


@task(takes_context=True, timeout=2, backoff=0, limits=[Limit(1)])
def pay(context, folder):
    pay_customers(context.attempt, folder)


@task(takes_context=True, timeout=2, backoff=0, limits=[Limit(1)])
async def apay(context, folder):
    await sync_to_async(pay_customers)(context.attempt, folder)


@task(timeout=2, max_attempts=1)
def go_on_after_callbacks(folder):
    try:
        with transaction.atomic():
            transaction.on_commit(lambda: wait_for(Path(folder, "go")))
            transaction.on_commit(lambda: time.sleep(0.1) or mark("callback"))  # time for a wrong interruption
        wait_for("/nowhere")
    finally:
        time.sleep(0.1)  # time for a second interruption
        mark("stopped")


@task(timeout=2.5, max_attempts=1)
def query_in_callback():
    with transaction.atomic():
        transaction.on_commit(lambda: connection.cursor().execute("SELECT pg_advisory_xact_lock(77)"))
        transaction.on_commit(lambda: mark("callback"))
