"""Functions that react to a shutdown or a cancel in different ways. Each waits for it in `reach_the_middle()`."""

import asyncio
from time import sleep

from django_dhara import Snooze, task
from django_dhara.errors import TaskCanceled


def reach_the_middle(context, *, is_stubborn):
    """Under a worker, wait until the test has acted. Tests without a worker replace this function."""
    while is_stubborn or not (context.stopping or context.canceled):
        sleep(0.01)


async def areach_the_middle(context, *, is_stubborn):
    while is_stubborn or not context.stopping:  # noqa: ASYNC110 - the context has no event to wait for
        await asyncio.sleep(0.01)


def react(context, how):
    if how == "fails":
        raise ValueError("on purpose")
    if how == "adds":
        context.add(work.using(queue_name="other").bind("returns"))
    if how == "snoozes" or (how == "cooperates" and context.stopping):
        raise Snooze(0)
    if how == "cooperates" and context.canceled:
        raise TaskCanceled
    return "done"


@task(takes_context=True)
def work(context, how):
    context.save_checkpoint("middle")
    reach_the_middle(context, is_stubborn=how == "hangs")
    return react(context, how)


@task(takes_context=True, max_lost=1)
def work_once(context, how):
    return work.call(context, how)


@task(takes_context=True)
async def awork(context, how):
    await context.asave_checkpoint("middle")
    await areach_the_middle(context, is_stubborn=how == "hangs")
    return react(context, how)
