"""The tasks of W25, which use most features of the queue, and the command that enqueues them."""

import asyncio
import logging
import random
import time
from datetime import timedelta
from itertools import count

from django.db import transaction

from benchmarks.peers.shared import orders
from django_dhara import Limit, Rate, Snooze, Unique, batch, cancel, chain, every, on, publish, send, task

logger = logging.getLogger(__name__)
logger.setLevel(logging.INFO)
logger.addHandler(logging.NullHandler())
logger.propagate = False

#: As many as the workload creates.
_ORDERS = 1000


@task
def plain(i, text=""):
    """Wait briefly, and return a result."""
    time.sleep(0.01)
    return {"i": i, "length": len(text)}


@task
def change(i):
    """Read one row, change it and save it."""
    orders.change(i % _ORDERS)


@task(atomic=True)
def change_atomically(i):
    """Do the same in the transaction that completes the task."""
    orders.change(i % _ORDERS)


@task
async def wait(i):
    """Wait on the event loop. Every tenth call also reads a row."""
    await asyncio.sleep(0.1)
    if i % 10 == 0:
        await orders.Order.objects.aget(pk=i % _ORDERS)


@task(takes_context=True)
def flaky(context, i):
    """Log a line, and fail in the first attempt."""
    logger.info("Attempt %s for order %s", context.attempt, i)
    if context.attempt == 1:
        raise ConnectionError(f"Order {i} got no response.")


@task(max_attempts=2)
def hopeless(i):
    """Fail until the task is DEAD."""
    raise ValueError(f"Order {i} is invalid.")


@on(hopeless, "dead")
def mourn(result):
    """Follow a dead task."""


@task(takes_context=True)
def snoozing(context, i):
    """Save a checkpoint and snooze once."""
    if context.checkpoint is None:
        context.save_checkpoint(i)
        raise Snooze(1)


@task(limits=[Limit(1, per="tenant", fifo=True), Limit(5)])
def ordered(i, tenant):
    """Hold a slot briefly."""
    time.sleep(0.02)


@task(limits=Rate(5, seconds=1, per="tenant"))
def throttled(i, tenant):
    """Use a token."""


@task(unique=Unique("product"))
def reindex(product):
    """Run once for equal calls."""


@task(unique=Unique("product", replace=True))
def export(product, version):
    """Run with the newest arguments."""


@on("order.placed")
def send_receipt(i):
    """Subscribe to an event."""


@on("order.placed")
async def reserve(i):
    """Subscribe to the same event."""


@task(takes_context=True)
def durable(context, i):
    """Run a step, sleep, and wait for a message."""
    context.step("first", lambda: i)
    context.sleep("pause", 1)
    return context.receive("go")


@task(takes_context=True)
def report(context, i):
    """Log and report progress for long enough that the log is stored."""
    for done in range(5):
        logger.info("Page %s of report %s", done, i)
        context.progress({"done": done, "of": 5})
        time.sleep(0.5)


@task(erase=True, keep=30)
def secret(i):
    """Be erased, and deleted early."""


@task(schedule=every(seconds=10))
def tick():
    """Run on a schedule."""


#: Each way of enqueueing, with its weight. Queues, errors, and the keys of limits and unique tasks keep changing.
_MIX = (
    (26, plain.enqueue),
    (2, lambda i: plain.using(queue_name=f"customer-{i // 300}").enqueue(i)),
    (2, lambda i: plain.enqueue(i, random.randbytes(2000).hex())),
    (2, lambda i: plain.using(idempotency_key=str(i)).enqueue(i)),
    (2, lambda i: plain.using(run_after=timedelta(seconds=5)).enqueue(i)),
    (1, lambda i: cancel(plain.using(run_after=timedelta(hours=1)).enqueue(i).id)),
    (8, change.enqueue),
    (6, change_atomically.enqueue),
    (12, wait.enqueue),
    (3, flaky.enqueue),
    (1, hopeless.enqueue),
    (1, snoozing.enqueue),
    (7, lambda i: ordered.enqueue(i, i // 30)),
    (4, lambda i: throttled.enqueue(i, i // 30)),
    (4, lambda i: reindex.enqueue(i // 30)),
    (1, lambda i: [export.enqueue(i, version) for version in (1, 2)]),
    (3, lambda i: publish("order.placed", i=i)),
    (1, lambda i: chain(plain.bind(i), change.bind(i), wait.bind(i))),
    (1, lambda i: batch([plain.bind(i) for _ in range(5)], then=change.bind(i))),
    (2, lambda i: send(durable.enqueue(i), "go", i)),
    (1, report.enqueue),
    (2, secret.enqueue),
)


def mix() -> None:
    """Enqueue half of the mix each second, in one transaction, until the process is killed."""
    calls, draw = [call for weight, call in _MIX for _ in range(weight)], random.Random(0)
    numbers, began = count(), time.monotonic()
    for second in count():
        if second % 2 == 0:
            draw.shuffle(calls)
        time.sleep(max(0.0, began + second - time.monotonic()))
        with transaction.atomic():
            for call in calls[second % 2 :: 2]:
                call(next(numbers))
