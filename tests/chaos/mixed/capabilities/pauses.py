"""Pausing a queue, a function or a limit: a claim that can see the pause starts no affected task."""

from bisect import bisect_left
from time import sleep

from django.db import transaction

import django_dhara
from django_dhara import limits
from tests.chaos.mixed.capabilities.basics import plain
from tests.chaos.mixed.capabilities.limits import POOL, limits_of
from tests.chaos.mixed.catalog import action, hook, occurrence, path_of, rule
from tests.chaos.mixed.records import note

#: Maps a name to the module that has `pause()`, the object to pause, and a test for whether a task is affected.
SUBJECTS = {
    "queue": (django_dhara, "other", lambda life: life[0].queue == "other"),
    "function": (limits, plain, lambda life: life[0].function == path_of(plain)),
    "limit": (limits, POOL, lambda life: POOL in limits_of(life)),
}


def _set(verb, subject):
    module, what, _ = SUBJECTS[subject]
    with transaction.atomic():
        if getattr(module, verb)(what):  # this locks the row, so the notes are in the order of the changes
            note("pause", verb=verb, subject=subject)


@action("operator", 1)
def pause_for_a_moment(operator):
    subject = operator.draw.choice(list(SUBJECTS))
    _set("pause", subject)
    sleep(operator.draw.uniform(0.1, 0.6))
    _set("resume", subject)


@action("operator", 1)
@hook("close")
def resume_all(operator):
    """Resume everything, in case an outage has prevented an operator from doing so."""
    for subject in SUBJECTS:
        _set("resume", subject)


@rule("pause")
def nothing_starts_during_a_pause(e):
    for subject, (_, _, applies) in SUBJECTS.items():
        changes = [each for each in e.noted("pause") if each["subject"] == subject]
        for claim in e.runs:
            place = bisect_left(changes, claim.n, key=lambda each: each.n)
            last = changes[place - 1] if place else None
            if last and last["verb"] == "pause" and claim.saw(last) and applies(e.lives[claim.id]):
                yield f"task {claim.id} started while its {subject} was paused", last, claim


@occurrence("pauses", 2)
def pauses(e):
    return sum(each["verb"] == "pause" for each in e.noted("pause"))
