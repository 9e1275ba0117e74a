"""`revive()` with a list of tasks."""

from uuid import uuid4

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_dhara import cancel, chain, enqueue_many, revive
from django_dhara.states import State
from tests.app.tasks import add
from tests.support.rows import a_task, fresh
from tests.support.sessions import wait

_LOCK = "SELECT true FROM dhara_task WHERE id = %(id)s FOR NO KEY UPDATE"


def test_each_task_gets_an_answer(db):
    dead, waiting = a_task(State.DEAD), a_task()
    assert revive([dead, waiting.id, uuid4(), str(dead.id)]) == [True, False, False, True]
    assert (fresh(dead).state, revive([])) == (State.PENDING, [])


@pytest.mark.parametrize("option", [{"from_step": "pay"}, {"arguments": {}}])
def test_a_list_takes_no_options_for_single_tasks(option):
    with pytest.raises(TypeError, match="A list of tasks cannot be combined"):
        revive([uuid4()], **option)


@pytest.mark.parametrize("as_job", [False, True])
def test_the_statements_do_not_grow_with_the_tasks(commits, as_job):
    counts = []
    for size in 11, 22:
        calls = [add.bind(1)] * size
        results = [chain(call, call) for call in calls] if as_job else enqueue_many(calls)
        cancel(results, subtasks=as_job)
        with CaptureQueriesContext(connection) as queries:
            assert revive(results) == [True] * size
        counts.append(sum("pg_notify" not in query["sql"] for query in queries))
        assert sum("set_config('jit'" in query["sql"] for query in queries) == 2
    assert counts[0] == counts[1]


def test_the_callers_transaction_keeps_its_jit_setting(db):
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL jit = on")
        revive([uuid4() for _ in range(12)])
        cursor.execute("SHOW jit")
        assert cursor.fetchone() == ("on",)


@pytest.mark.parametrize("first", [0, 1])
def test_no_row_lock_is_held_while_waiting_for_another(sessions, callers, first):
    (other, watcher), [operator] = sessions(2), callers(1)
    tasks = [a_task(State.DEAD), a_task(State.DEAD)]
    other.begin()
    other.execute(_LOCK, {"id": tasks[first].id})
    revived = operator.start(transaction.atomic(revive), tasks)
    assert not wait(revived, operator, watcher)
    assert other.execute(f"{_LOCK} NOWAIT", {"id": tasks[1 - first].id})
    other.end()
    assert revived.result() == [True, True]
