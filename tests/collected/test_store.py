"""Callers and workers do not wait for each other, and each value reaches exactly one task."""

from datetime import timedelta
from itertools import chain

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now

from django_dhara.collected import store
from django_dhara.conf import Options
from django_dhara.database import sql
from django_dhara.database.prepared import PREPARE_AFTER_STATEMENTS
from django_dhara.models import CollectedCall, Task
from tests.app.collecting import reindex
from tests.support.plans import Plan, run

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

DAY = timedelta(days=1)


def start(execute=None, ahead=timedelta(0), **options):
    if ahead:
        CollectedCall.objects.filter(due_at__gt=Now(), due_at__lt=Now() + ahead).update(due_at=F("due_at") - ahead)
    return store.start_batches(execute or sql.on("default"), "default", Options(**options))


def start_all(ahead=timedelta(0), **options):
    while start(ahead=ahead, **options).has_more:
        pass


def lists():
    return [payload["kwargs"]["ids"] for payload in Task.objects.order_by("id").values_list("payload", flat=True)]


def before_exchange(action):
    """Return an `execute` that calls `action` after a worker has read its calls, and before it takes them."""

    def execute(statement, parameters):
        if "dhara:collected_exchange" in statement:
            action()
        return sql.on("default")(statement, parameters)

    return execute


@pytest.mark.quick
def test_values_that_two_workers_have_read_are_in_one_task(db):
    reindex.collect(1, [0, 1, 2])
    reindex.collect(1, [3, 4, 5])
    assert start(before_exchange(start)).tasks == []
    start_all(DAY)
    assert lists() == [[0, 1, 2, 3, 4], [5]]


def test_a_call_that_another_worker_has_shortened_is_not_taken_again(db):
    reindex.collect(1, [0, 1, 2, 3])
    assert start(before_exchange(lambda: CollectedCall.objects.update(number=1)), DAY).tasks == []
    start_all(DAY)
    assert lists() == [[3]]


def test_a_locked_call_holds_back_only_its_own_group(sessions):
    [other] = sessions(1)
    for tenant, ids in (1, [0]), (1, [1]), (2, [2]):
        reindex.collect(tenant, ids)
    other.begin()
    other.execute(lock := "SELECT FROM dhara_collected WHERE payload -> 'kwargs' -> 'ids' = '[1]' FOR UPDATE", {})
    start_all()
    other.end(), CollectedCall.objects.update(due_at=Now()), other.begin(), other.execute(lock, {})
    start_all()
    assert lists() == [[2]]
    other.end()
    start_all(DAY)
    assert lists() == [[2], [0, 1]]


def test_an_open_transaction_delays_nobody_and_its_values_fill_a_group_later(sessions):
    [worker] = sessions(1)
    reindex.collect(1, [0, 1, 2])
    with transaction.atomic():
        reindex.collect(1, [3, 4])
        assert start(worker.execute).tasks == []
        worker.execute("INSERT INTO dhara_collected SELECT -id, backend, group_key, 1, length, due_at, true, size, "
                       "is_distinct, function, queue, priority, payload, max_attempts, timeout, metadata, line "
                       "FROM dhara_collected RETURNING 1", {})  # fmt: skip
        assert start(worker.execute).tasks == []
    start(worker.execute)
    assert lists() == [[2, 0, 1, 2, 3]]


def test_a_group_is_not_divided_where_a_worker_stops_reading(db):
    for tenant in range(3):
        reindex.collect(tenant, [tenant])
    run("""INSERT INTO dhara_collected (backend, group_key, number, length, due_at, size, is_distinct, function, queue,
                                         priority, payload, max_attempts, metadata)
            SELECT backend, group_key, 1, length, due_at, 1000, false, function, queue, 0, payload, 1, metadata
            FROM dhara_collected, generate_series(1, 899); UPDATE dhara_collected SET size = 1000""")
    start_all(DAY)
    assert [*map(len, lists())] == [900] * 3


def test_calls_with_long_arguments_are_read_in_portions_and_all_reach_a_task(db, monkeypatch):
    monkeypatch.setattr(store, "MAX_LENGTH", 0)
    for value in range(5):
        reindex.collect("x" * 700, [value])
    assert len(start(max_payload_bytes=1000).tasks) == 1
    start_all(DAY, max_payload_bytes=1000)
    assert lists() == [[0, 1, 2], [3, 4]]


def test_short_and_long_calls_can_be_prepared(commits, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"PREPARED_ENQUEUES": True}}}
    calls = [[0], [*range(9)]] * PREPARE_AFTER_STATEMENTS
    connection.close()
    try:
        for ids in calls:
            reindex.collect(1, ids)
        assert len(sql.on("default")("SELECT 1 FROM pg_prepared_statements WHERE statement ~ 'dhara:collect'", {})) == 2
    finally:
        connection.close()
    start_all()
    assert [*chain(*lists())] == [*chain(*calls)]


def test_other_backends_keep_their_calls(db):
    reindex.collect(1, [1])
    CollectedCall.objects.update(backend="other")
    start_all(DAY)
    assert (lists(), CollectedCall.objects.count()) == ([], 1)


@pytest.mark.parametrize("statistics", ["none", "of the full table"])
def test_waiting_groups_are_not_read_to_start_the_one_that_is_due(db, statistics):
    reindex.collect(1, [1])
    run("""INSERT INTO dhara_collected (backend, group_key, number, length, due_at, size, is_distinct, function, queue,
                                        priority, payload, max_attempts, metadata)
           SELECT backend, gen_random_uuid(), 1, length, due_at + interval '9 days', size, false, function, queue, 0,
                  payload, 1, metadata
           FROM dhara_collected, generate_series(1, 20000)""")
    if statistics != "none":
        run("ANALYZE dhara_collected")
    run("SET LOCAL enable_seqscan = off")  # as on a worker's session
    start_all()
    assert not CollectedCall.objects.filter(is_new=True).exists()
    rows = []

    def explain(statement, parameters):
        with transaction.atomic():
            [[[plan]]] = sql.on("default")(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", parameters)
            transaction.set_rollback(True)
        rows.append(Plan(plan["Plan"]).rows)
        return sql.on("default")(statement, parameters)

    assert len(start(explain, DAY).tasks) == 1
    assert (len(rows), max(rows) < 10) == (3, True), rows


def test_a_round_reads_only_the_head_of_a_backlog_that_the_planner_does_not_expect(db):
    run("ANALYZE dhara_collected")
    reindex.collect(1, [1])
    run("""INSERT INTO dhara_collected (backend, group_key, number, length, due_at, size, is_distinct, function, queue,
                                        priority, payload, max_attempts, metadata)
           SELECT backend, group_key, 1, length, due_at, size, false, function, queue, 0, payload, 1, metadata
           FROM dhara_collected, generate_series(1, 20000)""")
    run("SET LOCAL enable_seqscan = off")
    rows = []

    def explain(statement, parameters):
        if "dhara:collected_exchange" not in statement:
            [[[plan]]] = sql.on("default")(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", parameters)
            rows.append(max(node["Actual Rows"] for node in Plan(plan["Plan"]).nodes))
        return sql.on("default")(statement, parameters)

    assert start(explain).has_more
    assert (len(rows), max(rows) < 2 * store.MAX_CALLS) == (2, True), rows


def test_only_the_primary_key_can_find_an_id(db):
    """If the table had only dead rows when it was analyzed, the planner finds a scan of any whole index as cheap."""
    run("ALTER TABLE dhara_collected DROP CONSTRAINT dhara_collected_pkey; SET LOCAL enable_seqscan = off")
    plan = sql.on("default")("EXPLAIN SELECT FROM dhara_collected WHERE id = 1", {})
    assert "dhara_collected_group" not in str(plan)
