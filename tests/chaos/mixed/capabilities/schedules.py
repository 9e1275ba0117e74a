"""Schedules: each slot is taken once, together with its task, while users change schedules and operators run them."""

from datetime import datetime, timedelta
from itertools import pairwise
from time import sleep

from django_dhara import Limit, every, schedules
from django_dhara.schedules.slots import parse_slot
from tests.chaos.checker.evidence import FINAL
from tests.chaos.mixed.capabilities.unique import reindex
from tests.chaos.mixed.catalog import action, function, hook, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event

#: The names of the schedules that users set.
NAMES = ("long", "expiring", "unique")


@function(schedule=every(seconds=1, missed="all", overlap="allow"), limits=Limit(1, name="beats", fifo=True))
def beat(context):
    """Nobody changes this schedule, so it has a slot in each second."""
    event("beat", id=context.task_result.id)


@function()
def sweep(context, seconds, expires=None):
    sleep(seconds)


@action("user", 2)
def set_schedules(user):
    """Set the schedules. The "unique" one uses a key that users also enqueue."""
    calls = {
        "long": sweep.bind(seconds=user.draw.uniform(1, 2)),
        "expiring": sweep.using(expires=timedelta(seconds=0.2)).bind(seconds=0, expires=0.2),
        "unique": reindex.bind(key="a"),
    }
    with user.maybe_transaction():
        for name in NAMES:
            schedules.set(name, every(seconds=1), calls[name])


@action("operator", 1)
def run_schedule(operator):
    with operator.maybe_transaction():
        schedules.run_now(operator.draw.choice([*NAMES, path_of(beat)]))


@hook("close")
def pause_schedules(operator):
    """Pause the schedules instead of removing them, because a worker that starts late would recreate them."""
    for name in (*NAMES, path_of(beat)):
        schedules.pause(name)


@hook("end")
def remove_schedules(operator):
    for name in (*NAMES, path_of(beat)):
        schedules.remove(name)


def _slots(e):
    """The slots that workers have taken, for each schedule."""
    taken = (slot for slot in e.noted("slot") if slot["outcome"] != "BY_HAND")
    return grouped(taken, lambda slot: slot["schedule_id"]).values()


def _started(e, slots):
    return [e.lives[slot["task_id"]] for slot in slots if slot["task_id"] in e.lives]


@rule("slot")
def each_slot_commits_with_one_task(e):
    slots = {slot["task_id"]: slot for slot in e.noted("slot")}
    for id_, slot in slots.items():
        if slot["outcome"] == "STARTED" and (id_ not in e.lives or e.lives[id_][0].xid != slot.xid):
            yield f"the slot {slot['slot']} has not committed with its task", slot
    tasks = grouped(e.lives.values(), lambda life: (parse_slot(life[0].metadata) or ())[:2])
    for slot, lives in tasks.items():
        if slot and (len(lives) > 1 or lives[0].id not in slots):
            yield f"the slot {slot[1]} of {slot[0]} has a task too many", *lives


@rule("slot")
def no_slot_is_left_out(e):
    beats = {life.id for life in e.lives_of(beat)}
    for slots in _slots(e):
        if any(slot["task_id"] in beats for slot in slots):
            times = sorted(datetime.fromisoformat(slot["slot"]) for slot in slots if slot["task_id"])
            for one, other in pairwise(times):
                if other - one != timedelta(seconds=1):
                    yield (f"no task was enqueued between the slots {one} and {other}",)


@rule("slot")
def slots_do_not_overlap(e):
    """A task that had ended may have been revived since."""
    for slots in _slots(e):
        for last, life in pairwise(_started(e, slots)):
            if life[0].function != path_of(beat) and not any(v.state in FINAL and v.n < life[0].n for v in last):
                yield f"task {life.id} was enqueued before the last one of its schedule had ended", last, life


def _outcomes(outcome):
    return lambda e: sum(slot["outcome"] == outcome for slot in e.noted("slot"))


occurrence("slots started", 40)(_outcomes("STARTED"))
occurrence("slots skipped", 4)(_outcomes("SKIPPED"))
occurrence("schedules run by hand", 2)(_outcomes("BY_HAND"))
