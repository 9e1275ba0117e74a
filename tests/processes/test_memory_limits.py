"""A worker or a child that leaks memory is replaced, and no task pays for it."""

import sys

import pytest

from django_dhara.health import memory, memory_limits
from tests.support.children import lives
from tests.support.polling import until

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(sys.platform != "linux", reason="memory is measured in /proc")]

LEAK = {"function": "tests.app.faults.leak"}


def attempts_used(database):
    return database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task")


@pytest.mark.parametrize(("flags", "limit"), [((), 300), (("--processes", "1"), 400)])
def test_a_worker_that_leaks_finishes_its_tasks_and_exits(crew, database, flags, limit):
    worker = crew.start("--max-memory-mb", str(limit), *flags)
    small = database.add("", "small", 1, **LEAK)
    until(lambda: database.states(small) == ["COMPLETED"])
    assert "MAX_MEMORY_MB" not in worker.log
    large = database.add("", "large", limit, "go on", **LEAK)
    worker.says(f"more than MAX_MEMORY_MB ({limit})", "is draining: 1 running")
    later = database.add("count", "later")
    database.rows("INSERT INTO app_note (text) VALUES ('go on')")
    assert worker.ends() == 0
    assert (database.states(large), database.states(later), attempts_used(database)) == (["COMPLETED"], ["PENDING"], 0)


def test_a_limit_below_the_size_of_an_idle_worker_is_an_error(crew):
    worker = crew.run("dhara_worker", "--max-memory-mb", "5")
    assert worker.ends() == 1
    assert "before its first task, but MAX_MEMORY_MB is 5. Raise that limit" in worker.log


@pytest.mark.parametrize(("limit", "runs_by_child"), [(300, [3, 1]), (5, [1, 1, 1, 1])])
def test_a_child_is_replaced_after_the_run_in_which_it_grew(crew, database, limit, runs_by_child):
    worker = crew.start("--processes", "1", "--max-child-memory-mb", str(limit))
    for megabytes in 1, 1, 300, 1:
        task = database.add("", "leaked", megabytes, **LEAK)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
    ran = database.rows("SELECT worker, count(*) FROM app_effect GROUP BY worker ORDER BY min(id)")
    assert ([number for _, number in ran], attempts_used(database)) == (runs_by_child, 0)
    until(lambda: not lives(int(ran[0][0])))
    assert worker.stop() == 0


def test_a_limit_that_cannot_be_measured_is_reported(monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(memory, "_PROC", tmp_path)
    assert not memory_limits.is_child_too_large(1, 1)
    assert "MAX_CHILD_MEMORY_MB has no effect" in caplog.text


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_the_child_of_a_suspect_has_the_same_limit(crew, database, flags):
    crew.start("--max-child-memory-mb", "300", *flags)
    for megabytes in 1, 300, 1:
        task = database.add("", "leaked", megabytes, lost=1, **LEAK)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
    assert database.rows("SELECT count(*) FROM app_effect GROUP BY worker ORDER BY min(id)") == [(2,), (1,)]
