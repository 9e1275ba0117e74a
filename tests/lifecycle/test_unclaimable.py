"""A claim does not pay for tasks of unknown functions or for idle lanes, and leaves none of their tasks behind."""

import json

import pytest
from django.db.models.functions import Now

from django_dhara import lifecycle
from django_dhara.database import sql
from django_dhara.lifecycle import ClaimSettings, QueueSelection
from django_dhara.lifecycle.claim import LONG_LANE, MAX_IDLE_LANES, NEAR_SECONDS
from django_dhara.models import Task
from django_dhara.worker.claim import claim_scope
from django_dhara.worker.claim.prefetch import Demand
from tests.support.plans import fill, run
from tests.support.rows import WORKER, a_task, ago, ahead, fresh
from tests.support.stepped.world import world  # noqa: F401

pytestmark = pytest.mark.postgresql

TOMORROW = "now() + interval '1 day'"
#: The index entries that scans have returned, and the pages that they have read.
READ = """SELECT pg_stat_get_xact_tuples_returned(name) + pg_stat_get_xact_blocks_fetched(name)
FROM CAST('dhara_task_ready' AS regclass) AS name"""


class Claimer:
    """Claims as a worker does. On its clock, a claim takes longer the more it reads."""

    def __init__(self, monkeypatch):
        self.now, self.read, self.unknown, self.scope = 100.0, 0, [], claim_scope.ClaimScope()
        monkeypatch.setattr(claim_scope, "monotonic", lambda: self.now)
        run("TRUNCATE dhara_task CASCADE")  # earlier tests have left pages in the index
        run("SET LOCAL enable_seqscan = off; SET LOCAL jit = off")

    @property
    def demand(self):
        return Demand(10, 1, self.unknown, frozenset({"plain"}), unknown=self.unknown)

    def claim(self, after=0.05):
        self.now += after
        [(before,)], view = run(READ), self.scope.next_view(self.demand)
        self.result = lifecycle.claim(
            sql.on("default"),
            "default",
            QueueSelection("default"),
            ClaimSettings(WORKER, 60.0),
            limit=10,
            unknown=self.unknown,
            view=view,
        )
        self.read = run(READ)[0][0] - before
        self.now += 0.001 + self.read * 1e-4
        self.scope.record_claim(self.demand, self.result)
        return [claim.id for claim in self.result.claims]

    @property
    def lanes(self):
        return {place["queue"] for place in json.loads(self.result.view.places)}


@pytest.fixture
def claimer(db, monkeypatch):
    return Claimer(monkeypatch)


def add_unknown(number, **columns):
    fill(number, priority="0", parent=f"'{WORKER}'", **columns)
    Task.objects.filter(parent_id=WORKER).update(function="gone", parent_id=None)


def add_idle_lanes(number):
    fill(number, queue="'idle ' || n", run_at=TOMORROW)


@pytest.mark.parametrize("size", [300, 3000])
@pytest.mark.parametrize("add", [add_unknown, add_idle_lanes, lambda size: add_unknown(size, run_at=TOMORROW)])
def test_claims_read_little_however_many_tasks_they_cannot_take(claimer, add, size):
    add(size)
    claimer.unknown = ["gone"]
    claimer.claim(), claimer.claim()
    if add is add_unknown:
        claimer.claim(after=size / 100), claimer.claim(after=size / 10), claimer.claim(after=size / 10)
    a_task(queue="idle 1", run_at=Now()), claimer.claim(after=0.3)
    for _ in range(4):
        task = a_task(queue="idle 1", run_at=Now())
        assert claimer.claim(after=0.3) == [task.id]
        assert claimer.read < 150


def test_a_scan_past_unknown_tasks_does_not_pause_the_next_claim(claimer):
    add_unknown(300)
    claimer.unknown = ["gone"]
    assert claimer.claim() == []
    assert not claimer.scope.must_wait(claimer.demand)


def test_passed_tasks_are_claimed_once_their_function_may_be_known_and_are_not_hidden_from_a_survey(claimer):
    add_unknown(3)
    claimer.unknown = ["gone"]
    claimer.claim(), claimer.claim(after=0)
    claimer.unknown = []
    assert claimer.claim(after=0) == []
    assert claimer.scope.exchange_lanes("[]", QueueSelection("default")) == []
    assert len(claimer.claim(after=1)) == 3
    assert claimer.scope.exchange_lanes("[]", QueueSelection("default"))


def test_a_task_that_is_put_back_among_a_few_unknown_ones_is_found_at_once(claimer):
    add_unknown(30)
    claimer.unknown = ["gone"]
    for _ in range(5):
        claimer.claim(after=1)
    task = a_task(run_at=ago(3600))
    assert claimer.claim(after=0.2) == [task.id]


def test_slow_scans_past_unknown_tasks_delay_a_task_that_is_put_back_only_briefly(claimer):
    add_unknown(3000)
    claimer.unknown = ["gone"]
    for _ in range(4):
        claimer.claim(after=claim_scope.MAX_BACKOFF_SECONDS)
    task = a_task(run_at=ago(3600))
    assert claimer.claim(after=claim_scope.MAX_PAUSE_SECONDS) == [task.id]


def test_an_urgent_task_in_an_idle_lane_comes_first(claimer):
    add_idle_lanes(MAX_IDLE_LANES + 1)
    fill(40, priority="0")
    claimer.claim(), claimer.claim()
    urgent = a_task(priority=100, run_at=Now())
    assert claimer.result.view.skips_idle_lanes
    assert urgent.id in claimer.claim(after=0)


def test_a_view_that_skips_idle_lanes_keeps_only_the_lanes_that_are_long_or_soon_due(claimer):
    add_idle_lanes(MAX_IDLE_LANES + 1)
    fill(LONG_LANE + 1, queue="'long'", run_at=TOMORROW)
    claimer.claim()
    assert (claimer.result.view.skips_idle_lanes, claimer.lanes) == (True, {"long"})
    claimer.claim()
    assert claimer.result.due_in == NEAR_SECONDS
    a_task(queue="idle 7", run_at=ahead(NEAR_SECONDS - 1))
    claimer.claim(after=0)
    assert claimer.lanes == {"long"}
    claimer.claim(after=claim_scope.MAX_IDLE_LANES_SECONDS)
    assert claimer.lanes == {"long", "idle 7"}
    assert claimer.result.due_in < NEAR_SECONDS
    Task.objects.all().delete()
    claimer.claim(after=claim_scope.MAX_BACKOFF_SECONDS)
    assert not claimer.result.view.skips_idle_lanes


def test_a_worker_starts_the_tasks_of_idle_queues_on_time(world, monkeypatch):
    def execute(raw, statement, run_statement, original=world.database._execute):
        if "dhara:claim" in statement:
            world.scheduler.sleep(0.01)  # if scans took no time, each claim would read every lane
        return original(raw, statement, run_statement)

    monkeypatch.setattr(world.database, "_execute", execute)
    add_idle_lanes(MAX_IDLE_LANES + 1)
    a_task(function="tests.app.tasks.gone")
    scheduled = a_task(queue="idle 1", run_at=ahead(NEAR_SECONDS + 2.5))
    world.start()
    world.run(NEAR_SECONDS + 2.6)
    assert fresh(scheduled).state == "COMPLETED"
    unannounced = a_task(queue="idle 2", run_at=ago(0))
    world.run(1.5)
    assert fresh(unannounced).state == "COMPLETED"
    world.run(0.1)  # a claim may still be asleep
