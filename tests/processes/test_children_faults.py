"""How a worker handles child processes that misbehave or fail."""

import os
import resource
import signal
from asyncio import CancelledError
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path
from threading import Thread

import pytest

from django_dhara.database.sql import on
from django_dhara.health import checks
from django_dhara.run.processes.child_main import STOP_SECONDS, Child
from django_dhara.run.stops import Stop
from example_project.localdb.place import PROJECT
from tests.support.children import NO_SPLIT, cancel, children_of, lives, where
from tests.support.polling import for_as_long_as, until
from tests.support.runs import a_run

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("both_start_methods")]


def add(database, name, *args, **columns):
    return database.add(name, *args, function=f"tests.app.faults.{name}", **columns)


@pytest.mark.parametrize(("attribute", "size"), [("canceled", 900_000), ("stopping", 10), ("canceled", 10)])
def test_a_function_that_constantly_reports_progress_is_still_notified(crew, database, attribute, size):
    worker = crew.start("--processes", "1")
    task = add(database, "chatter", "talks", attribute, size)
    until(lambda: database.effects("talks") == 1)
    if attribute == "canceled":
        cancel(database, task, crew.id_of(worker))
    else:
        worker.signal(signal.SIGTERM)
    until(lambda: database.effects("talks was told") == 1)


@pytest.mark.versions
def test_a_function_is_not_stopped_in_the_middle_of_a_message():
    here, there = Pipe()
    child, run, heard = Child(there, gate=-1), a_run(), []
    child._current = run

    def listen():
        until(here.poll)  # sending has begun, and 5 MB do not fit into the pipe
        child._dispatch_message("state", run.key, frozenset({Stop.CANCELED}), False)
        with suppress(EOFError):
            heard.append(here.recv())

    before = signal.signal(signal.SIGTERM, child._on_stop)
    parent = Thread(target=listen)
    parent.start()
    try:
        with pytest.raises(CancelledError):
            child.progress(run, "x" * 5_000_000)
    finally:
        signal.signal(signal.SIGTERM, before)
        there.close()
        parent.join()
        here.close()
    assert heard == [("progress", run.key, "x" * 5_000_000)]


def test_a_function_that_reports_progress_and_ignores_a_cancel_is_killed(crew, database):
    worker = crew.start("--processes", "1")
    task = add(database, "chatter_deaf", "talks")
    child = where(database, "talks")
    cancel(database, task, crew.id_of(worker))
    until(lambda: database.states(task) == ["CANCELED"])
    until(lambda: not lives(child))


def test_the_worker_survives_several_timeouts_at_once(crew, database):
    worker = crew.start("--processes", "3", DHARA_MAX_ABANDONED=1)
    tasks = [database.add("spin", f"busy {n}", 600, timeout=2.0, max_attempts=1) for n in range(3)]
    until(lambda: database.states(*tasks) == ["DEAD"] * 3)
    after = database.add("add", 1, 1)
    until(lambda: database.states(after) == ["COMPLETED"])
    assert worker.lives


def test_idle_children_that_are_killed_again_and_again_are_replaced(crew, database):  # C16
    worker = crew.start("--processes", "2")
    until(lambda: len(children_of(worker)) == 2)
    for n in range(10):
        victim = min(children_of(worker))
        with suppress(ProcessLookupError):
            os.kill(victim, signal.SIGKILL)
        until(lambda victim=victim: not lives(victim))
        task = database.add("count", f"round {n}")
        until(lambda task=task: database.states(task) == ["COMPLETED"])
        until(lambda: sum(map(lives, children_of(worker))) == 2)
    assert database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task") == 0


def test_a_child_that_cannot_be_started_now_is_started_later(crew, database):
    worker = crew.start("--processes", "1")
    child = where_after(database, "first")
    limits = resource.prlimit(worker.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (4, limits[1]))  # no new file descriptors
    os.kill(child, signal.SIGKILL)
    until(lambda: not children_of(worker))
    for_as_long_as(0.6, lambda: not children_of(worker))
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, limits)
    task = database.add("count", "second")
    until(lambda: database.states(task) == ["COMPLETED"])


def test_children_that_hang_on_startup_are_reported(crew, database, tmp_path):
    go = tmp_path / "go"
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys, time\n"
        f"while 'dhara' in ' '.join(sys.orig_argv) and '-c' in sys.orig_argv and not os.path.exists({str(go)!r}):\n"
        "    time.sleep(0.1)\n" + NO_SPLIT
    )
    worker = crew.start("--processes", "2", prefix=["env"], PYTHONPATH=f"{tmp_path}{os.pathsep}{PROJECT}")
    try:
        worker.says("of 2 child processes ready")  # the line appears once, when the first child is late
        until(lambda: database.value("SELECT concurrency FROM dhara_worker") == 0)
        wanted = checks.WorkerFilter(f"{database.value('SELECT name FROM dhara_worker')}")
        until(lambda: not checks.check_worker(on("default"), ["default"], wanted).is_good)
    finally:
        go.touch()  # or the children would outlive the test
    until(lambda: checks.check_worker(on("default"), ["default"], wanted).is_good)
    until(lambda: database.value("SELECT concurrency FROM dhara_worker") == 2)


def where_after(database, name):
    database.add("count", name)
    return where(database, name)


@pytest.mark.parametrize("how", ["garble_nicely", "garble"])
def test_a_function_that_corrupts_the_pipe_does_not_affect_other_tasks(crew, database, how):
    worker = crew.start("--processes", "1")
    task = add(database, how, "garbles", max_attempts=1)
    until(lambda: database.effects("garbles") == 1)
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    until(lambda: database.states(task)[0] in ("DEAD", "COMPLETED"))
    assert worker.stop() == 0


def test_a_hung_import_times_out_and_frees_its_slot(crew, database):
    crew.start("--processes", "1")
    task = database.add("x", function="tests.app.hangs.x", timeout=1.0, max_attempts=1)
    until(lambda: database.states(task) == ["RUNNING"])
    until(lambda: database.states(task) == ["DEAD"])
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])


def test_signals_and_alarms_that_a_function_leaves_do_not_reach_the_next(crew, database):
    worker = crew.start("--processes", "1")
    add(database, "leave_signals", "leaves")
    child = where(database, "leaves")
    task = database.add("nap", "next", 2.0, max_attempts=1)
    until(lambda: database.effects("next") == 1)
    os.kill(child, signal.SIGTERM)  # a supervisor signals all of its processes
    until(lambda: database.states(task)[0] in ("DEAD", "COMPLETED"))
    assert database.states(task) == ["COMPLETED"]
    assert worker.lives


def test_subprocesses_of_a_function_are_killed_with_it(crew, database, tmp_path):
    crew.start("--processes", "1")
    task = add(database, "with_helper", "helper", str(tmp_path / "pid"), timeout=1.5, max_attempts=1)
    until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
    helper = int((tmp_path / "pid").read_text())
    assert lives(helper)
    until(lambda: database.states(task) == ["DEAD"])
    until(lambda: not lives(helper))


def test_subprocesses_of_a_function_do_not_inherit_the_connections_to_the_worker(crew, database):
    crew.start("--processes", "1")
    task = add(database, "list_inherited_sockets")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["result"] == []


def test_an_atomic_task_stays_completed_if_its_child_dies_after_the_commit(crew, database):
    worker = crew.start("--processes", "1")
    task = add(database, "die_after_commit", "kept")
    after = database.add("count", "after")
    until(lambda: database.states(task, after) == ["COMPLETED"] * 2)
    row = database.task(task)
    assert (row["failures"], database.history(task)) == (0, [])
    assert database.rows("SELECT text FROM app_note") == [("kept",)]
    assert worker.stop() == 0
    assert "failed on attempt" not in worker.log
    assert worker.log.count("has committed, but its run then ended with django_dhara.errors.ChildDied") == 1
    assert database.rows("SELECT sum(completed), sum(failed + interrupted) FROM dhara_minute") == [(2, 0)]


@pytest.fixture
def asks_at_start(tmp_path):
    """Settings with an app that queries the database during setup."""
    app = tmp_path / "asker"
    app.mkdir()
    (app / "__init__.py").touch()
    (app / "apps.py").write_text(
        "import warnings\nfrom django.apps import AppConfig\n"
        "class Asker(AppConfig):\n    name = 'asker'\n    def ready(self):\n"
        "        from django.db import connection\n        warnings.simplefilter('ignore', RuntimeWarning)\n"
        "        connection.cursor().execute('SELECT 1')\n"
    )
    (tmp_path / "asking.py").write_text(
        "from tests.settings import *\nINSTALLED_APPS = [*INSTALLED_APPS, 'asker.apps.Asker']\n"
        "DATABASES['default']['CONN_MAX_AGE'] = None\n"
    )
    return {"DJANGO_SETTINGS_MODULE": "asking", "PYTHONPATH": f"{tmp_path}:{Path.cwd()}"}


def test_a_connection_opened_during_child_startup_is_also_reset_between_runs(crew, database, asks_at_start):  # J03, J12
    crew.start("--processes", "1", **asks_at_start)
    first = add(database, "change_schema")
    until(lambda: database.states(first) == ["COMPLETED"])
    second = add(database, "schema", "next")
    until(lambda: database.states(second) == ["COMPLETED"])
    assert database.task(second)["result"] == "public"


def test_children_share_no_session(crew, database, asks_at_start):  # J03
    crew.start("--processes", "3", **asks_at_start)
    tasks = [database.add("queries", 5, 1000) for _ in range(60)]
    until(lambda: set(database.states(*tasks)) == {"COMPLETED"})


def test_a_function_that_a_new_child_cannot_find_is_left_to_other_workers(crew, database, tmp_path):
    module = tmp_path / "moving.py"
    module.write_text("from django_dhara import task\n@task\ndef here():\n    return 1\n")
    worker = crew.start("--processes", "1", PYTHONPATH=f"{tmp_path}:{Path.cwd()}")
    first = database.add("here", function="moving.here")
    until(lambda: database.states(first) == ["COMPLETED"])
    module.write_text("from django_dhara import task\n\n\n")
    [child] = children_of(worker)
    os.kill(child, signal.SIGKILL)
    until(lambda: not lives(child))
    second = database.add("here", function="moving.here")
    until(lambda: database.task(second)["lease"] >= 1)
    worker.says("This worker will skip its tasks")
    assert "None It is left" not in worker.log


@pytest.mark.deadline
def test_an_idle_worker_with_children_stops_at_once(crew, database):
    worker = crew.start("--processes", "2")
    until(lambda: len(children_of(worker)) == 2)
    where_after(database, "ready")
    assert worker.stop(within=STOP_SECONDS / 2) == 0  # so no child has waited for one of its time limits


def test_the_next_task_runs_after_a_child_is_killed_for_a_timeout(crew, database):
    crew.start("--processes", "1")
    where_after(database, "ready")
    task = database.add("spin", "busy", 600, timeout=1.0, max_attempts=1)
    until(lambda: database.states(task) == ["DEAD"])
    database.add("count", "after")
    until(lambda: database.effects("after") == 1)


def test_a_child_is_replaced_after_max_tasks_per_child(crew, database):
    worker = crew.start("--processes", "1", "--max-tasks-per-child", "2")
    tasks = [database.add("count", "counted") for _ in range(5)]
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 5)
    ran = database.rows("SELECT worker, count(*) FROM app_effect GROUP BY worker ORDER BY min(id)")
    assert [number for _, number in ran] == [2, 2, 1]
    assert not lives(int(ran[0][0]))
    assert worker.stop() == 0


@pytest.mark.slow
def test_the_worker_exits_if_its_child_has_another_version(crew, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\nif 'dhara-child' in sys.orig_argv:\n"
        "    import django_dhara\n    django_dhara.__version__ = '99'\n" + NO_SPLIT
    )
    worker = crew.run("dhara_worker", "--processes", "1", prefix=["env"], PYTHONPATH=f"{tmp_path}:{Path.cwd()}")
    worker.says("Restart this worker if the code has changed.")
    assert worker.ends() == 1
