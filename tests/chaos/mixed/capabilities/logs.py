"""The logs of runs: a stored log holds only the lines of its own run, and does not outlive its task."""

import asyncio
import logging

from asgiref.sync import sync_to_async

from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, function, occurrence, rule
from tests.chaos.mixed.steps import perform, step

logger = logging.getLogger("chaos.logs")
logger.setLevel(logging.INFO)
logger.propagate = False


def _log(context, number):
    logger.info("%s %d %d", context.task_result.id, context.lease, number)


@step(4)
def talkative(context, **call):
    _log(context, 1)
    try:
        return perform(context, call)
    finally:
        _log(context, 2)


@function()
async def chat(context, uid, lines):
    """The first run fails."""
    for number in range(1, lines, 2):
        _log(context, number)
        await asyncio.sleep(0.05)
        await sync_to_async(_log)(context, number + 1)
    if context.lease == 1:
        raise Planned


@action("user", 2)
def enqueue_chats(user):
    for _ in range(2):
        user.made.append(user.name())
        chat.enqueue(uid=user.made[-1], lines=user.draw.choice([2, 6, 30]))


@rule("log")
def a_log_holds_only_the_lines_of_its_run(e):
    for log in e.noted("log"):
        messages = [line[-1] for line in log["lines"] if line[3] == logger.name]
        if messages != [f"{log['task_id']} {log['lease']} {number + 1}" for number in range(len(messages))]:
            yield f"the log of run {log['lease']} of task {log['task_id']} has the lines {messages}", log


@rule("log")
def no_log_outlives_its_task(e):
    """A write that could not yet see the removal may leave a log behind, but pruning must find that log."""
    deletions = {(each["task_id"], each["lease"]): each for each in e.noted("log deleted")}
    for log in e.noted("log"):
        life, deletion = e.lives[log["task_id"]], deletions.get((log["task_id"], log["lease"]))
        removals = [version for version in life if version.is_deleted or version.verb == "erase"]
        if any(map(log.saw, removals)):
            yield f"a log was written after task {life.id} had been deleted or erased", life, log
        elif removals and (deletion is None or deletion.n < log.n):
            yield f"the log of run {log['lease']} has outlived task {life.id}", life, log


@occurrence("logs of failed runs", 10)
def failed(e):
    return sum(log["has_failed"] for log in e.noted("log"))


@occurrence("logs written while running", 3)
def live(e):
    return sum(not log["is_complete"] for log in e.noted("log"))
