"""The tasks of W19, and the same function in a loop without a queue."""

import asyncio
import locale
import os
import signal
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import transaction

from benchmarks.peers.shared import harness, orders
from django_dhara import Limit, enqueue_many, task
from django_dhara.run.connections import isolation

#: Whether a loop treats its connection after each call as a worker does. No worker can be faster than such a loop.
_IS_ISOLATED = bool(os.environ.get("BENCH_ISOLATED"))
if _IS_ISOLATED:
    isolation.watch_connections()


def _limits():
    if harness.WORKLOAD == "W19 breaker":
        from django_dhara import Breaker  # `--against` runs this file on commits that do not have it

        return [Breaker(on=ConnectionError, per="i")]
    return [Limit(1, per="i")] if harness.WORKLOAD == "W19 limit" else []


@task(limits=_limits())
def change(i):
    """Read one row, change it and save it."""
    orders.change(i)


@task
def change_in_transaction(i):
    """Do the same in the function's own transaction."""
    with transaction.atomic():
        orders.change(i)


@task(atomic=True)
def change_atomically(i):
    """Do the same in the transaction that completes the task."""
    orders.change(i)


@task
async def achange(i):
    """Do the same on the event loop."""
    order = await orders.Order.objects.aget(pk=i)
    order.count_change()
    await order.asave()


def changes(function: str, count: str) -> None:
    """Enqueue a call of one of these functions for each row."""
    chosen = globals()[function]
    enqueue_many(chosen.bind(i) for i in range(int(count)))


def loop(first: str, count: str, step: str) -> None:
    """Change a share of the rows without a queue. Then wait for SIGTERM, as a worker does."""
    rows = iter(range(int(first), int(count), int(step)))
    if coroutines := int(os.environ.get("BENCH_COROUTINES", "0")):
        asyncio.run(change_concurrently(rows, coroutines))
    if threads := int(os.environ.get("BENCH_THREADS", "0")):
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(change_each, [rows] * threads))
    change_each(rows)
    signal.pause()


def change_each(rows):
    """Call the function for each row."""
    for i in rows:
        if _IS_ISOLATED:
            isolation.before_run()
        orders.change(i)
        if _IS_ISOLATED:
            isolation.after_run("change", reuse=True)


def change_in_child(i):
    """Call the function, and then reset the connection and the process, as a worker's child does."""
    isolation.reset_decimal_context()
    change_each([i])
    locale.setlocale(locale.LC_ALL), os.getcwd()  # noqa: PTH109 - as in a child
    for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)


async def change_concurrently(rows, coroutines):
    """Each coroutine keeps one thread for all of its rows. Unless it is isolated, it keeps its session too."""
    release = sync_to_async(isolation.release_all)

    async def change_rows():
        async with ThreadSensitiveContext():
            for i in rows:
                await achange.func(i)
                if _IS_ISOLATED:
                    await release("achange", reuse=True)

    await asyncio.gather(*[change_rows() for _ in range(coroutines)])
