"""Soft timeouts, at-most-once runs and lifecycle signals, with real workers."""

import re
from uuid import UUID

import pytest

from tests.app import hooked, tasks
from tests.support.polling import until

pytestmark = pytest.mark.thorough


def saves_its_work(database, *kinds):
    for doing in kinds:
        hooked.endless.enqueue(doing)
    hooked.aendless.enqueue()
    until(lambda: database.states() <= {"COMPLETED", "DEAD"}, 60)
    assert (database.states(), database.effects("saved")) == ({"COMPLETED"}, len(kinds))


def test_on_a_thread_a_function_can_save_its_work_after_its_soft_timeout(crew, database):
    crew.start(DHARA_LEASE_SECONDS=30)
    saves_its_work(database, "computing", "querying", "reporting")


def test_in_a_child_a_soft_timeout_also_ends_a_wait(crew, database):
    crew.start("--processes", "1", DHARA_LEASE_SECONDS=30)
    saves_its_work(database, "computing", "querying", "reporting", "sleeping")


def test_a_task_with_max_lost_1_is_not_repeated_after_an_interruption(crew, database):
    worker = crew.start("--drain-timeout", "0")
    ids = [UUID(tasks.nap.using(max_lost=most).enqueue("began", 600).id) for most in (1, 2)]
    until(lambda: database.effects("began") == 2)
    assert worker.stop() == 0
    assert database.states(*ids) == ["DEAD", "PENDING"]


@pytest.mark.parametrize("seconds", [2.5, pytest.param(60, marks=pytest.mark.slow)])
def test_a_worker_and_its_child_send_start_and_stop_signals(crew, database, tmp_path, seconds):
    (tmp_path / "life").mkdir()
    (tmp_path / "life/tasks.py").write_text("import tests.app.hooked")
    (tmp_path / "life_settings.py").write_text("from tests.settings import *\nINSTALLED_APPS += ['life']")
    database.add("count", "ran")
    worker = crew.start("--processes", "1", TEST_LIFE=seconds, PYTHONPATH=f"{tmp_path}:.", settings="life_settings")
    until(lambda: database.effects("ran"), 60)
    assert worker.stop() == 0
    heard = re.findall(r"heard ([a-z]+_st(?:arted|opping|opped))", worker.log)
    assert sorted(heard) == sorted(hooked.LIFE)
    assert (heard[0], heard[-1]) == ("worker_started", "worker_stopped")
    assert ("flushed" in worker.log, "have not returned" in worker.log) == (seconds < 10, seconds > 10)


def erased_count(database):
    return database.value("""SELECT count(*) FROM dhara_task WHERE payload = '{"args": [], "kwargs": {}}'""")


def test_a_worker_that_does_not_prune_erases_the_task_of_a_killed_worker(crew, database):
    first = crew.start(DHARA_SWEEP_SECONDS=60, DHARA_LEASE_SECONDS=300)
    assert tasks.add.using(erase=True).enqueue(1, 2).wait(60) == 3
    first.kill()
    assert erased_count(database) == 0
    crew.start("--no-prune")
    until(lambda: erased_count(database) == 1)


def test_a_burst_worker_erases_and_prunes_before_it_exits(crew, database):
    tasks.add.using(erase=True).enqueue(1, 2)
    tasks.add.using(keep=0).enqueue(1, 2)
    assert crew.run("dhara_worker", "--burst").ends(60) == 0
    assert (erased_count(database), database.value("SELECT count(*) FROM dhara_task")) == (1, 1)
