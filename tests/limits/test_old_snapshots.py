"""The shortcuts that keep limited claims cheap under an old snapshot: what they save, and that they lose no task."""

from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from django.db.models.functions import Now
from django.utils import timezone

from django_dhara import Limit, cancel, enqueue_many, limits, revive, task
from django_dhara.enqueue.rows import build_row
from django_dhara.lifecycle import QueueSelection
from django_dhara.lifecycle.insert import insert
from django_dhara.limits import claim_planner, fifo, holders
from django_dhara.limits.claim_planner import LimitClaimer
from django_dhara.models import LimitKey, Task
from django_dhara.tasks.rows import new_task
from tests.app.limited import book, mail, refund, render, sync
from tests.app.tasks import add
from tests.support import flows
from tests.support.limits import TERMS, arguments, end, here, taken
from tests.support.rows import ago
from tests.support.sessions import GATE, planted

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]

_BUFFERS = """SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::bigint FROM pg_class
WHERE starts_with(relname, 'dhara_')"""


@task(limits=Limit(5, per="key"))
def capped(key, number): ...


@task(limits=Limit(1, per="key", fifo=True))
def ordered(key, number): ...


@pytest.fixture(autouse=True)
def _no_margins(monkeypatch):
    """Let a `fifo` position follow the claims immediately, and make nothing depend on the speed of the machine."""
    monkeypatch.setattr(fifo, "PARSE_SECONDS", 0)
    monkeypatch.setattr(fifo, "CHECK_SECONDS", 0)
    monkeypatch.setattr(claim_planner, "SEARCH_SECONDS", 60)


def a_claimer():
    return LimitClaimer(QueueSelection("default"), 1000)


def run_round(claimer, execute=here):
    """Claim and complete tasks without a scan, as a busy worker does."""
    claims = claimer.claim(execute, TERMS, 250)
    if claims:
        end(claims)
    for claim in claims:
        claimer.free(claim.line)
    return claims


def buffers_per_task(claimer, execute):
    [[before]] = execute(_BUFFERS, {})
    claims = claimer.claim(execute, TERMS, 250)
    [[after]] = execute(_BUFFERS, {})
    end(claims)
    for claim in claims:
        claimer.free(claim.line)
    return (after - before) / len(claims)


@pytest.mark.parametrize(("function", "keys", "per_round"), [(capped, 2, 10), (capped, 10, 50), (ordered, 30, 30)])
def test_the_cost_of_a_claim_does_not_grow_with_the_tasks_that_have_run(function, keys, per_round):
    """The test's own transaction keeps the old rows, as an old snapshot would."""
    here("SET LOCAL enable_seqscan = off", {})  # as in a worker's session
    enqueue_many(function.bind(number % keys, number) for number in range(per_round * 41))
    Task.objects.update(run_at=(long_ago := ago(60)), enqueued_at=long_ago)
    claimer = a_claimer()
    claimer.scan(here)
    costs = [buffers_per_task(claimer, here) for _ in range(40)]
    assert sum(costs[-4:]) < 1.4 * sum(costs[2:6])


def test_a_worker_does_not_try_a_line_that_its_last_claim_has_emptied():
    enqueue_many([capped.bind(key, 0) for key in range(3)] + [ordered.bind(0, 0)])
    claimer = a_claimer()
    claimer.scan(here)
    assert len(run_round(claimer) + run_round(claimer)) == 4
    assert not claimer.has_work_within((), 1)


def test_a_claim_returns_small_payloads_and_leaves_large_ones_to_be_read():
    enqueue_many([capped.bind(0, 0), capped.bind(1, "x" * 100_000)])
    claimer = a_claimer()
    claimer.scan(here)
    assert [claim.payload is None for claim in run_round(claimer)] == [False, True]


# ---------------------------------------------------------------------------------------------------------------- slots


def test_slots_that_another_worker_took_are_counted_without_a_scan():
    one, other = a_claimer(), a_claimer()
    enqueue_many([capped.bind(0, 0)] * 20)
    first = taken(1, taker=one)
    assert [len(taken(2, taker=other)), len(taken(taker=one))] == [2, 2]
    end(first)
    assert [len(taken(taker=other)), len(taken(taker=one))] == [1, 0]


def test_slots_that_the_row_does_not_list_are_counted():
    claimer = a_claimer()
    enqueue_many([render.bind()] * 3)
    end(taken(1, taker=claimer))
    holders_before = LimitKey.objects.get().holders
    assert len(taken(1)) == 1
    LimitKey.objects.update(holders=holders_before, stamp=uuid4())
    render.enqueue()
    assert len(taken(taker=claimer)) == 1


def test_a_run_keeps_its_slot_after_the_row_of_its_key_is_pruned():
    enqueue_many([render.bind()] * 4)
    taken()
    claimer = a_claimer()
    assert taken(taker=claimer) == []
    LimitKey.objects.all().delete()
    assert taken(taker=claimer) == []


def test_an_override_counts_the_tasks_that_started_without_a_number():
    claimer = a_claimer()
    enqueue_many([mail.bind("a@b")] * 5)
    assert len(taken(2, taker=claimer)) == 2
    limits.set(mail.limits[0].name, 3)
    assert len(taken(taker=claimer)) == 1


def test_a_worker_relies_on_a_scan_of_the_running_tasks_only_for_a_while(monkeypatch):
    def must_scan_at(now):
        monkeypatch.setattr(holders, "monotonic", lambda: now)
        return last_scan.parameters([])["must_scan"]

    last_scan = holders.LastScan()
    assert must_scan_at(1000)
    last_scan.record([], started_at=1000)
    assert not must_scan_at(1000 + holders.SCAN_SECONDS - 1)
    assert must_scan_at(1000 + holders.SCAN_SECONDS)


@pytest.mark.parametrize(("number", "is_listed"), [(100, True), (101, False)])
def test_the_row_of_a_key_lists_up_to_100_holders(number, is_listed):
    limits.set("pdf", number)
    enqueue_many([render.bind()] * number)
    claims = taken(number)
    listed = bytes(LimitKey.objects.get().holders or b"")
    assert [claim.id.bytes in listed for claim in claims] == [is_listed] * number


def test_a_limit_with_more_holders_than_a_row_lists_is_exact():
    claimer, number = a_claimer(), holders.MAX_HOLDERS + 5
    limits.set("pdf", number)
    enqueue_many([render.bind()] * (number + 9))
    assert [len(taken(number - 2, taker=claimer)), len(taken(taker=claimer))] == [number - 2, 2]
    assert LimitKey.objects.get().holders is None


def test_a_key_that_changes_during_a_claim_is_not_used(sessions):
    """`Rate.take()` can update a key's row without changing its version. The claim must not skip its own update."""
    worker, other = sessions(2)
    enqueue_many([render.bind()] * 4)
    end(taken())
    claimer, stamp = a_claimer(), LimitKey.objects.get().stamp
    claimer.scan(here)

    def execute(statement, parameters):
        if "dhara:take" not in statement:
            return here(statement, parameters)
        pause = [("\n),\nlocked AS", f" WHERE pg_advisory_xact_lock_shared({GATE}) IS NOT NULL),\nlocked AS")]
        with other.gate():
            answer = worker.start(lambda execute: execute(planted(statement, pause), parameters))
            while not (
                answer.done() or other.execute("SELECT 1 FROM pg_locks WHERE pid = %s AND NOT granted", [worker.pid])
            ):
                pass
            LimitKey.objects.update(counted_at=Now())
        return answer.result()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(claim_planner, "SEARCH_SECONDS", -1)  # one attempt
        assert claimer.claim(execute, TERMS, 9) == []
    assert (LimitKey.objects.get().stamp, len(taken(taker=claimer))) == (stamp, 2)


# ---------------------------------------------------------------------------------------------------------------- order


def numbers_run(claimer, rounds):
    return [number for _ in range(rounds) for _, number in arguments(run_round(claimer))]


@pytest.mark.parametrize("how", ["revive", "retry", "release"])
def test_with_fifo_a_task_that_rejoins_its_line_is_next(how):
    upstream = add.enqueue(1)
    first = (ordered.using(after=upstream) if how == "release" else ordered).enqueue(0, 0)
    enqueue_many(ordered.bind(0, number) for number in range(1, 6))
    if how != "release":
        cancel(first)
    claimer = a_claimer()
    claimer.scan(here)
    assert numbers_run(claimer, 3) == [1, 2, 3]
    if how == "revive":
        revive(first)
    elif how == "retry":  # a requeued task can keep its `run_at`
        Task.objects.filter(id=first.id).update(state="HELD", finished_at=None, cancel_requested_at=None, lease=1)
    else:
        flows.end(flows.claim())
    assert numbers_run(claimer, 3) == [0, 4, 5]


def test_with_fifo_a_task_that_commits_late_is_next(sessions):
    [late] = sessions(1)
    model = ordered.enqueue(0, 0)
    late.begin()
    late.execute(
        """INSERT INTO dhara_task (id, backend, function, queue, payload, state, line)
        SELECT gen_random_uuid(), backend, function, queue, '{"args": [0, "late"], "kwargs": {}}', state, line
        FROM dhara_task WHERE id = %s RETURNING 1""",
        [UUID(model.id)],
    )
    enqueue_many(ordered.bind(0, number) for number in range(1, 6))
    claimer = a_claimer()
    claimer.scan(here)
    assert numbers_run(claimer, 4) == [0, 1, 2, 3]
    late.end()
    assert numbers_run(claimer, 3) == ["late", 4, 5]


def test_with_fifo_a_task_whose_insert_was_stalled_is_next(frozen_clock):
    enqueue_many(ordered.bind(0, number) for number in range(6))
    claimer = a_claimer()
    claimer.scan(here)
    assert numbers_run(claimer, 4) == [0, 1, 2, 3]
    row = build_row(ordered.get_backend(), ordered.bind(0, "stalled"))
    insert(here, "default", None, [new_task(row)], now=timezone.now() - timedelta(seconds=5))
    assert numbers_run(claimer, 3) == ["stalled", 4, 5]


def test_with_fifo_the_end_of_a_run_starts_the_next_task_in_another_line():
    enqueue_many([book.bind("a", 1), refund.bind("a", 2)])
    claimer = a_claimer()
    [claim] = taken(taker=claimer)
    end([claim])
    claimer.free(claim.line)
    assert claimer.has_work_within((), 0)
    assert arguments(taken(taker=claimer)) == [["a", 2]]


def test_a_task_that_is_requeued_before_the_start_of_its_line_is_found_by_the_next_scan():
    enqueue_many(sync.bind("a", number) for number in range(3))
    Task.objects.update(run_at=ago(60))
    claimer = a_claimer()
    end(taken(taker=claimer), "hand back")
    assert arguments(taken(taker=claimer)) == [["a", 0]]


def test_while_scans_are_slow_a_new_task_in_an_emptied_lane_needs_no_scan(monkeypatch):
    monkeypatch.setattr(claim_planner, "SLOW_SECONDS", -1)
    monkeypatch.setattr(claim_planner, "MAX_COST_SECONDS", 1000)
    claimer, statements = a_claimer(), []
    capped.enqueue(0, 0)
    end(taken(taker=claimer))
    claimer.scan(here)
    claimer._scan_seconds = 100.0
    capped.enqueue(0, 1)
    claimer.expect_new_tasks()

    def execute(statement, parameters):
        statements.append(statement)
        return here(statement, parameters)

    assert arguments(taken(taker=claimer, execute=execute)) == [[0, 1]]
    assert not [statement for statement in statements if "dhara:lines" in statement or "held_lanes" in statement]
    assert claimer.has_work_within((), 0)  # a burst worker still scans before it exits
