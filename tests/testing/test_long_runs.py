"""A long `run_all()` prepares its statements, and leaves the test's session as it was."""

import re

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import enqueue_many, task
from django_dhara.database.ownership import Ownership
from django_dhara.testing import run_all, statements

pytestmark = pytest.mark.oldest

#: Enough tasks for the statements to be prepared.
MANY = 20
_PREPARED = "SELECT coalesce(sum(generic_plans), 0), coalesce(sum(custom_plans), 0) FROM pg_prepared_statements"
_SESSION = "SELECT current_setting('plan_cache_mode'), current_setting('jit'), count(*) FROM pg_prepared_statements"


@task
def execute(statement="SELECT 1"):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [str(value) for value in cursor.fetchone()] if cursor.description else None


@task
def add_urgent_task():
    return execute.using(priority=1).enqueue().id


def enqueue(count=MANY):
    return enqueue_many(execute.bind() for _ in range(count))


@pytest.mark.usefixtures("db")
def test_each_task_takes_six_statements_besides_savepoints_and_settings():
    def count_statements(tasks):
        enqueue(tasks)
        with CaptureQueriesContext(connection) as queries:
            assert len(run_all()) == tasks
        texts = [query["sql"] or "" for query in queries]  # Django 5.2 logs some statements without their text
        return sum(not re.search("^SELECT 1$|SAVEPOINT|'jit'", text) for text in texts)

    assert count_statements(MANY + 2) - count_statements(2) == 6 * MANY


@pytest.mark.usefixtures("db")
def test_plans_are_reused_and_the_session_is_restored():
    before = execute.call(_SESSION)
    for _ in range(2):
        enqueue()
        execute.enqueue(_PREPARED)
        generic, custom = map(int, run_all()[-1].return_value)
        assert (generic > MANY, custom) == (True, 0)
        assert execute.call(_SESSION) == before


@pytest.mark.usefixtures("db")
def test_a_new_urgent_task_still_runs_next():
    first, adding, last = enqueue(), add_urgent_task.enqueue(), enqueue(2)
    results = run_all()
    expected = [*(each.id for each in first), adding.id, results[MANY].return_value, *(each.id for each in last)]
    assert [each.id for each in results] == expected


@pytest.mark.usefixtures("db")
def test_a_statement_that_the_test_has_prepared_is_kept():
    execute.call("PREPARE mine AS SELECT 7")
    enqueue()
    run_all()
    assert execute.call("EXECUTE mine") == ["7"]
    execute.call("DEALLOCATE mine")


@pytest.mark.usefixtures("db")
def test_nothing_is_prepared_behind_a_pooler(monkeypatch):
    monkeypatch.setattr(statements, "find_ownership", lambda *_: Ownership.UNKNOWN)
    before = execute.call(_SESSION)
    enqueue()
    execute.enqueue(_SESSION)
    assert run_all()[-1].return_value == before


@task
def close_connection():
    connection.close()


@pytest.mark.usefixtures("transactional_db")
@pytest.mark.parametrize(
    "call",
    [execute.bind("DISCARD ALL"), execute.bind("DO 'BEGIN DEALLOCATE ALL; END'"), close_connection.bind()],
    ids=["discarded", "unnoticed", "closed"],
)
def test_a_function_may_end_the_session(call):
    enqueue()
    enqueue_many([call])
    enqueue(3)
    assert [result.state for result in run_all()] == ["COMPLETED"] * (MANY + 4)
    assert execute.call(_SESSION)[::2] == ["auto", "0"]
