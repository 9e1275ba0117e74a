"""Concurrent operators, workers and enqueues change one flow without deadlocks or leftover rows."""

import random
from contextlib import suppress
from threading import Event
from uuid import UUID

import pytest
from django.db import transaction

from django_dhara import Flow, batch, cancel, chain, enqueue_many, lifecycle
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.flows import sweep
from django_dhara.flows.advance import Advance
from django_dhara.models import Link, Task
from django_dhara.operate import flows
from django_dhara.operate.tasks import change
from tests.app.steps import echo
from tests.support.effort import times
from tests.support.flows import claim, here, prune
from tests.support.polling import TIMEOUT
from tests.support.rows import WORKER, an_ending
from tests.support.sessions import wait

pytestmark = pytest.mark.django_db

_LOCK = "SELECT true FROM dhara_task WHERE id = %(id)s FOR UPDATE"


@pytest.mark.oldest
@pytest.mark.parametrize("verb", ["cancel", "revive", "delete"])
@pytest.mark.parametrize("first", [0, 1])
def test_a_flow_change_holds_no_row_lock_while_it_waits_for_another(sessions, callers, verb, first):
    (other, watcher), [operator] = sessions(2), callers(1)
    members = enqueue_many([echo.bind()] * 2)
    flow = echo.using(after=members).enqueue().flow
    if verb != "cancel":
        flow.cancel()
    other.begin()
    other.execute(_LOCK, {"id": members[first].id})
    changed = operator.start(transaction.atomic(getattr(flow, verb)))
    assert not wait(changed, operator, watcher)
    assert other.execute(f"{_LOCK} NOWAIT", {"id": members[1 - first].id})
    other.end()
    assert changed.result() == 3


@pytest.mark.oldest
def test_a_cancel_releases_its_locks_if_a_newly_joined_member_is_locked(sessions, callers, monkeypatch):
    (other, watcher), [operator] = sessions(2), callers(1)
    first, late = enqueue_many([echo.bind()] * 2)
    states = flows._read_states

    def read_then_grow(*flow):
        found = states(*flow)
        link = "INSERT INTO dhara_link (owner_id, upstream_id, kind) VALUES (%s, %s, 'PART') ON CONFLICT DO NOTHING"
        watcher.connection.execute(link, [first.id, late.id])
        return found

    monkeypatch.setattr(flows, "_read_states", read_then_grow)
    other.begin()
    other.execute(_LOCK, {"id": late.id})
    canceled = operator.start(transaction.atomic(first.flow.cancel))
    assert not wait(canceled, operator, watcher)
    assert other.execute(f"{_LOCK} NOWAIT", {"id": first.id})
    other.end()
    assert canceled.result() == 2


@pytest.mark.oldest
def test_a_cancel_that_starts_again_releases_the_sessions_that_wait_for_it(sessions, callers, monkeypatch):
    (other, watcher), (operator, waiter) = sessions(2), callers(2)
    first, late = enqueue_many([echo.bind()] * 2)
    states, reads, waits = flows._read_states, [], []

    def grow_before_the_second_read(*flow):
        reads.append(flow)
        if len(reads) == 2:
            waits.append(waiter.start(lambda: here(_LOCK, {"id": first.id})))
            assert not wait(waits[0], waiter, watcher)
            link = "INSERT INTO dhara_link (owner_id, upstream_id, kind) VALUES (%s, %s, 'PART')"
            watcher.connection.execute(link, [first.id, late.id])
        elif len(reads) == 3:
            waits[0].result(timeout=TIMEOUT)
            other.end()
        return states(*flow)

    monkeypatch.setattr(flows, "_read_states", grow_before_the_second_read)
    other.begin()
    other.execute(_LOCK, {"id": late.id})
    assert operator.start(transaction.atomic(first.flow.cancel)).result() == 2


def enqueue(draw, ids):
    when = draw.choice(["succeeded", "ended", "dead"])
    with transaction.atomic():
        first = chain(*[echo.bind()] * 3)
        closing = batch([echo.using(after=first).bind()] * draw.choice([2, 12]), then=echo.bind(), when=when)
        echo.using(after=draw.sample(ids, min(2, len(ids))), when=when).enqueue(closing)


def work(draw, ids):
    runs = claim(10)
    endings = [an_ending(run, draw.choice(["complete"] * 5 + ["discard"])) for run in runs]
    while endings:
        answers = lifecycle.settle(here, WORKER, endings, max_interrupted=9)
        endings = [each for each, answer in zip(endings, answers, strict=True) if not (answer.state or answer.refused)]
    Advance(run.id for run in runs).run(here)


def change_flow(draw, ids):
    verb = draw.choice([Flow.cancel, Flow.revive, Flow.revive, Flow.delete])
    with suppress(ValueError), transaction.atomic():  # delete() refuses an unfinished or needed flow
        verb(Flow(draw.choice(ids or [UUID(int=1)])))


def change_some(draw, ids):
    with transaction.atomic():
        for _ in range(2):
            change(draw.choice(["cancel", "revive", "delete"]), draw.sample(ids, len(ids) // 8), database="default")


def cancel_some(draw, ids):
    with transaction.atomic():
        cancel(draw.sample(ids, min(5, len(ids))))


def tidy(draw, ids):
    prune() if draw.random() < 0.3 else sweep.sweep_all(here)


def repeat(act, seed, rounds, done):
    draw = random.Random(seed)
    while rounds and not done.is_set():
        rounds -= 1
        with suppress(TaskResultDoesNotExist):
            act(draw, list(Task.objects.values_list("id", flat=True)))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(times(1)))
def test_concurrent_operators_cause_no_deadlock_and_leave_no_rows_behind(callers, seed):
    acts, done = [work, work, change_flow, change_flow, change_some, cancel_some, tidy], Event()
    others = [
        caller.start(repeat, act, f"{seed} {n}", -1, done)
        for n, (caller, act) in enumerate(zip(callers(len(acts)), acts, strict=True))
    ]
    try:
        repeat(enqueue, seed, 20, done)
    finally:
        done.set()
    for other in others:
        other.result()
    left = None
    while left != (left := (sorted(Task.objects.values_list("id", "state")), Link.objects.count())):
        work(random.Random(seed), [])
        sweep.sweep_all(here)
        prune()
        sweep.sweep_all(here)
    assert left == ([], 0)
