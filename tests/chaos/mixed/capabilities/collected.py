"""Collected calls, in each shard and tenant. A caller notes its values in the transaction that collects them."""

from collections import Counter

from django.conf import settings
from django.db import connection

from django_dhara import Collect
from tests.chaos.mixed.catalog import action, function, occurrence, rule
from tests.chaos.mixed.records import event, note, run_of
from tests.chaos.mixed.tenancy import HAS_HOOK, PUBLIC, schema_context

SIZE = 5


@function(backend="regions", atomic=True, collect=Collect("values", size=SIZE, wait=0.5))
def index(context, key, shard, values):
    """Only the checker reads `shard`. The caller's transaction chooses it."""
    event("values", values=values, group=[key, shard, connection.schema_name], **run_of(context))


@action("user", 2)
def collect_values(user):
    """The first two calls have more values than one task takes, so a call is split even if no other user adds any."""
    draw = user.draw
    key, shard = draw.choice("aab"), draw.choice(settings.SHARDS)
    schema = draw.choice([PUBLIC, PUBLIC, "acme"]) if HAS_HOOK else PUBLIC
    with schema_context(schema), user.transaction(shard):
        for number in SIZE - 1, SIZE - 1, draw.randint(1, SIZE + 1):
            values = [user.name() for _ in range(number)]
            index.collect(key, shard, values)
            note("collected", using=shard, values=values, group=[key, shard, schema])


def _calls(e):
    """The committed call of each value."""
    return {value: call for call in e.noted("collected") for value in call["values"]}


def _counts(e):
    return Counter(value for life in e.lives_of(index) for value in life.kwargs["values"])


@rule("collected")
def each_value_of_a_task_was_committed_and_is_in_no_other(e):
    calls, counts = _calls(e), _counts(e)
    for life in e.lives_of(index):
        for value in life.kwargs["values"]:
            if value not in calls:
                yield f"task {life.id} has the value {value}, which was not committed", life
            elif counts[value] > 1:
                yield f"the value {value} is in {counts[value]} tasks", calls[value], life


@rule("collected")
def each_committed_value_gets_a_task(e):
    """Values may wait until the run has ended, which is when the rows are counted."""
    counts = _counts(e)
    for value, call in _calls(e).items() if e.of("rows") else ():
        if value not in counts:
            yield f"the value {value} is in no task", call


@rule("collected")
def no_task_exceeds_its_size(e):
    for life in e.lives_of(index):
        if not 1 <= len(life.kwargs["values"]) <= SIZE:
            yield f"task {life.id} has {len(life.kwargs['values'])} values", life, life.kwargs


@rule("collected")
def values_run_in_their_group(e):
    calls = _calls(e)
    for run in e.of("values"):
        for value in calls.keys() & run["values"]:
            if calls[value]["group"] != run["group"]:
                yield f"task {run['id']} ran with the value {value} of another group", run, calls[value]


@occurrence("collected calls joined", 2)
def joined(e):
    calls = _calls(e)
    return sum(len({calls.get(value) for value in life.kwargs["values"]}) > 1 for life in e.lives_of(index))
