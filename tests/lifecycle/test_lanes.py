"""Claims that scan from saved positions: which tasks they find, and which they leave to the next rescan."""

import json
import random
from datetime import timedelta
from itertools import count, pairwise
from math import inf
from threading import Thread
from types import SimpleNamespace

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now

from django_dhara import lifecycle
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.lifecycle import ClaimSettings, QueueSelection
from django_dhara.lifecycle.claim import FULL_SCAN, LATE_SECONDS, MAX_LANES, ClaimResult, ClaimView
from django_dhara.models import Queue, Task
from django_dhara.tasks import registry
from django_dhara.worker import Worker
from django_dhara.worker.claim import claim_scope
from django_dhara.worker.runs import Demand
from tests.support.plans import aging_sql, fill, run
from tests.support.polling import TIMEOUT, until
from tests.support.rows import WORKER, a_task, ago, ahead, fresh

pytestmark = pytest.mark.thorough

WANTED = [
    pytest.param(QueueSelection("default"), id="all queues"),
    pytest.param(QueueSelection("default", ("a", "b", "default")), id="named queues"),
]


ALL = QueueSelection("default")


def look(execute, view=FULL_SCAN, wanted=ALL, limit=10, unknown=()):
    return lifecycle.claim(
        execute, "default", wanted, ClaimSettings(WORKER, 60.0), limit=limit, unknown=unknown, view=view
    )


def ids(haul):
    return [claimed.id for claimed in haul.claims]


@pytest.mark.parametrize("wanted", WANTED)
@pytest.mark.parametrize("before", [{}, {"priority": 3}, {"queue": "b", "priority": -3}], ids=str)
def test_partial_scan_finds_new_tasks_in_any_lane(execute, wanted, before):
    a_task(**before)
    view = look(execute, wanted=wanted).view
    assert not view.is_full_scan
    lanes_ = [("a", 9), ("default", 3), ("default", 0), ("b", 0), ("b", -3), ("default", -100)]
    tasks = [a_task(queue=queue, priority=priority, run_at=Now()) for queue, priority in lanes_]
    seen = look(execute, view, wanted)
    assert {claimed.id for claimed in seen.claims} == {task.id for task in tasks}
    assert ids(look(execute, seen.view, wanted)) == []


@pytest.mark.parametrize("wanted", WANTED)
def test_partial_scan_prefers_a_higher_priority_task_in_a_new_lane(execute, wanted):
    for n in range(5):
        a_task(run_at=ago(100 - n))
    view = look(execute, wanted=wanted, limit=1).view
    urgent = a_task(queue="b", priority=9, run_at=Now())
    assert ids(look(execute, view, wanted, limit=1)) == [urgent.id]


def a_surveyed_view(view, wanted, *lanes):
    scope = claim_scope.ClaimScope()
    scope.record_claim(EVERYTHING, a_haul(view=view))
    columns = "backend", "queue", "priority"
    scope.exchange_lanes(json.dumps([dict(zip(columns, lane, strict=True)) for lane in lanes]), wanted)
    return scope._view


@pytest.mark.parametrize("wanted", WANTED)
def test_a_claim_skips_the_dead_entries_of_an_empty_lane_that_the_survey_knows(db, wanted):
    def count_pages(view):
        pages = "SELECT pg_stat_get_xact_blocks_fetched('dhara_task_ready'::regclass)"
        [(before,)] = run(pages)
        view = look(sql.on("default"), view, wanted).view
        return run(pages)[0][0] - before, view

    run("SET LOCAL enable_seqscan = off")  # as in a worker's session
    run(aging_sql(20_000))
    _, view = count_pages(FULL_SCAN)
    without_place, _ = count_pages(view)
    _, view = count_pages(a_surveyed_view(view, wanted, ("default", "default", 0)))
    assert count_pages(view)[0] < without_place / 3


def test_a_surveys_lanes_neither_hide_tasks_nor_add_those_of_other_queues(execute):
    wanted = QueueSelection("default", ("a", "b"))
    old = [a_task(queue="a", run_at=ago(100 - n)) for n in range(2)]
    view = look(execute, wanted=wanted, limit=1).view
    view = a_surveyed_view(view, wanted, *(("default", queue, 0) for queue in "abc"), ("other", "a", 5))
    assert {(place["queue"], place["priority"]) for place in json.loads(view.places)} == {("a", 0), ("b", 0)}
    new, _ = a_task(queue="b", run_at=Now()), a_task(queue="c", run_at=Now())
    assert ids(look(execute, view, wanted)) == [old[1].id, new.id]


def test_a_surveys_lanes_are_kept_while_they_are_empty_unless_there_are_too_many():
    view = ClaimView("2026-01-02", json.dumps([{"queue": "a", "priority": 0, "seen_at": "2026-01-01"}]))
    assert json.loads(view.with_lanes([("a", 0)]).places)[0]["seen_at"] == "2026-01-02"
    assert view.with_lanes((f"q{n}", 0) for n in range(MAX_LANES)) == view
    assert FULL_SCAN.with_lanes([("a", 0)]) == FULL_SCAN


def test_partial_scan_finds_a_scheduled_task_once_it_is_due(execute):
    task = a_task(run_at=ahead(0.3))
    view = look(execute).view
    until(lambda: fresh(task).run_at < now())
    assert ids(look(execute, view)) == [task.id]


def now():
    with connection.cursor() as cursor:
        cursor.execute("SELECT clock_timestamp()")
        return cursor.fetchone()[0]


@pytest.mark.parametrize("others", [0, 3])
def test_task_before_the_saved_position_is_only_found_by_a_full_scan(execute, others):
    for _ in range(2 + others):
        a_task(run_at=ago(20))
    view = look(execute, limit=2).view
    view = look(execute, view, limit=others + 1).view
    late = a_task(run_at=ago(30))
    assert late.id not in ids(look(execute, view))
    assert ids(look(execute, ClaimView(places=view.places))) == [late.id]


def test_partial_scan_finds_a_task_that_commits_slightly_late(execute):
    view = look(execute).view
    task = a_task(run_at=ago(LATE_SECONDS * 0.8))
    assert ids(look(execute, view)) == [task.id]


def test_saved_position_does_not_advance_past_skipped_tasks(execute, other_session):
    paused, unknown, locked = [a_task(queue=queue, run_at=ago(50)) for queue in "abc"]
    a_task(run_at=ago(40), queue="b")
    Queue.objects.create(backend="default", name="a", paused_at=Now())
    Task.objects.filter(id=unknown.id).update(function="gone")
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT FROM dhara_task WHERE id = %s FOR UPDATE", [locked.id])
        haul = look(on(other_session), unknown=["gone"])
        assert len(haul.claims) == 1
    Queue.objects.all().delete()
    assert set(ids(look(execute, haul.view))) == {paused.id, unknown.id, locked.id}


def on(session):
    def execute(statement, parameters):
        with session.cursor() as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchall()

    return execute


def test_claim_that_only_reads_commands_keeps_the_saved_positions(execute):
    a_task()
    view = look(execute).view
    assert look(execute, view, limit=0).view == view


def test_positions_are_not_saved_for_too_many_lanes(execute):
    fill(MAX_LANES, queue="'q' || n")
    assert not look(execute).view.is_full_scan
    fill(11, queue="'r' || n")
    assert look(execute).view == ClaimView()


@pytest.mark.parametrize("wanted", WANTED)
def test_partial_scan_claims_the_same_tasks_as_a_full_scan(execute, wanted):
    draw, priority, view = random.Random(7), count(), ClaimView()
    lanes_ = [(queue, next(priority)) for queue in ("a", "b", "default") for _ in range(3)]
    for _ in range(60):
        for _ in range(draw.randrange(6)):
            queue, priority_ = draw.choice(lanes_)
            a_task(queue=queue, priority=priority_, run_at=Now())
        with transaction.atomic():
            whole = ids(look(execute, wanted=wanted, limit=3))
            transaction.set_rollback(True)
        haul = look(execute, view, wanted, limit=3)
        assert ids(haul) == whole
        view = haul.view


# ------------------------------------------------------------------------------------------------- full scans


def a_demand(*kinds, left_out=()):
    return Demand(10, 1, list(left_out), frozenset(kinds))


EVERYTHING = a_demand("plain", "async", "suspect")


def a_haul(*functions, view=FULL_SCAN, age=timedelta(days=365)):
    """By default, the tasks are so old that only a full scan would have found them."""
    times = {"attempted_at": age, "run_at": timedelta()}
    claims = [SimpleNamespace(function=function, is_suspect=False, **times) for function in functions]
    return ClaimResult(claims, [], None, view)


@pytest.fixture
def clock(monkeypatch):
    clock = [100.0]
    monkeypatch.setattr(claim_scope, "monotonic", lambda: clock[0])
    return clock


def test_pause_between_full_scans_is_proportional_to_their_cost(clock):
    mine, view = claim_scope.ClaimScope(), ClaimView("2026-01-01", "[1]")
    assert mine.next_view() == ClaimView()
    clock[0] += 0.1  # the duration of the scan
    mine.record_claim(EVERYTHING, a_haul("f", view=view))
    assert mine.rescan_at == pytest.approx(101.1)
    assert mine.next_view() == view
    mine.record_claim(EVERYTHING, a_haul(view=view))
    assert not mine.exhausted_kinds
    assert not mine.may_find_tasks(EVERYTHING)
    assert mine.retry_at == mine.rescan_at
    clock[0] = 101.2
    assert mine.may_find_tasks(EVERYTHING)
    assert mine.next_view() == ClaimView(places="[1]")
    mine.record_claim(EVERYTHING, a_haul(view=view))
    assert mine.exhausted_kinds == EVERYTHING.kinds
    assert not mine.may_find_tasks(EVERYTHING)
    mine.reset()
    assert mine.next_view() == ClaimView()
    assert mine.may_find_tasks(EVERYTHING)


def test_empty_claim_for_one_kind_of_function_does_not_delay_other_kinds(clock, monkeypatch):
    monkeypatch.setattr(registry, "async_paths", {"a"})
    mine = claim_scope.ClaimScope()
    one_sided = a_demand("async", "suspect", left_out=["p"])
    mine.next_view()
    clock[0] += 0.1  # the scan passed over all waiting plain tasks
    mine.record_claim(one_sided, a_haul())
    assert mine.must_wait(one_sided)
    assert not mine.may_find_tasks(one_sided)
    assert not mine.must_wait(EVERYTHING)
    assert mine.may_find_tasks(EVERYTHING)
    mine.next_view()
    mine.record_claim(EVERYTHING, a_haul("p"))
    clock[0] = 102.0
    assert not mine.must_wait(one_sided)
    assert not mine.may_find_tasks(one_sided)  # no async task has been seen since
    mine.next_view()
    mine.record_claim(EVERYTHING, a_haul("p", "a"))
    assert mine.may_find_tasks(one_sided)


def test_empty_claim_for_one_kind_of_function_is_repeated_only_once(clock):
    mine, view = claim_scope.ClaimScope(), ClaimView("2026-01-01", "[1]")
    one_sided = a_demand("async", left_out=["p"])

    def claim(demand, *functions):
        is_full_scan = mine.next_view(demand).is_full_scan
        clock[0] += 0.01
        mine.record_claim(demand, a_haul(*functions, view=view))
        return is_full_scan

    assert (claim(EVERYTHING, "p"), claim(one_sided)) == (True, False)
    clock[0] += 1
    assert (claim(EVERYTHING, "p"), claim(EVERYTHING, "p")) == (True, False)
    assert mine.may_find_tasks(one_sided)
    assert claim(one_sided)
    clock[0] += 100
    assert not mine.may_find_tasks(one_sided)


@pytest.mark.parametrize("empty_every", [2, 3, 50, 10**6])
def test_full_scans_take_a_tenth_of_the_time_if_functions_are_excluded(clock, empty_every):
    mine, view = claim_scope.ClaimScope(), ClaimView("2026-01-01", "[1]")
    one_sided, in_full_scans = a_demand("plain", "suspect", left_out=["unknown"]), 0.0
    for number in range(20_000):
        clock[0] += 0.01
        for demand in (EVERYTHING, one_sided):
            if demand is EVERYTHING or mine.may_find_tasks(demand):
                seconds = 0.1 * mine.next_view(demand).is_full_scan
                clock[0], in_full_scans = clock[0] + seconds, in_full_scans + seconds
                is_empty = demand is one_sided and number % empty_every == 1
                mine.record_claim(demand, a_haul(view=view) if is_empty else a_haul("p", view=view))
    assert 0.05 < in_full_scans / (clock[0] - 100) < 0.105


class SlowIndex:
    """A worker's claims, for which a scan from the very beginning takes `seconds`. A view's `since` is its time."""

    def __init__(self, clock, seconds):
        self.clock, self.seconds, self.scope = clock, seconds, claim_scope.ClaimScope()
        self.scope.has_old_snapshot = True
        self.burst_ends, self.has_backlog = -inf, False

    def claim(self, age=0.0):
        """Claim a task of this age, and return the time from which the claim has scanned."""
        self.clock[0] += 0.05
        view = self.scope.next_view(EVERYTHING)
        self.clock[0] += self.seconds if view.is_full_scan or float(view.since) < self.burst_ends else 0.005
        found = a_haul("f", view=ClaimView(str(self.clock[0]), "[1]"), age=timedelta(seconds=age))
        if age and view.is_full_scan and not self.has_backlog:
            found.claims[0].run_at -= timedelta(seconds=1)
        self.scope.record_claim(EVERYTHING, found)
        return float(view.since)

    def share_of_full_scans(self, age=0.0):
        began = self.clock[0]
        return sum(self.seconds for _ in range(20_000) if self.claim(age) == -inf) / (self.clock[0] - began)


@pytest.mark.parametrize("seconds", [0.02, 0.3])
def test_slow_scans_from_the_beginning_become_rare_unless_they_find_forgotten_tasks(clock, seconds):
    index = SlowIndex(clock, seconds)
    assert 0.001 < index.share_of_full_scans() < 0.003
    assert 0.06 < index.share_of_full_scans(age=3600) < 0.1
    index.has_backlog = True
    assert index.share_of_full_scans(age=3600) < 0.004
    index.scope.has_old_snapshot = False
    assert 0.06 < index.share_of_full_scans() < 0.1


@pytest.mark.parametrize("age", [1, 20, 200, 86_400])
@pytest.mark.parametrize("offset", [0, 1500, 3000])
def test_a_late_task_waits_for_the_usual_pause_and_a_very_late_one_for_five_minutes_at_most(clock, age, offset):
    index = SlowIndex(clock, 0.3)
    index.share_of_full_scans()
    for _ in range(offset):
        index.claim()
    committed_at = clock[0]
    while index.claim() > committed_at - age:
        pass
    assert clock[0] - committed_at < (3.5 if age < 150 else 300)


def test_scans_soon_stop_reading_the_dead_entries_of_a_burst(clock):
    index = SlowIndex(clock, 0.2)
    index.share_of_full_scans()
    index.burst_ends = clock[0] + 10
    while clock[0] < index.burst_ends + 10:
        index.claim()
    assert sum(index.claim() < index.burst_ends for _ in range(500)) <= 1


def test_full_scans_become_rare_only_gradually(clock):
    index = SlowIndex(clock, 0.1)
    index.scope.has_old_snapshot = False
    index.share_of_full_scans()
    index.scope.has_old_snapshot = True
    times = [clock[0] for _ in range(2000) if index.claim() == -inf]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses[:3] == pytest.approx([4, 16, 64], abs=1.2)  # each also waits for the next rescan


def test_a_burst_does_not_wait_for_a_rare_scan(clock):
    index = SlowIndex(clock, 0.3)
    index.share_of_full_scans()
    while index.claim() != -inf:
        pass
    index.scope.end_backoff()
    clock[0] += 3
    assert index.claim() == -inf


def test_idle_worker_finds_a_late_task_in_its_next_full_scan(commits, monkeypatch):
    monkeypatch.setattr(claim_scope, "PAUSE_RATIO", 200.0)  # as if a scan took ten times as long
    backend = task_backends["default"]
    worker = Worker(backend, backend.settings, QueueSelection("default"))
    thread = Thread(target=worker.run)
    thread.start()
    try:
        first = a_task(run_at=Now())
        until(lambda: fresh(first).state == "COMPLETED")
        late = a_task(run_at=ago(5))
        until(lambda: fresh(late).state == "COMPLETED")
    finally:
        worker.stop()
        thread.join(TIMEOUT)
    assert not thread.is_alive()
