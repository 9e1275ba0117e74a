"""`wait()` on a task that has already ended."""

from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.db.models.sql.compiler import SQLCompiler

from django_dhara.database import direct
from django_dhara.database.session import Session
from django_dhara.errors import WaitTimeout
from django_dhara.models import Link, Task
from django_dhara.testing import run_all
from tests.app.tasks import add
from tests.support.polling import TIMEOUT


@pytest.mark.parametrize(
    "wait", [lambda result: result.wait(TIMEOUT), lambda result: async_to_sync(result.await_result)()]
)
def test_it_needs_no_other_connection_and_no_queryset(commits, django_assert_num_queries, wait):
    result = add.enqueue(1, 2)
    run_all()
    with (
        mock.patch.object(Session, "open", side_effect=AssertionError),
        mock.patch.object(SQLCompiler, "as_sql", side_effect=AssertionError),
        django_assert_num_queries(1),
    ):
        assert wait(result) == 3


def test_it_still_waits_for_subtasks(commits):
    result = add.enqueue(1, 2)
    run_all()
    Link.objects.create(owner_id=result.id, upstream_id=add.enqueue(1, 2).id, kind="PART")
    with pytest.raises(WaitTimeout, match="its subtask"):
        result.wait(0)


@pytest.mark.thorough
def test_a_locked_table_does_not_cost_django_its_connection(sessions):
    [other], result = sessions(1), add.enqueue(1, 2)
    raw = connection.connection
    other.begin()
    other.connection.execute("LOCK dhara_task")
    with pytest.raises(WaitTimeout):
        result.wait(0)
    other.end()
    assert (Task.objects.count(), connection.connection) == (1, raw)


def test_a_silent_server_does_not_hold_up_the_timeout(commits):
    result = add.enqueue(1, 2)
    peek = direct.peek
    with (
        mock.patch.object(direct, "peek", lambda connection, *_: peek(connection, "SELECT pg_sleep(1)", 0.01)),
        pytest.raises(WaitTimeout, match="no response"),
    ):
        result.wait(0)
    assert Task.objects.count() == 1


def test_a_lost_connection_is_replaced(sessions):
    result = add.enqueue(1, 2)
    run_all()
    sessions(1)[0].connection.execute("SELECT pg_terminate_backend(%s, 5000)", [connection.connection.info.backend_pid])
    assert result.wait(TIMEOUT) == 3
