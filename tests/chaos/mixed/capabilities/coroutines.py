"""Steps that are `async def` functions and use the ORM. They borrow threads and connections from earlier runs."""

import asyncio

from asgiref.sync import sync_to_async
from django.apps import apps

from django_dhara import enqueue_many
from tests.chaos.mixed.capabilities.limits import POOL
from tests.chaos.mixed.capabilities.sessions import count_reuses, use_session
from tests.chaos.mixed.catalog import action, occurrence
from tests.chaos.mixed.steps import drawn, perform, step


@step(2)
async def awaits(context, **call):
    return await _perform(context, call)


@step(1, limits=POOL)
async def pooled_awaits(context, **call):
    return await _perform(context, call)


async def _perform(context, call):
    """Use the ORM before and after a pause, during which other functions run."""
    await sync_to_async(use_session)(context, is_async=True)
    effects = apps.get_model("chaos", "Effect").objects
    created = await effects.acreate(task_id=context.task_result.id, lease=context.lease)
    await asyncio.sleep(call["seconds"])
    await (await effects.aget(pk=created.pk)).adelete()
    return await sync_to_async(perform)(context, call | {"seconds": 0})


@action("user", 1)
def enqueue_coroutines(user):
    """Enqueue more functions than a worker lets into the ORM at once."""
    user.made += [user.name() for _ in range(5)]
    enqueue_many(drawn(user.draw, uid, awaits, seconds=0, does="succeeds") for uid in user.made)


@occurrence("connections reused by async functions", 6)
def connections(e):
    return count_reuses(e, "async")


@occurrence("threads reused by async functions", 10)
def threads(e):
    return count_reuses(e, "async", "thread")
