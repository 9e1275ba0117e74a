"""Bursts of short tasks, which a worker sends to its child processes in batches.

A worker only prefetches while nearly all of its functions are short, so the bursts have their own queue and worker.
`faults/batches.py` kills and freezes processes in the middle of a batch.
"""

import os
import random
from datetime import timedelta
from functools import wraps
from math import inf
from uuid import UUID

from django_dhara import enqueue_many
from tests.chaos.faults.batches import wait_if_trapped
from tests.chaos.mixed.capabilities.expiry import AFTER_ITS_CLAIM
from tests.chaos.mixed.capabilities.sessions import changes_session, changes_session_atomically
from tests.chaos.mixed.catalog import IS_IN_A_RUN, action, function, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event
from tests.chaos.mixed.steps import drawn, perform
from tests.chaos.plan import Plan
from tests.chaos.profiles import BURSTS

SIZE = 40


@function()
def brief(context, **call):
    return perform(context, call)


@action("user", 1)
def enqueue_burst(user):
    if not user.tasks.filter(queue=BURSTS, state="PENDING")[SIZE // 4 :].exists():
        user.made += [user.name() for _ in range(SIZE)]
        enqueue_many(_short_step(user.draw, uid) for uid in user.made)


def _short_step(draw, uid):
    """A few steps do not succeed, and a few are slow enough that the worker takes the rest of their batch back."""
    [chosen] = draw.choices([brief, changes_session, changes_session_atomically], [5, 4, 1])
    given = {"seconds": 0.13 if draw.random() < 0.01 else 0} | ({"does": "succeeds"} if draw.random() < 0.9 else {})
    using = {"queue_name": BURSTS}
    if draw.random() < 0.1:
        given["expires"], using["expires"] = AFTER_ITS_CLAIM, timedelta(seconds=AFTER_ITS_CLAIM)
    return drawn(draw, uid, chosen, using, **given)


def _record_batches():
    """Record what each child receives. Faults can catch the child before or after any function of a batch."""
    from django_dhara.lifecycle import Claim
    from django_dhara.run.processes.child_main import Child

    run_batch, run_one, folder = Child._run_batch, Child._run, Plan.here().folder

    @wraps(run_batch)
    def runs_batch(self, claims, *args):
        runs = [[str(UUID(int=claim.id)), claim.lease] for claim in (Claim(*values) for values in claims)]
        event("batch" if len(runs) > 1 else "single run", runs=runs)
        self.chaos_is_in_batch = len(runs) > 1
        run_batch(self, claims, *args)
        if len(runs) > 1:
            event("batch ended")

    def offer_to_faults(child):
        if child.chaos_is_in_batch and random.random() < 0.3:
            wait_if_trapped(folder)

    @wraps(run_one)
    def runs_one(self, run):
        offer_to_faults(self)
        report = run_one(self, run)
        offer_to_faults(self)
        return report

    Child._run_batch, Child._run = runs_batch, runs_one


def _assume_short_functions(seconds):
    """A new or stalled worker would otherwise need about 70 runs until it prefetches, and faults rarely allow that."""
    from django_dhara.worker.claim import prefetch

    assert seconds < prefetch._UNKNOWN_MEAN
    prefetch._UNKNOWN_MEAN = seconds


if IS_IN_A_RUN:
    _record_batches()
if "CHAOS_ASSUMED_SECONDS" in os.environ:
    _assume_short_functions(float(os.environ["CHAOS_ASSUMED_SECONDS"]))


@rule("batch")
def a_dead_child_fails_at_most_one_run(e):
    """The other runs of its batch have either reported their outcomes, or have not started."""
    child_of = {tuple(run): sent["p"] for sent in e.of("batch", "single run") for run in sent["runs"]}
    failures = (each for each in e.versions if each.before and each.failures > each.before.failures)
    deaths = (each for each in failures if (each.error_class or "").endswith(".ChildDied"))
    for pid, failed in grouped(deaths, lambda each: child_of.get((each.id, each.lease))).items():
        if pid is None:
            yield "runs that no child had received failed with ChildDied", *failed
        elif len(failed) > 1:
            yield f"the death of child {pid} made {len(failed)} runs fail", *failed


@occurrence("batches in child processes", 20)
def batches(e):
    return len(e.of("batch"))


def _hit_by(*kinds):
    def count(e):
        marks = grouped(e.of("batch", "batch ended"), lambda mark: mark["p"])
        spans = [
            (pid, mark["t"], after["t"])
            for pid, own in marks.items()
            for mark, after in zip(own, [*own[1:], {"t": inf}], strict=True)
            if mark["e"] == "batch"
        ]
        return sum(e.was_harmed(*span, kinds) for span in spans)

    return count


occurrence("batches hit by a kill", 1)(_hit_by("kill", "kill child"))
occurrence("batches hit by a freeze", 1)(_hit_by("freeze"))
