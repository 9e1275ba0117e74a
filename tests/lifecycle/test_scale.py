"""The cost of claiming, pruning and idle workers when the table is large. test_plans.py tries a million rows."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from threading import Event
from time import monotonic
from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client

from django_dhara import lifecycle
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.encoding.ids import new_worker_id
from django_dhara.lifecycle import QueueSelection
from django_dhara.maintenance.pruner import Pruner, get_retention_periods
from django_dhara.models import Attempt, Command, Minute, Task
from django_dhara.states import State
from django_dhara.stats import current, record
from django_dhara.stats.current import COUNT_LIMIT
from django_dhara.stats.record import Recorder
from django_dhara.worker import Worker
from django_dhara.worker.claims import ClaimCoordinator
from tests.support.polling import TIMEOUT, until
from tests.support.pruning import prune_old
from tests.support.rows import a_task, an_attempt
from tests.support.verbs import cancel_task, claim

pytestmark = pytest.mark.slow

BACKLOG, HISTORY = 100_000, 50_000

_MANY = """
INSERT INTO dhara_task (id, backend, function, queue, priority, payload, state, lease, run_at, enqueued_at, finished_at)
SELECT gen_random_uuid(), 'default', 'tests.app.tasks.add', 'queue ' || n %% 5, n %% 3,
       '{"args": [1], "kwargs": {}}', %(state)s, 1, now() - make_interval(secs => n * 0.01),
       now() - make_interval(secs => n * 0.01),
       CASE WHEN %(final)s THEN now() - interval '1 hour' - make_interval(secs => n * 0.01) END
FROM generate_series(1, %(number)s) AS n
"""


def many(number, state=State.PENDING):
    """Insert `number` tasks across five queues and three priorities, 10 ms apart."""
    final = state not in (State.PENDING, State.RUNNING)
    with connection.cursor() as cursor:
        cursor.execute(_MANY, {"number": number, "state": state, "final": final})
        cursor.execute("VACUUM ANALYZE dhara_task, dhara_link")  # an earlier test may have rolled back many links


@contextmanager
def explained():
    """Yield a function that runs a lifecycle function under EXPLAIN ANALYZE and returns its `Plan`."""
    plans = []

    def execute(statement, parameters):
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", parameters)
            [[plan]] = cursor.fetchall()
            plans.append(plan if isinstance(plan, list) else json.loads(plan))
        raise Explained

    class Explained(Exception):
        pass

    def explain(function, *arguments, **named):
        with pytest.raises(Explained):
            function(execute, *arguments, **named)
        return Plan(plans[-1][0]["Plan"])

    yield explain


class Plan:
    """The executed plan of a statement: its nodes, and the number of pages that it touched."""

    def __init__(self, plan):
        self._plan = plan
        self.pages = plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]

    def scans_whole(self, table):
        return any(n["Node Type"] == "Seq Scan" and n["Relation Name"] == table for n in self._nodes(self._plan))

    def _nodes(self, node):
        yield node
        for inner in node.get("Plans", ()):
            yield from self._nodes(inner)


def claim_ten(explain):
    return explain(
        lifecycle.claim, "default", QueueSelection("default"), lifecycle.ClaimSettings(new_worker_id(), 60.0), limit=10
    )


@contextmanager
def a_client():
    client = Client()
    client.force_login(User.objects.create_superuser("operator"))
    yield client


# ------------------------------------------------------------------------------------------------------- claims


def test_finished_rows_do_not_slow_down_a_claim(commits):  # K04
    many(HISTORY, State.COMPLETED)
    for _ in range(100):
        a_task()
    with explained() as explain:
        plan = claim_ten(explain)
        assert not plan.scans_whole("dhara_task")
        assert plan.pages < 1000, plan.pages
    assert Task.objects.running().count() == 10  # EXPLAIN ANALYZE really claims


def test_backlog_does_not_slow_down_a_claim(commits):  # K06
    many(BACKLOG)
    with explained() as explain:
        plan = claim_ten(explain)
        assert not plan.scans_whole("dhara_task")
        assert plan.pages < 1000, plan.pages
    assert Task.objects.running().count() == 10


def test_counts_are_capped_and_the_admin_lists_a_large_table(commits):  # K01, K05
    many(HISTORY, State.DEAD)
    many(20_000)
    assert current.count_by_status("default", "default").ready == COUNT_LIMIT
    with a_client() as client:
        for query in ("", "?state=DEAD", "?queue=queue+1", "?q=tests.app.tasks.add", "?p=2"):
            assert client.get(f"/admin/dhara/task/{query}", follow=True).status_code == 200


# ------------------------------------------------------------------------------------------------------- pruning


def test_pruning_uses_short_statements_and_does_not_block_claims(commits, sessions):  # K03
    many(HISTORY, State.COMPLETED)
    with connection.cursor() as cursor:
        cursor.execute(_MANY, {"number": HISTORY // 10, "state": State.PENDING, "final": False})
    [pruning, claiming] = sessions(2)
    for session in (pruning, claiming):
        session.connection.execute("SET lock_timeout = '200ms'")
    options = task_backends["default"].settings
    task, claimed, ended = Task.objects.pending().first(), [], Event()

    def claim_on():
        while not ended.is_set():
            claimed.extend(claim(claiming.execute, task))

    claims = ThreadPoolExecutor(1).submit(claim_on)
    batches = []
    what = {"older_than": 0.0, "keyed_older_than": 0.0, "limit": Pruner.BATCH}
    while count := prune_old(pruning.execute, "default", "default", State.COMPLETED, **what):
        batches.append(count)
    ended.set()
    claims.result(TIMEOUT)
    assert (sum(batches), len(batches)) == (HISTORY, HISTORY // Pruner.BATCH)
    assert not Task.objects.exclude(finished_at=None).exists()
    assert len(claimed) > 20, "no claims went on meanwhile"
    assert all(seconds > 0 for _, seconds in get_retention_periods(options)), "by default something is kept for ever"


# ------------------------------------------------------------------------------------------------------- idle workers


def test_the_pauses_between_polls_vary(commits, monkeypatch):  # K08
    """Otherwise, workers that start together would go on polling together."""
    backend, poll, pauses = task_backends["default"], 0.05, []
    plan = ClaimCoordinator._next_poll_at

    def plan_and_record(self, due_in):
        pauses.append((at := plan(self, due_in)) - monotonic())  # a busy machine can only make this smaller
        return at

    monkeypatch.setattr(ClaimCoordinator, "_next_poll_at", plan_and_record)
    options = replace(backend.settings, concurrency=1, poll_seconds=poll, notify=False)
    worker = Worker(backend, options, QueueSelection("default"))
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            until(lambda: len(pauses) >= 50 or running.done())
        finally:
            worker.stop()
        running.result()
    assert min(pauses) < 0.97 * poll < 1.03 * poll < max(pauses) <= 1.1 * poll


# ------------------------------------------------------------------------------------------------------- numbers


def test_ids_and_lease_numbers_can_exceed_31_bits(commits):  # F13
    beyond = 2**31
    for table in ("dhara_attempt", "dhara_command", "dhara_minute"):
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER SEQUENCE {table}_id_seq RESTART WITH {beyond}")
    task = a_task(State.RUNNING, lease=beyond)
    assert an_attempt(task).id == beyond
    assert cancel_task(sql.on("default"), task.id) == "requested"
    assert Command.objects.get().id == beyond
    recorder = Recorder(uuid4())
    recorder.add(record.Event("default", "default", "tests.app.tasks.add", "completed", 1.0, 1.0))
    recorder.flush(execute_without_rows)
    assert Minute.objects.get().id == beyond
    assert Attempt.objects.get().id == beyond


def execute_without_rows(statement, parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
    return []
