"""Steps: the calls of which graphs are made. Each capability adds functions and behaviors, and they are drawn freely.

The arguments of a step say what its caller has asked for, so the checker needs neither links nor limit keys:

    uid       its name                        key       for limits with `per`
    does      the name of a behavior          seconds   how long it runs
    after     the uids of its upstreams       when      as in `using()`
    takes     the uids of its `inputs`        part_of   the uid of the step that has added it
    expires   seconds                         place     its position in a bulk
    keep      seconds                         erase     as in `using()`
    tenant    the schema of its caller
"""

from datetime import timedelta
from time import sleep

from django.db import connection

from tests.chaos.mixed import catalog
from tests.chaos.mixed.records import event, run_of

#: The step functions with their weights, and each behavior's function and weight by name.
FUNCTIONS, BEHAVIORS = [], {}
KEYS = ("a", "b", "c")


def step(weight, **options):
    """Like `catalog.function`, for a function that calls `perform`."""

    def declare(body):
        declared = catalog.function(**options)(body)
        FUNCTIONS.append((declared, weight))
        return declared

    return declare


def behavior(weight):
    """Register a way for a step to end. It takes the context and the step's arguments, and may return a result."""

    def declare(body):
        BEHAVIORS[body.__name__] = (body, weight)
        return body

    return declare


def perform(context, call):
    """The body of a step. Its result is its uid."""
    event("schema", schema=connection.schema_name, **run_of(context))
    if call.get("takes"):
        event("inputs", got=[_shown(each) for each in call["inputs"]], **run_of(context))
    sleep(call["seconds"])
    return BEHAVIORS[call["does"]][0](context, call) or call["uid"]


def _shown(given):
    return [given.id, given.state] if hasattr(given, "state") else given


def drawn(draw, uid, function=None, using=(), **given):
    """The call of a random step.

    Args:
        using: options of the call.
        given: arguments that are not drawn.
    """
    [function] = [function] if function else draw.choices(*zip(*FUNCTIONS, strict=True))
    [does] = draw.choices(list(BEHAVIORS), [weight for _, weight in BEHAVIORS.values()])
    [seconds] = draw.choices([0, 0.02, 0.15, 0.6], [8, 8, 3, 1])
    call, using = {"uid": uid, "key": draw.choice(KEYS), "does": does, "seconds": seconds, **given}, dict(using)
    if draw.random() < 0.1 and "expires" not in given:
        call["expires"] = draw.choice([0.05, 0.3, 2])
        using["expires"] = timedelta(seconds=call["expires"])
    if draw.random() < 0.1:
        using["run_after"] = timedelta(seconds=draw.uniform(0, min(call.get("expires", 0.5), 2)) / 2)
    if draw.random() < 0.2:
        call["keep"] = using["keep"] = draw.choice([0, 4])
    if draw.random() < (0.7 if call.get("keep") else 0.2):  # without a longer keep, most are pruned before that
        call["erase"] = using["erase"] = True
    if draw.random() < 0.2:
        using |= {"queue_name": "other", "priority": draw.randint(-1, 1)}
    return function.using(**using).bind(**call)
