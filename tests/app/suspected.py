"""Functions for tasks that were running when a worker died."""

import asyncio
import os

from django_dhara import Limit, Snooze, task
from tests.app.leaky import wait_for
from tests.app.tasks import amark, mark


@task
def wait(path):
    mark("waits")
    wait_for(path)


@task
async def await_file(path):
    await amark("waits")
    await asyncio.to_thread(wait_for, path)


@task(limits=Limit(10))
def wait_in_line(path):
    wait.func(path)


@task(takes_context=True, backoff=lambda *_: 0)
def end_first_run(context, how):
    if context.checkpoint:
        mark("second")
        return context.metadata
    mark("first")
    context.save_checkpoint(True)
    if how == "exit":
        os._exit(3)
    raise Snooze(0) if how == "snooze" else ValueError("it fails")
