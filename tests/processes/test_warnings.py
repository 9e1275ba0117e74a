"""Warnings and open transactions in real workers."""

import pytest

from tests.agreement.cases.open_transactions import aleave_open, leave_open
from tests.app import repeating, warned
from tests.app.models import Note
from tests.support.polling import until

pytestmark = pytest.mark.thorough

MODULES = '{"TASK_MODULES": ["tests.app.repeating"]}'


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "children"])
def test_a_worker_stores_warnings_before_it_exits(crew, database, commits, flags):
    expected = [
        (warned.commit_early.enqueue(), "COMPLETED", ["transaction_ended"]),
        (warned.give.enqueue("object"), "COMPLETED", ["result_lost"]),
        (warned.fan_out.enqueue(), "COMPLETED", ["subtasks_repeated"]),
        (leave_open.enqueue(True), "DEAD", []),
        (aleave_open.enqueue(True), "DEAD", []),
        (leave_open.enqueue(False), "COMPLETED", []),
        (warned.pay.enqueue(), "COMPLETED", ["failed_after_commit"]),
    ]
    assert crew.run("dhara_worker", "--burst", *flags).ends() == 0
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


def is_dead(result):
    result.refresh()
    return result.state == "DEAD"


def kinds(result):
    result.refresh()
    return [warning.kind for warning in result.warnings]


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "children"])
def test_a_retry_that_enqueues_again(crew, database, commits, flags):
    results = [repeating.enqueue_and.enqueue(end) for end in ("raise", "pool", *(["exit"] if flags else []))]
    results += [repeating.enqueue_and.using(timeout=3).enqueue("hang"), repeating.aenqueue_and_fail.enqueue()]
    resumed, shared = repeating.enqueue_and.enqueue("checkpoint"), repeating.aenqueue_and_fail.enqueue()
    database.rows("UPDATE dhara_task SET lost = 1 WHERE id = %s", shared.id)
    worker = crew.start(*flags, DHARA_TEST_SETTINGS=MODULES)
    until(lambda: all(map(is_dead, [*results, resumed, shared])))
    assert worker.stop() == 0
    for result in *results, shared:
        assert kinds(result) == ["enqueued_before_failure"], result
    assert kinds(resumed) == []


@pytest.mark.parametrize(
    ("function", "helper", "lost"),
    [
        (repeating.write_late, "none", 0),
        (repeating.write_late, "pool", 0),
        (repeating.awrite_late, "sync_to_async", 0),
        (repeating.awrite_late, "to_thread", 0),
        (repeating.awrite_late, "to_thread", 1),
    ],
    ids=["thread", "pool", "sync_to_async", "to_thread", "shared child"],
)
def test_a_query_that_is_refused_after_its_task_has_ended(crew, database, commits, tmp_path, function, helper, lost):
    result = function.enqueue(str(answer := tmp_path / "answer"), helper)
    database.rows("UPDATE dhara_task SET failures = 1, lost = %s WHERE id = %s", lost, result.id)
    crew.start(DHARA_TEST_SETTINGS=MODULES)
    until(lambda: is_dead(result))
    assert kinds(result) == []
    answer.touch()
    until(lambda: kinds(result) == ["query_refused"])
    assert not Note.objects.exists()
