"""The durable tasks of W22 to W24, and the commands that drive them."""

import random
import time
from functools import partial

from django.db import connection, transaction

from benchmarks.peers.shared import harness, orders
from django_dhara import enqueue_many, send, task
from django_dhara.models import Step

_BATCH, _DAY = 500, 86_400
#: Messages are sent this many tasks at a time, so that they meet their tasks before, during and after the first run.
_RACING = 10


@task(takes_context=True)
def steps(context, i, count=harness.STEPS):
    """Run steps that return at once."""
    for number in range(count):
        context.step(str(number), partial(int, number))


@task(takes_context=True)
def sleeper(context, i):
    """Sleep for a day."""
    context.sleep("day", _DAY)


@task(takes_context=True)
def receiver(context, i):
    """Wait for a message, and return its value with the time of its receipt."""
    return [context.receive("go"), time.time()]


def _change(order):
    order.changes += 1
    order.save(update_fields=["changes"])


@task(takes_context=True)
def backfill(context, i):
    """Change every row."""
    return context.each("orders", orders.Order.objects.all(), _change, atomic=True, batch_size=_BATCH)


@task(takes_context=True)
def large_backfill(context, i):
    """Change every row with plain SQL, which takes less time than `save()`."""
    with connection.cursor() as cursor:

        def change(order):
            cursor.execute("UPDATE bench_order SET changes = changes + 1 WHERE id = %s", [order.pk])

        return context.each("orders", orders.Order.objects.only("pk"), change, atomic=True, batch_size=_BATCH)


@task
def backfill_by_hand(i):
    """Change every row in the same batches, without storing a position."""
    after = -1
    while after is not None:
        with transaction.atomic():
            page = list(orders.Order.objects.filter(pk__gt=after).order_by("pk")[:_BATCH])
            for order in page:
                _change(order)
        after = page[-1].pk if page else None


def durables(function: str, count: str, *arguments: str) -> None:
    """Enqueue calls of one of these functions."""
    enqueue_many(globals()[function].bind(i, *map(int, arguments)) for i in range(int(count)))


def race(count: str) -> None:
    """Send each new task its message within a few milliseconds."""
    draw = random.Random(0)
    for start in range(0, int(count), _RACING):
        for result in enqueue_many(receiver.bind(i) for i in range(start, min(start + _RACING, int(count)))):
            time.sleep(draw.uniform(0, 0.002))
            send(result, "go", 0)


def resume(count: str) -> None:
    """Send messages to waiting tasks, 20 each second. The time just before each commit goes into bench_sent."""
    results = enqueue_many(receiver.bind(i) for i in range(int(count)))
    while Step.objects.filter(task_id__in=[result.id for result in results]).count() < len(results):
        time.sleep(0.1)
    sent = []
    for i, result in enumerate(results, 1):
        time.sleep(0.05)
        with transaction.atomic():
            send(result, "go", i)
            sent.append((i, time.time()))
    connection.close()
    harness.save("bench_sent (i, at)", sent)
