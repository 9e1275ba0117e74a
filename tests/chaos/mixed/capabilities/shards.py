"""Two shards, in runs of a minute or more. The second is another database of the server, with its own worker.

Both have the audit's triggers, so the rules for every task apply to both. Transaction ids are unique in a server.
"""

from contextlib import nullcontext, suppress

from django.db import transaction

from django_dhara import cancel
from django_dhara.compat import TaskResultDoesNotExist
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import IS_IN_A_RUN, action, function, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note
from tests.chaos.plan import Plan
from tests.chaos.profiles import EAST
from tests.chaos.server import DATABASE

COMPLETED = "tasks completed in the second shard"
#: The database of each shard.
DATABASES = {"default": DATABASE, EAST: EAST}
#: The checker puts the writes of the second shard after those of the first.
SCHEMA = f"ALTER SEQUENCE chaos_order RESTART {10**12}"


@function(backend="regions", atomic=True)
def bill(context, uid, shard, route):
    """Only the router reads `route`, and only the checker reads `shard`."""
    remind.enqueue(bill=context.task_result.id, shard=shard)
    if context.lease == 1:
        raise Planned


@function(backend="regions")
def remind(context, bill, shard):
    pass


def bill_in_a_shard(user):
    """The router or the open transaction chooses the shard. A cancel has to find the task by its id alone."""
    user.made.append(user.name())
    shard, is_routed = user.draw.choice(["default", EAST, EAST, EAST]), user.draw.random() < 0.5
    with nullcontext() if is_routed else user.transaction(shard):
        result = bill.enqueue(uid=user.made[0], shard=shard, route=shard if is_routed else None)
    if user.draw.random() < 0.2:
        with suppress(TaskResultDoesNotExist), transaction.atomic(shard):
            note("cancel", using=shard, id=result.id, answer=cancel(result.id, backend="regions"))


if IS_IN_A_RUN and Plan.here().has_two_shards:
    action("user", 3)(bill_in_a_shard)


@rule("shard")
def each_task_is_stored_in_its_shard(e):
    for life in e.lives.values():
        if life[0].database != DATABASES[life.kwargs.get("shard", "default")]:
            yield f"task {life.id} is in the database {life[0].database}", life, life.kwargs


@rule("shard")
def a_task_commits_with_the_task_that_enqueued_it(e):
    reminders = grouped(e.lives_of(remind), lambda life: life.kwargs["bill"])
    for life in e.lives_of(bill):
        own = reminders.get(life.id, [])
        if [each[0].xid for each in own] != [end.xid for end in life.ends if end.state == "COMPLETED"]:
            yield f"task {life.id} is {life[-1].state}, and has enqueued {len(own)} tasks", life, *own


@occurrence(COMPLETED, 2)
def completed(e):
    return sum(life[-1].state == "COMPLETED" and life[0].database == EAST for life in e.lives.values())
