"""The guarantees in docs/guarantees.md that can be tested without injecting a fault."""

import pytest

from tests.support.backlog import _FILL
from tests.support.polling import NEVER, until


@pytest.mark.quick
def test_a_task_enqueued_without_notify_starts_with_the_next_poll(crew, database):
    crew.start()
    database.rows(_FILL.format(count=1))  # without the NOTIFY of an enqueue
    until(lambda: database.states() == {"COMPLETED"})


@pytest.mark.quick
def test_no_session_is_held_while_functions_run(crew, database, tmp_path):
    before = database.clients()
    crew.start("--concurrency", "20", DHARA_TEST_DATABASE='{"CONN_MAX_AGE": null}')
    begun = tmp_path / "begun"
    begun.touch()
    for n in range(20):
        database.add("", str(begun), f"run {n}", NEVER, function="tests.app.faults.wait_offline")
    until(lambda: len(begun.read_text().splitlines()) == 20)
    assert database.states() == {"RUNNING"}
    assert database.clients() - before <= 3


@pytest.mark.quick
def test_spare_connections_are_closed_while_functions_run(crew, database, tmp_path):
    crew.start("--concurrency", "5")
    for _ in range(2):  # a thread's first connection is never kept
        tasks = [database.add("", 5, function="tests.app.sessions.meet_in_database") for _ in range(5)]
        until(lambda: database.states() == {"COMPLETED"})
    begun = tmp_path / "begun"
    begun.touch()
    offline = [database.add("", str(begun), n, NEVER, function="tests.app.faults.wait_offline") for n in range(5)]
    until(lambda: len(begun.read_text().splitlines()) == 5)
    spares = {database.task(task)["result"] for task in tasks}
    assert len(spares) == 5
    until(lambda: not spares & database.sessions("%"))
    assert database.states(*offline) == ["RUNNING"] * 5
