"""Warnings and open transactions in real workers."""

import pytest

from tests.app import warned
from tests.defaults.rows.open_transactions import aleave_open, leave_open

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "children"])
def test_a_worker_stores_warnings_before_it_exits(crew, database, commits, new_defaults, flags):
    expected = [
        (warned.commit_early.enqueue(), "COMPLETED", ["transaction_ended"]),
        (warned.give.enqueue("object"), "COMPLETED", ["result_lost"]),
        (warned.fan_out.enqueue(), "COMPLETED", ["subtasks_repeated"]),
        (leave_open.enqueue(True), "DEAD", []),
        (aleave_open.enqueue(True), "DEAD", []),
        (leave_open.enqueue(False), "COMPLETED", []),
        (warned.pay.enqueue(), "COMPLETED", ["failed_after_commit"]),
    ]
    assert crew.run("dhara_worker", "--burst", *flags, DHARA_TEST_DEFAULTS="1.1").ends() == 0
    for result, state, kinds in expected:
        result.refresh()
        assert (result.state, [warning.kind for warning in result.warnings]) == (state, kinds), result
    is_earlier = """SELECT log.xmin::text::bigint < task.xmin::text::bigint
        FROM dhara_log AS log JOIN dhara_task AS task ON id = task_id WHERE log.lease < 0 AND id = %s"""
    assert database.value(is_earlier, expected[1][0].id), "a caller who waits for the task sees its warnings"


def test_a_result_that_the_database_refuses(crew, database, commits):
    database.rows("ALTER TABLE dhara_task ADD CONSTRAINT refuses CHECK (result <> '3')")
    try:
        result = warned.add.enqueue(1, 2)
        assert crew.run("dhara_worker", "--burst").ends() == 0
    finally:
        database.rows("ALTER TABLE dhara_task DROP CONSTRAINT refuses")
    result.refresh()
    assert [warning.kind for warning in result.warnings] == ["result_lost"]
