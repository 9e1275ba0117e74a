"""Functions whose retries repeat their effects."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from asgiref.sync import sync_to_async

from django_dhara import task
from django_dhara.run import cutoff
from tests.app.models import Note
from tests.app.tasks import add


@task(max_attempts=2, takes_context=True)
def enqueue_and(context, end):
    ThreadPoolExecutor(1).submit(add.enqueue, 1).result() if end == "pool" else add.enqueue(1)
    if end == "checkpoint":
        context.save_checkpoint(1)
    elif end == "hang":
        time.sleep(600)  # until the timeout ends the run
    elif end == "exit":
        os._exit(1)
    raise ValueError("failed on purpose")


@task(max_attempts=2)
async def aenqueue_and_fail():
    await add.aenqueue(1)
    raise ValueError("failed on purpose")


def write_when_told(path):
    """Like a call to a provider, whose answer arrives when the test creates the file."""

    def wait():
        while not (os.path.exists(path) and cutoff.active_run.get().cutoff):  # noqa: PTH110
            time.sleep(0.02)  # no event announces the file or the cutoff

    with suppress(asyncio.CancelledError):
        wait()
    wait()
    Note.objects.create(text="sent")


@task(max_attempts=2, timeout=3)
def write_late(path, helper):
    if helper == "none":
        write_when_told(path)
    else:
        ThreadPoolExecutor(1).submit(write_when_told, path).result()


@task(max_attempts=2, timeout=3)
async def awrite_late(path, helper):
    await (asyncio.to_thread(write_when_told, path) if helper == "to_thread" else sync_to_async(write_when_told)(path))
