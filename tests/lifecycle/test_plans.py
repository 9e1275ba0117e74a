"""Checks with EXPLAIN ANALYZE how much each statement reads from a large table, whatever the planner's statistics.

A statement may read some pages and rows for each task that it handles and for each lane, but none for other tasks. Each
is checked with a custom plan and a generic plan (which workers use), both before ANALYZE and after an ANALYZE that saw
no running tasks.
"""

import json
import re
from functools import partial
from unittest import mock
from uuid import uuid4

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from psycopg import sql

from django_dhara import lifecycle
from django_dhara.database.sql import on
from django_dhara.flows import copies, links
from django_dhara.lifecycle import ClaimSettings, Ending, QueueSelection
from django_dhara.lifecycle.claim import FULL_SCAN
from django_dhara.lifecycle.claim_one import claim_one
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.lifecycle.reclaim import reclaim
from django_dhara.lifecycle.rescue import check_in_reaper
from django_dhara.models import Queue, Task
from django_dhara.operate import fleet, transitions
from django_dhara.states import Completed, HandedBack, State
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.tasks import registry
from tests.app.tasks import add
from tests.support.plans import (
    RUNNING,
    Plan,
    _nodes,
    fill,
    run,
    without_statistics,  # noqa: F401
)
from tests.support.pruning import prune_old
from tests.support.rows import MAX_INTERRUPTED, MAX_LOST, WORKER
from tests.support.verbs import record_starts

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

SIZES = [pytest.param(100_000, id="100k"), pytest.param(1_000_000, id="1M", marks=pytest.mark.slow)]
FIFTY = tuple(f"queue {n}" for n in range(50))


#: A statement's budget: an amount per task that it changes or requests, plus a fixed amount. The fixed amount covers
#: fifty lanes, each found twice in a four-level index, or all running tasks for the reaper.
PAGES_PER_TASK, PAGES = 25, 1500
ROWS_PER_TASK, ROWS = 8, 1500


# --------------------------------------------------------------------------------------- the shapes of the table


def finished_rows(size):
    fill(size, State.COMPLETED, parent=f"'{uuid4()}'")
    fill(1000, State.DEAD)
    fill(size // 5)


def a_backlog(size):
    fill(size)


def scheduled_in_front(size):
    fill(size, priority="50", run_at="now() + interval '1 day' + make_interval(secs => n)")
    fill(size // 5)


def fifty_queues(size):
    fill(size, queue="'queue ' || n % 50")
    for n in range(10, 15):
        Queue.objects.create(backend="default", name=f"queue {n}", paused_at="2026-01-01T00:00Z")


def grown_since_it_was_analyzed(size):
    fill(100, queue="'queue ' || n")
    run("ANALYZE dhara_task")
    fill(size)


SHAPES = [finished_rows, a_backlog, scheduled_in_front, fifty_queues, grown_since_it_was_analyzed]


# ----------------------------------------------------------------------------------------------- the statements


def claim(execute, limit, wanted, view=FULL_SCAN):
    lifecycle.claim(
        execute,
        "default",
        wanted,
        ClaimSettings(WORKER, 60.0),
        limit=limit,
        unknown=["a.b", "a.c"],
        view=view,
        notes=ClaimNotes(),
    )


def settle(outcome, execute):
    endings = [Ending(id_, 1, outcome, 0.1) for id_ in ids(State.RUNNING, 500)]
    lifecycle.settle(execute, WORKER, endings, max_interrupted=MAX_INTERRUPTED)


def settle_with_followers(execute):
    with mock.patch.object(registry, "followers", {(add.module_path, State.COMPLETED): {"follower": add}}):
        settle(Completed("null"), execute)


def read_back(execute):
    settle(Completed("null"), lambda text, parameters: [] if "dhara:settle" in text else execute(text, parameters))


def start(execute):
    record_starts(execute, [(id_, 1) for id_ in ids(State.RUNNING, 500)])


def restore_claims(execute):
    reclaim(execute, WORKER, [(id_, 2) for id_ in ids(State.PENDING, 500)], lease_seconds=60.0, max_lost=MAX_LOST)


def renew(execute):
    leases = [(id_, 1) for id_ in ids(State.RUNNING, 500)]
    lifecycle.renew(execute, WORKER, leases, lease_seconds=60.0)


def report(execute):
    reports = [lifecycle.Report(id_, 1, '{"done": 1}', None) for id_ in ids(State.RUNNING, 500)]
    lifecycle.store_reports(execute, reports)


def sweep(execute):
    lifecycle.rescue(execute, "default", "default", max_lost=MAX_LOST, grace_seconds=0.0)


def meet(execute):
    check_in_reaper(execute, "default", "default", lease_seconds=30.0, longest_gap=10.0)


def prune(execute):
    prune_old(execute, "default", "default", State.COMPLETED, older_than=60.0, keyed_older_than=60.0, limit=500)


def in_bulk(verb, state, execute):
    verb(execute, ids(state, 500))


to_another_queue = partial(transitions.change_queue_all, queue="mail", without=["x"])


def copy(execute):
    transitions.copy_all(execute, {id_: uuid4() for id_ in ids(State.DEAD, 500)})


def ids(state, number):
    return list(Task.objects.filter(state=state).values_list("id", flat=True)[:number])


def know(execute):
    fleet.is_in_tables(execute, "default", "nobody's")


#: Each statement, with the number of tasks that it handles.
STATEMENTS = {
    "claim 10 of one queue": (10, partial(claim, limit=10, wanted=QueueSelection("default", ("default",)))),
    "claim 500 of one queue": (500, partial(claim, limit=500, wanted=QueueSelection("default", ("default",)))),
    "claim 500 of fifty queues": (
        500,
        partial(claim, limit=500, wanted=QueueSelection("default", FIFTY, ("queue 3",))),
    ),
    "claim 10 of all queues": (10, partial(claim, limit=10, wanted=QueueSelection("default"))),
    "claim 500 of all queues but two": (
        500,
        partial(claim, limit=500, wanted=QueueSelection("default", (), ("queue 3", "queue 4"))),
    ),
    "claim by id": (
        1,
        partial(claim_one, task=uuid4(), wanted=QueueSelection("default"), terms=ClaimSettings(WORKER, 60.0, 0, 5)),
    ),
    "restore claims": (1000, restore_claims),  # which it locks twice
    "start": (500, start),
    "settle": (500, partial(settle, Completed("null"))),
    "hand back": (500, partial(settle, HandedBack())),
    "settle with followers": (1000, settle_with_followers),
    "read back": (500, read_back),
    "renew": (500, renew),
    "report": (500, report),
    "meet": (RUNNING, meet),
    "sweep": (RUNNING, sweep),
    "prune": (500, prune),
    "cancel pending": (500, partial(in_bulk, transitions.cancel_all, State.PENDING)),
    "cancel running": (500, partial(in_bulk, transitions.cancel_all, State.RUNNING)),
    "revive": (500, partial(in_bulk, transitions.revive_all, State.DEAD)),
    "run now": (500, partial(in_bulk, transitions.run_now_all, State.PENDING)),
    "copy": (500, copy),
    "find relatives": (500, partial(in_bulk, copies.find_repeats, State.PENDING)),
    "change queue": (500, partial(in_bulk, to_another_queue, State.PENDING)),
    "put off": (500, partial(in_bulk, partial(transitions.snooze_all, seconds=9.0), State.PENDING)),
    "delete": (500, partial(in_bulk, transitions.delete_all, State.DEAD)),
    "know a queue": (RUNNING, know),
}


# ------------------------------------------------------------------------------------------------------ explaining


class Explained(Exception):
    """Raised in place of returning the statement's rows, once its plan is recorded."""


def explain(call, mode, may_scan="on"):
    """The plan of the statement that `call` sends; what it changes is rolled back."""
    plans = []

    def execute(statement, parameters):
        if "dhara:find_resolved" in statement:  # it comes before the statement of interest
            return []
        names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", statement)))
        for number, name in enumerate(names, start=1):
            statement = statement.replace(f"%({name})s", f"${number}")
        values = ", ".join(sql.Literal(parameters[name]).as_string(None) for name in names)
        run(f"SET plan_cache_mode = force_{mode}_plan; SET jit = off")
        run(f"PREPARE explained AS {statement.replace('%%', '%')}")
        run(f"BEGIN; SET LOCAL enable_seqscan = {may_scan}")
        try:
            [[plan]] = run(f"EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) EXECUTE explained ({values})")
        finally:
            run("ROLLBACK; DEALLOCATE explained; RESET plan_cache_mode; RESET jit")
        plans.append(plan if isinstance(plan, list) else json.loads(plan))
        raise Explained

    with pytest.raises(Explained):
        call(execute)
    return Plan(plans[0][0]["Plan"])


def complaints(when):
    for mode in ("custom", "generic"):
        for name, (tasks, call) in STATEMENTS.items():
            plan = explain(call, mode)
            told = f"{name}, {mode} plan, {when}: {plan.pages} pages, {plan.rows:.0f} rows"
            if plan.scans_whole:
                yield f"{told}, a sequential scan"
            elif (
                plan.spilled or plan.pages > PAGES_PER_TASK * tasks + PAGES or plan.rows > ROWS_PER_TASK * tasks + ROWS
            ):
                yield told


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.__name__)
def test_no_statement_costs_more_because_the_table_is_large(without_statistics, shape, size):
    shape(size)
    fill(RUNNING, State.RUNNING)
    found = list(complaints("before ANALYZE"))
    Task.objects.running().delete()
    run("VACUUM ANALYZE dhara_task, dhara_link")  # knowing that there are no links makes some bad plans look cheap
    fill(RUNNING, State.RUNNING)
    found += complaints("after ANALYZE")
    assert not found, "\n".join(["", *found])


@pytest.mark.timeout(600)
def test_overview_does_no_sequential_scan_of_tasks(without_statistics):
    fill(150_000, State.COMPLETED)
    fill(3000, State.DEAD)
    fill(20_000, queue="'queue ' || n % 50", priority="n % 3")
    fill(300, State.RUNNING)
    for when in ("before ANALYZE", "after ANALYZE"):
        with CaptureQueriesContext(connection) as sent:
            found = overview_data.overview("default", None, RANGES["24h"])
        assert (found.slow, len(found.waiting)) == ([], 50)
        statements = [each["sql"] for each in sent if "dhara_task" in each["sql"]]
        assert len(statements) >= 8
        for statement in statements:
            [[plan]] = run(f"EXPLAIN (FORMAT JSON) {statement}")
            [top] = plan if isinstance(plan, list) else json.loads(plan)
            scanned = [n for n in _nodes(top["Plan"]) if n["Node Type"] == "Seq Scan"]
            assert all(n["Relation Name"] != "dhara_task" for n in scanned), f"{when}: {statement}"
        run("VACUUM ANALYZE dhara_task")


def test_partial_scan_skips_dead_index_entries_while_an_old_snapshot_is_held(without_statistics, other_session):
    wanted = QueueSelection("default", ("default",))
    fill(40_000)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT count(*) FROM dhara_task")
    claimed = "SET state = 'COMPLETED', finished_at = now()"
    for left in (1000, 0):
        run(f"UPDATE dhara_task {claimed} WHERE state = 'PENDING' AND run_at < now() - make_interval(secs => {left})")
        haul = lifecycle.claim(on("default"), "default", wanted, ClaimSettings(WORKER, 60.0), limit=1)
        assert len(haul.claims) == bool(left)
        for mode in ("custom", "generic"):
            whole = explain(partial(claim, limit=10, wanted=wanted), mode)
            again = explain(partial(claim, limit=10, wanted=wanted, view=haul.view), mode)
            unknown = explain(partial(claim, limit=10, wanted=wanted, view=haul.view._replace(places="[]")), mode)
            assert whole.pages > 1500, whole.pages
            assert again.pages < whole.pages / 2, again.pages
            assert unknown.pages < 1200 or left, unknown.pages
    with other_session.cursor() as cursor:
        cursor.execute("ROLLBACK")


def test_cost_of_ending_a_member_does_not_grow_with_its_set(transactional_db):
    fill(20_000)
    run(f"INSERT INTO dhara_link (owner_id, upstream_id, kind) SELECT '{WORKER}', id, 'PART' FROM dhara_task")
    run("ANALYZE dhara_link, dhara_task")
    assert explain(lambda execute: links.mark(execute, ids(State.PENDING, 100)), "generic").pages < 100 * 40


@pytest.mark.parametrize("rows_left", [0, 5])
def test_no_statement_compares_every_task_with_every_row_after_an_emptied_table_was_analyzed(
    without_statistics, rows_left
):
    """The planner has seen pages without rows, so it expects hardly any rows however many pages are added."""
    fill(5000)
    run("DELETE FROM dhara_task")
    fill(rows_left)
    run("ANALYZE dhara_task")
    fill(10_000)
    fill(1000, State.DEAD)
    fill(RUNNING, State.RUNNING)
    found = []
    for mode, may_scan in ("generic", "off"), ("custom", "on"):  # a worker's own session, and any other
        for name, (tasks, call) in STATEMENTS.items():
            rows = explain(call, mode, may_scan).rows
            # Statements that search for tasks may still pass over the table; see Limitations in docs/guarantees.md.
            passes = 2 if name.startswith(("claim", "sweep")) else may_scan == "on"
            if rows > ROWS_PER_TASK * tasks + ROWS + passes * 12_000:
                found.append(f"{name}, {mode} plan: {rows:.0f} rows")
    assert not found, "\n".join(["", *found])
