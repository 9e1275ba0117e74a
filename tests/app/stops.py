"""Functions that react to a cancel in different ways."""

import asyncio
import threading
import time
from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_dhara import Discard, Retry, Snooze
from django_dhara.errors import TaskCanceled
from django_dhara.tasks import task
from tests.app.tasks import mark

amark = sync_to_async(mark)

_ENDS = {
    "raise": lambda: ValueError("no"),
    "snooze": lambda: Snooze(0),
    "retry": lambda: Retry(after=0),
    "discard": lambda: Discard("never"),
    "cancel": lambda: TaskCanceled("as asked"),
}
HOWS = ["return", *_ENDS]


@task(takes_context=True)
def obey(context, how):
    """Wait for a cancel, seen through the context or as a CancelledError, then end as `how` says."""
    with suppress(asyncio.CancelledError):
        mark(how)
        while not context.canceled:
            time.sleep(0.01)
        if threading.current_thread() is threading.main_thread():
            time.sleep(5)  # in a child process, a CancelledError follows; it must not arrive after this block
    mark(f"{how} heard")
    if how in _ENDS:
        error = _ENDS[how]()
        raise error


@task
async def aobey(how):
    """The async version of `obey`."""
    await amark(how)
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(600)
    await amark(f"{how} heard")
    if how in _ENDS:
        error = _ENDS[how]()
        raise error


@task
def clean_up(name, seconds):
    """Take `seconds` to clean up after a cancel."""
    try:
        mark(name)
        time.sleep(600)
    except asyncio.CancelledError:
        time.sleep(seconds)
        mark(f"{name} cleaned")
        raise


@task
def be_deaf(name):
    """Ignore every attempt to stop the function."""
    mark(name)
    while True:
        with suppress(BaseException):
            time.sleep(0.05)


@task
def query_until_canceled(name, seconds):
    """Run queries until canceled, then clean up on the connection that was interrupted."""
    try:
        mark(f"{name} began")
        while True:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("SELECT pg_sleep(%s)", [seconds])
    except asyncio.CancelledError:
        mark(f"{name} cleaned up")
        raise
