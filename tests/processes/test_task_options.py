"""Soft timeouts, at-most-once runs and lifecycle signals, with real workers."""

import re

import pytest

from tests.app import hooked, tasks
from tests.support.polling import NEVER, TIMEOUT, until

pytestmark = pytest.mark.thorough


def saves_its_work(database, *kinds):
    for doing in kinds:
        hooked.endless.enqueue(doing)
    hooked.aendless.enqueue()
    until(lambda: database.states() <= {"COMPLETED", "DEAD"})
    assert (database.states(), database.effects("saved")) == ({"COMPLETED"}, len(kinds))


def test_on_a_thread_a_function_can_save_its_work_after_its_soft_timeout(crew, database):
    crew.start()
    saves_its_work(database, "computing", "querying", "reporting")


def test_in_a_child_a_soft_timeout_also_ends_a_wait(crew, database):
    crew.start("--processes", "1")
    saves_its_work(database, "computing", "querying", "reporting", "sleeping")


@pytest.mark.parametrize("seconds", [2.5, pytest.param(60, marks=pytest.mark.slow)])
def test_a_worker_and_its_child_send_start_and_stop_signals(crew, database, tmp_path, seconds):
    (tmp_path / "life").mkdir()
    (tmp_path / "life/tasks.py").write_text("import tests.app.hooked")
    (tmp_path / "life_settings.py").write_text("from tests.settings import *\nINSTALLED_APPS += ['life']")
    database.add("count", "ran")
    worker = crew.start("--processes", "1", TEST_LIFE=seconds, PYTHONPATH=f"{tmp_path}:.", settings="life_settings")
    until(lambda: database.effects("ran"))
    assert worker.stop() == 0
    heard = re.findall(r"heard ([a-z]+_st(?:arted|opping|opped))", worker.log)
    assert sorted(heard) == sorted(hooked.LIFE)
    # A child starts while its worker does, so the order is only fixed within each process, and at the end.
    assert [name for name in heard if "worker" in name] == ["worker_started", "worker_stopping", "worker_stopped"]
    assert [name for name in heard if "child" in name] == ["child_started", "child_stopping"]
    assert heard[-1] == "worker_stopped"
    assert ("flushed" in worker.log, "have not returned" in worker.log) == (seconds < 10, seconds > 10)


def erased_count(database):
    return database.value("""SELECT count(*) FROM dhara_task WHERE payload = '{"args": [], "kwargs": {}}'""")


def test_a_worker_that_does_not_prune_erases_the_task_of_a_killed_worker(crew, database):
    first = crew.start(DHARA_SWEEP_SECONDS=NEVER, DHARA_LEASE_SECONDS=300)
    assert tasks.add.using(erase=True).enqueue(1, 2).wait(TIMEOUT) == 3
    first.kill()
    assert erased_count(database) == 0
    crew.start("--no-prune")
    until(lambda: erased_count(database) == 1)


def test_a_burst_worker_erases_and_prunes_before_it_exits(crew, database):
    tasks.add.using(erase=True).enqueue(1, 2)
    tasks.add.using(keep=0).enqueue(1, 2)
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert (erased_count(database), database.value("SELECT count(*) FROM dhara_task")) == (1, 1)
