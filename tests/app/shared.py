"""Coroutines for the tests of the child process that suspects share."""

import asyncio
import ctypes
import logging
import os
import re
import time

from django_dhara import task
from django_dhara.signals import child_stopping
from tests.app.models import Effect


async def mark(name):
    await Effect.objects.acreate(task=name, worker=str(os.getpid()))


async def wait_for(name, count=1):
    while await Effect.objects.filter(task=name).acount() < count:  # noqa: ASYNC110 - the test writes that row
        await asyncio.sleep(0.2)


@task
async def waits(name, until="go"):
    await mark(name)
    try:
        await wait_for(until)
    except asyncio.CancelledError:
        await mark(f"{name} cleaned up")
        raise


@task
async def crashes(neighbors):
    await wait_for("neighbor", neighbors)
    await mark("crash")
    ctypes.string_at(0)


@task
async def blocks(how):
    """Block the event loop, or with it the whole interpreter, until the process is killed."""
    await wait_for("neighbor")
    await mark("blocks")
    time.sleep(600) if how == "loop" else re.match(r"(a+)+$", "a" * 60 + "b")  # noqa: ASYNC251


def stop_slowly(**kwargs):
    """Outlast the interval at which the child reports that its event loop is running."""
    time.sleep(0.5)
    print("the child has stopped", flush=True)


@task(takes_context=True)
async def reports(context):
    logging.getLogger(__name__).warning("a line")
    context.progress(0.5)
    await context.asave_checkpoint({"at": 1})
    child_stopping.connect(stop_slowly)
    await mark("reported")
    await wait_for("go")
    raise ValueError("the reason")
