"""An async durable task with a fixed timeout around one step, a fallback, and a sleep that makes it replay both."""

import asyncio

from django_dhara import enqueue_many
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, cause, function, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event, run_of

TIMEOUT, DAY = 0.5, 86_400


@function()
async def quote(context, uid, seconds):
    async def ask_carrier():
        """The carrier would answer at once if a replay asked it again after the fallback."""
        await asyncio.sleep(0 if context.checkpoint else seconds)
        return "carrier"

    async def use_list():
        event("price", source="list", **run_of(context))
        await context.asave_checkpoint("fell back")
        return "list"

    try:
        async with asyncio.timeout(TIMEOUT):
            source = await context.astep("carrier", ask_carrier)
    except TimeoutError:
        with context.fallback():
            source = await context.astep("list", use_list)
    event("price", source=source, **run_of(context))
    await context.asleep("pause", 0.01)


# The run fails if the timeout interrupts a step that may have succeeded. On a slow machine, that can be any replay.
catalog.RAISES[path_of(quote)] = {"TimeoutError"}


@action("user", 1)
def ask_for_quotes(user):
    """One carrier never answers, and the other does so just as its time is up."""
    user.made += [user.name(), user.name()]
    delays = (DAY, TIMEOUT - user.draw.uniform(0, 0.05))
    enqueue_many(quote.bind(uid=uid, seconds=seconds) for uid, seconds in zip(user.made, delays, strict=True))


def _prices(e):
    return grouped(e.of("price"), lambda each: each["id"])


@rule("timeout")
def every_run_takes_the_same_branch(e):
    """A value or a timeout is stored before the function can act on it, so this includes runs that lose their task."""
    for id_, prices in _prices(e).items():
        if len({each["source"] for each in prices}) > 1:
            yield f"task {id_} has used both the step's value and the fallback", e.lives[id_], *prices


@cause
def interrupted_by_the_timeout(e, version):
    """The function does not always see this error. If the run is decided first, the fallback raises `Suspended`."""
    is_timeout = version.was == "RUNNING" and version.error_class == "builtins.TimeoutError"
    return is_timeout and version.function == path_of(quote)


@occurrence("timeouts replayed", 1)
def replayed(e):
    return sum(len({each["lease"] for each in own if each["source"] == "list"}) > 1 for own in _prices(e).values())
