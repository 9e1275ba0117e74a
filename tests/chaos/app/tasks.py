"""The task functions of a chaos run. Each records its start and its end, with its lease number.

They sleep in place of real work, so that faults find them running.
"""

import asyncio
import time

from django.utils import translation

from django_dhara import Discard, Snooze
from django_dhara.tasks import task
from tests.chaos.app import recording
from tests.chaos.app.abuse import abuses, kills
from tests.chaos.app.models import Effect
from tests.chaos.app.recording import recorded

__all__ = [
    "abuses",
    "awork",
    "dies",
    "effect",
    "flaky",
    "grows",
    "keyed",
    "kills",
    "long_effect",
    "once",
    "snoozing",
    "speaks",
    "work",
]


@task(takes_context=True)
def work(context, uid, seconds=0.0):
    with recorded(context, uid):
        time.sleep(seconds)


@task(takes_context=True, max_attempts=1)
def once(context, uid):
    with recorded(context, uid):
        time.sleep(0.1)


@task(takes_context=True)
async def awork(context, uid, seconds=0.0):
    with recorded(context, uid):
        await asyncio.sleep(seconds)


@task(takes_context=True, atomic=True, max_attempts=50)
def effect(context, uid, seconds=0.0):
    """Write one row in the transaction that settles the task. Each outage costs an attempt, so there are many."""
    with recorded(context, uid):
        Effect.objects.create(task_id=context.task_result.id, lease=context.lease)
        time.sleep(seconds)


@task(takes_context=True, atomic=True, max_attempts=2)
def long_effect(context, uid):
    """Run past a lease renewal. That updates the task's row, so the settle fails above READ COMMITTED."""
    with recorded(context, uid):
        Effect.objects.create(task_id=context.task_result.id, lease=context.lease)
        time.sleep(1.2)


@task(takes_context=True)
def flaky(context, uid, failures=1):
    """Fails in its first attempts."""
    with recorded(context, uid):
        if context.attempt <= failures:
            raise ValueError(f"attempt {context.attempt}")


@task(takes_context=True)
def snoozing(context, uid, times=1):
    """Snooze `times` times, counting in the checkpoint."""
    with recorded(context, uid):
        done = context.checkpoint or 0
        if done < times:
            context.save_checkpoint(done + 1)
            raise Snooze(0.2)


@task(takes_context=True)
def speaks(context, uid):
    """Activate a language and leave it active."""
    with recorded(context, uid):
        translation.activate("fr")


@task(takes_context=True)
def keyed(context, uid):
    """A task with an idempotency key. `uid` is the key, because all racing callers must pass the same arguments."""
    with recorded(context, uid):
        pass


@task(takes_context=True)
def dies(context, uid):
    with recorded(context, uid):
        raise Discard("on purpose")


@task(takes_context=True, max_attempts=50)
def grows(context, uid):
    """Add parts that outlast this run. They have idempotency keys, so a rerun adds no new ones."""
    with recorded(context, uid):
        parts = [f"{uid} part {number}" for number in range(3)]
        for part in parts:
            recording.ledger.write("try", op=part, mode="part", uid=part, key=part)
        added = context.add(work.using(idempotency_key=part).bind(part, 0.1) for part in parts)
        recording.ledger.write("parts", id=context.task_result.id, parts=[each.id for each in added])
