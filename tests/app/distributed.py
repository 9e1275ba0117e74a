"""Tasks that write to a table that Citus distributes over two nodes, and functions that enqueue them."""

from asgiref.sync import sync_to_async
from django.db import transaction

from django_dhara import Limit, Rate, Retry, Unique, batch, chain, every, on, publish, schedules, send, task
from tests.app.models import Parcel

#: So many random keys reach both nodes, except once in 500 billion times.
ROWS = 40


def write(owner):
    Parcel.objects.bulk_create(Parcel(owner=owner) for _ in range(ROWS))


@task
def plain(owner):
    write(owner)


@task
async def asynchronous():
    await sync_to_async(write)("async")


@task(takes_context=True, max_attempts=2)
def retried(context):
    if context.attempt == 1:
        raise Retry(message="the first attempt fails")
    write("retried")


@task(takes_context=True, atomic=True, max_attempts=2)
def atomic(context):
    write("atomic")
    plain.enqueue("enqueued by atomic")
    if context.attempt == 1:
        raise Retry(message="the first attempt is rolled back")


@on("parcel.sent")
def subscriber(owner):
    write(owner)


@task(limits=[Limit(1), Rate(100, seconds=1)])
def limited(owner):
    write(owner)


@task(unique=Unique(compare="none"))
def unique():
    write("unique")


@task(takes_context=True)
def durable(context):
    context.step("first", lambda: write("step"), atomic=True)
    context.sleep("pause", 0.01)
    owner = context.receive("owner")
    context.run("child", plain.bind(owner))


@transaction.atomic
def enqueue_every_kind():
    write("caller")
    plain.enqueue("plain")
    asynchronous.enqueue()
    retried.enqueue()
    atomic.enqueue()
    publish("parcel.sent", owner="event")
    chain(plain.bind("chain 1"), plain.bind("chain 2"))
    batch([plain.bind("batch 1"), plain.bind("batch 2")], then=plain.bind("batch end"))
    limited.enqueue("limited 1")
    limited.enqueue("limited 2")
    unique.enqueue()
    unique.enqueue()
    durable.using(idempotency_key="durable").enqueue()
    send(durable, "owner", "message", key="durable")
    schedules.set("parcels", every(seconds=1), plain.bind("schedule"))


def roll_back_and_commit():
    with transaction.atomic():
        write("rolled back")
        plain.enqueue("task of the rollback")
        transaction.set_rollback(True)
    with transaction.atomic():
        write("committed")
        plain.enqueue("task of the commit")
