"""The statement with which an atomic task completes itself."""

from datetime import timedelta
from importlib import import_module
from uuid import uuid4

import pytest
from django.db import connection

from django_dhara import lifecycle
from django_dhara.database import sql
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle import Ending
from django_dhara.models import Task
from django_dhara.states import Completed, State
from tests.support.plans import Plan, fill, run, without_statistics  # noqa: F401
from tests.support.polling import TIMEOUT
from tests.support.rows import OTHER_WORKER, WORKER, a_task, ago
from tests.support.sessions import wait

_COMPLETE_ONE = import_module("django_dhara.lifecycle.settle")._COMPLETE_ONE


def complete(row, execute=None, outcome=Completed('{"a": 1}')):  # noqa: B008 - outcomes are frozen
    return lifecycle.settle_in_transaction(execute or sql.on("default"), WORKER, Ending(row.id, 1, outcome, 2.5))


@pytest.mark.parametrize("is_retry", [False, True])
def test_the_result_and_the_times_are_stored_by_one_statement(db, django_assert_num_queries, is_retry):
    row, other = a_task(State.RUNNING), a_task(State.RUNNING)
    Task.objects.update(started_at=ago(60), attempted_at=ago(30 if is_retry else 60))
    first_start = Task.objects.get(id=row.id).started_at
    with django_assert_num_queries(1):
        assert complete(row) is State.COMPLETED
    row.refresh_from_db()
    assert (row.state, row.result, row.lease_until) == (State.COMPLETED, {"a": 1}, None)
    assert row.finished_at - row.attempted_at == timedelta(seconds=2.5)
    assert row.started_at == (first_start if is_retry else row.attempted_at)
    assert Task.objects.get(id=other.id).state == State.RUNNING


@pytest.mark.parametrize(
    ("state", "columns"),
    [
        (State.RUNNING, {"lease": 2}),
        (State.RUNNING, {"worker_id": OTHER_WORKER}),
        (State.DEAD, {"worker_id": WORKER}),
        (State.COMPLETED, {"worker_id": WORKER}),
    ],
)
def test_a_task_that_the_run_does_not_own_is_left_alone(db, state, columns):
    row = a_task(state, **columns)
    with pytest.raises(LeaseLost):
        complete(row)
    assert Task.objects.values_list("state", "result").get() == (state, None)


def test_the_type_of_a_result_is_stored_too(db):
    complete(a_task(State.RUNNING), outcome=Completed('"1.5"', type_note='"decimal"'))
    assert Task.objects.get().metadata == {"dhara.options": {"result_type": "decimal"}}


@pytest.mark.parametrize("lease", [1, 2])
def test_a_locked_row_is_waited_for_and_checked_again(sessions, lease):
    row = a_task(State.RUNNING)
    ours, theirs, watcher = sessions(3)
    theirs.begin()
    theirs.execute("UPDATE dhara_task SET lease = %(lease)s RETURNING id", {"lease": lease})
    future = ours.start(lambda execute: complete(row, execute))
    assert not wait(future, ours, watcher)
    theirs.end()
    assert isinstance(future.exception(TIMEOUT), LeaseLost) if lease == 2 else future.result(TIMEOUT) is State.COMPLETED


@pytest.mark.thorough
def test_the_task_is_found_by_its_primary_key(without_statistics):
    def indexes():
        parameters = {"id": uuid4(), "lease": 1, "worker": WORKER, "result": "null", "duration": "1 s"}
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {_COMPLETE_ONE}", parameters)
            plan = Plan(cursor.fetchone()[0][0]["Plan"])
        return [node["Index Name"] for node in plan.nodes if "Index Name" in node]

    assert indexes() == ["dhara_task_pkey"]
    fill(5000)
    run("ANALYZE dhara_task")  # the planner now expects no running tasks
    fill(200, State.RUNNING)
    assert indexes() == ["dhara_task_pkey"]
