"""Unique tasks: one waits for each key, no change is lost, and replaced arguments never run after newer ones."""

from datetime import timedelta
from itertools import pairwise
from time import sleep, time

from django_dhara import Limit, Retry, Unique
from django_dhara.states import EXPIRED, REPLACED
from tests.chaos.mixed.catalog import action, cause, function, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note

#: Once a task is overdue by this many seconds, a second task with its key may be added.
MAX_WAIT_SECONDS = 10.0


@function(unique=Unique("key"))
def reindex(context, key, **call):
    _work(context, call)


@function(unique=Unique("key", replace=True, max_wait=1), limits=Limit(1, per="key", name="exports"))
def export(context, key, **call):
    _work(context, call)


def _work(context, call):
    sleep(0.1)
    if call.get("fails") and context.attempt == 1:
        raise Retry(1.5)  # time for a newer call to start


@action("user", 6)
def enqueue_unique(user):
    """Enqueue one key per transaction, as the manual warns that two can deadlock. `called` identifies the call."""
    draw = user.draw
    task, key = draw.choice([reindex, export]), draw.choice("ab")
    for _ in range(draw.randint(1, 3)):
        delay, lasts = draw.choice([0, 0.3]), draw.choice([None, None, 0.4])
        using = {"run_after": timedelta(seconds=delay), "expires": lasts and timedelta(seconds=lasts)}
        with user.transaction():
            called = time()
            result = task.using(**using).enqueue(key=key, called=called, fails=draw.random() < 0.5)
            note("unique", id=result.id, is_duplicate=result.duplicate, called=called, lasts=lasts)
        sleep(draw.choice([0, 0.2]))


def _calls(e):
    return grouped(e.noted("unique"), lambda call: call["id"]).items()


def _by_key(e):
    lives = (life for life in e.lives.values() if "unique" in life.options)
    return grouped(lives, lambda life: (life[0].function, life.kwargs["key"])).values()


@rule("unique")
def no_change_is_lost(e):
    """The task of a call starts after the caller's commit, and does not expire sooner than the caller has asked."""
    for id_, calls in _calls(e):
        life = e.lives.get(id_)
        for call in calls:
            end = life and next((end for end in life.ends if end.n > call.n), None)
            if end is None:
                if life is None or (life[-1].is_deleted and not _was_canceled_during(life, call)):
                    yield f"task {id_} had ended when a call met it", call, life
            elif end.reason == EXPIRED and (call["lasts"] is None or end.at < call["called"] + call["lasts"]):
                yield f"task {id_} expired sooner than a call had asked", call, life
            elif end.state == "COMPLETED" and life.claims[-1].at < call.committed:
                yield f"task {id_} started before the commit of a call that met it", call, life


def _was_canceled_during(life, call):
    """An operator's cancel that overlaps the call counts as coming after it."""
    last = life.ends[-1]
    return last.verb == "cancel" and last.committed > call["called"]


@rule("unique")
def one_task_waits(e):
    for lives in _by_key(e):
        for older, newer in pairwise(lives):
            meanwhile = [version for version in older if version.at < newer[0].committed]
            if all(_stands_for_calls(version, newer[0].at) for version in meanwhile):
                yield f"task {newer.id} was added while {older.id} waited", older, newer


def _stands_for_calls(version, now):
    is_expired = version.expires_at is not None and version.expires_at <= now
    return version.state in ("PENDING", "HELD") and not is_expired and now < version.run_at + MAX_WAIT_SECONDS


@rule("unique")
def the_last_call_replaces_the_arguments(e):
    for id_, calls in _calls(e):
        life = e.lives.get(id_)
        for claim in life.claims if life and life.options["unique"].replace else ():
            last = [call for call in calls if call.n < claim.n][-1]
            if claim.kwargs["called"] != last["called"]:
                yield f"task {id_} started without the arguments of the last call", last, life


@rule("unique")
def replaced_arguments_never_run_after_newer_ones(e):
    """A call is newer if it began after the commit of the other.

    A worker may be frozen between a claim and its start, so a run is only later if both of them are.
    """
    committed = {call["called"]: call.committed for call in e.noted("unique")}
    runs = (claim for claim in e.runs if claim.kwargs.get("called") and e.lives[claim.id].options["unique"].replace)
    for claims in grouped(runs, lambda claim: claim.kwargs["key"]).values():
        newest_call = 0.0
        for index, claim in enumerate(claims):
            commit, start = committed[claim.kwargs["called"]], e.start_of[claim.id, claim.lease]["t"]
            for other in claims[:index] if commit < newest_call else ():
                if commit < other.kwargs["called"] and e.start_of[other.id, other.lease]["t"] < start:
                    yield f"task {claim.id} ran after one with newer arguments", e.lives[claim.id], e.lives[other.id]
            newest_call = max(newest_call, claim.kwargs["called"])


@cause
def was_replaced(e, version):
    """A later task with its key has been claimed."""
    if version.reason != REPLACED:
        return False
    later = (life for life in e.lives_of(export) if e.lives[version.id][0].n < life[0].n < version.n)
    return any(life.kwargs["key"] == version.kwargs["key"] and life.claims for life in later)


@occurrence("unique task met", 6)
def met(e):
    return sum(call["is_duplicate"] for call in e.noted("unique"))


@occurrence("arguments replaced", 2)
def replaced(e):
    return sum(version.kwargs != version.before.kwargs for life in e.lives_of(export) for version in life[1:])
