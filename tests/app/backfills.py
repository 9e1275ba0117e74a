"""Backfills that count a read of each book. Each waits in the batch with the book `stop_at` until `go` exists."""

import time
from functools import partial
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db.models import F

from django_dhara import Limit, Rate, task
from tests.app.models import Book

SHELVES = Limit(5, per="shelf", name="backfill-shelves")
ROWS = Rate(10**6, name="backfill-rows")
SLOW_ROWS = Rate(1, seconds=86_400, name="backfill-slow-rows")


def read(stop_at, go, books):
    keys = [book.pk for book in books]
    Book.objects.filter(pk__in=keys).update(reads=F("reads") + 1)
    while stop_at in keys and not Path(go).exists():
        Path(f"{go}.waits").touch()
        time.sleep(0.01)  # until the test creates the file


@task(takes_context=True, limits=SHELVES)
def in_batches(context, shelf, stop_at=None, go="", size=10):
    books, function = Book.objects.select_for_update(), partial(read, stop_at, go)
    return context.each("read", books, function, atomic=True, batch_size=size, batches=True, rate=ROWS)


@task(takes_context=True, limits=SHELVES)
async def in_async_batches(context, shelf, stop_at, go):
    function = sync_to_async(partial(read, stop_at, go))
    return await context.aeach("read", Book.objects, function, batch_size=10, batches=True, rate=ROWS)


def read_and_take(stop_at, go, book):
    read(stop_at, go, [book])
    ROWS.take()


@task(takes_context=True)
def taking_tokens(context, stop_at=None, go="", size=10):
    books = Book.objects.select_for_update()
    return context.each("read", books, partial(read_and_take, stop_at, go), atomic=True, batch_size=size)


@task(takes_context=True)
async def taking_tokens_async(context, stop_at, go):
    books = Book.objects.select_for_update()
    return await context.aeach("read", books, partial(read_and_take, stop_at, go), atomic=True, batch_size=10)


@task(takes_context=True)
def slowly(context):
    return context.each("read", Book.objects, partial(read, None, ""), atomic=True, batches=True, rate=SLOW_ROWS)
