"""Signals, deploys and burst runs strand no task, use up no attempt, and give the correct exit code."""

import os
import random
import shutil
import signal
import subprocess
import time
from contextlib import suppress

import psycopg
import pytest

from django_dhara.compat import task_backends
from django_dhara.lifecycle import QueueSelection
from django_dhara.worker import Worker
from example_project.localdb.place import PROJECT
from tests.support.children import children_of
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = pytest.mark.thorough

SLOW = pytest.mark.slow


def unharmed(row):
    """No attempt was spent."""
    return (row["failures"], row["lost"]) == (0, 0)


@pytest.mark.parametrize("trials", [3, pytest.param(50, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])])
def test_sigterm_in_the_middle_of_claims_strands_nothing(crew, database, trials):  # C01
    for trial in range(trials):
        database.rows(
            "INSERT INTO dhara_task (id, backend, queue, function, payload) SELECT gen_random_uuid(), 'default',"
            " 'default', 'tests.app.tasks.add', '{\"args\": [1], \"kwargs\": {}}' FROM generate_series(1, 2000)"
        )
        worker = crew.start("--concurrency", "4")
        pause = random.uniform(0, 0.3)
        ends = time.monotonic() + pause
        until(lambda ends=ends: time.monotonic() > ends)
        assert worker.stop() == 0, f"trial {trial}, after {pause:.3f} s"
        assert database.value("SELECT count(*) FROM dhara_task WHERE state = 'RUNNING'") == 0
        assert database.value("SELECT count(*) FROM dhara_task WHERE failures + lost + interrupted > 0") == 0
        database.rows("DELETE FROM dhara_task WHERE state <> 'COMPLETED' OR random() < 0.9")


@pytest.mark.deadline
@pytest.mark.versions
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("notify", ["true", "false"])
def test_an_idle_worker_stops_at_once(crew, database, number, notify):  # C02
    worker = crew.start("--poll-interval", str(NEVER), DHARA_NOTIFY=notify)
    worker.signal(number)
    assert worker.ends(within=2) == 0
    stopped = "SELECT draining_at <= stopped_at FROM dhara_worker WHERE pid = %s"
    assert database.value(stopped, worker.pid)


@pytest.mark.deadline
def test_a_worker_that_waits_for_the_database_stops_at_once(server_crew, server):  # C02
    worker = server_crew.start()
    until(lambda: server.database.sessions("dhara listen%"))
    server.stop()
    worker.says("has lost the database")
    for_as_long_as(1.5, lambda: worker.lives)  # let the reconnect delay grow
    assert worker.stop(within=2) == 0


@pytest.mark.quick
@pytest.mark.parametrize("signals", [2, pytest.param(1, marks=pytest.mark.thorough)])
def test_a_task_that_outlasts_the_drain_moves_to_another_worker(crew, database, signals, tmp_path):  # C03
    worker = crew.start(DHARA_DRAIN_SECONDS=1 if signals == 1 else NEVER)
    other = crew.start("--queues", "idle")
    task = database.add("hold", "held", str(tmp_path / "go"))
    until(lambda: database.effects("held") == 1)
    old = database.task(task)
    third = crew.start()
    worker.signal(signal.SIGTERM)
    if signals == 2:
        worker.says("is draining: 1 running task")
        worker.interrupt()
    assert worker.ends() == 0
    until(lambda: database.effects("held") == 2)
    row = database.task(task)
    assert (row["lease"], row["interrupted"], row["worker_id"]) == (old["lease"] + 1, 1, crew.id_of(third))
    assert unharmed(row)
    assert row["run_at"] == old["run_at"]
    (tmp_path / "go").touch()
    until(lambda: database.states(task) == ["COMPLETED"])
    assert other.lives


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_a_hangup_drains_the_worker_and_does_not_count_as_a_signal(crew, database, tmp_path, flags):
    worker = crew.start(*flags)
    task = database.add("hold", "held", str(tmp_path / "go"))
    until(lambda: database.effects("held") == 1)
    children = children_of(worker)
    assert children or not flags
    for pid in worker.pid, *children:
        os.kill(pid, signal.SIGUSR1)
        os.kill(pid, signal.SIGHUP)
    worker.says("is draining: 1 running task")
    worker.signal(signal.SIGHUP)
    worker.signal(signal.SIGTERM)
    for_as_long_as(0.3, lambda: worker.lives)
    (tmp_path / "go").touch()
    assert worker.ends() == 0
    assert (database.states(task), unharmed(database.task(task))) == (["COMPLETED"], True)
    assert database.task(task)["interrupted"] == 0


@pytest.mark.parametrize(
    "flags",
    [
        ("--reload",),
        pytest.param(("--processes", "1"), marks=SLOW),
        pytest.param(("--backend", "default,second"), marks=SLOW),
    ],
)
def test_a_worker_drains_and_exits_when_its_terminal_is_closed(crew, database, tmp_path, flags):
    (tmp_path / "twice.py").write_text("from tests.settings import *\nTASKS['second'] = TASKS['default']")
    terminal, device = os.openpty()
    in_terminal = ("sh", "-c", f'exec "$@" <>{os.ttyname(device)} >&0 2>&0', "sh")
    worker = crew.run("dhara_worker", *flags, prefix=in_terminal, settings="twice", PYTHONPATH=tmp_path)
    task = database.add("print_without_terminal", "started", max_attempts=1)
    until(lambda: database.effects("started") == 1)
    os.close(device)
    os.close(terminal)
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]


def test_prefetched_tasks_are_requeued_when_the_worker_stops(crew, database):  # C03
    worker = crew.start("--concurrency", "2")
    for n in range(1000):
        database.add("count", f"short {n}") if n < 300 else None
    until(lambda: database.effects() > 100)
    long = [database.add("nap", f"long {n}", 1.0, priority=9) for n in range(2)]
    until(lambda: database.effects("long 0") + database.effects("long 1") == 2)
    assert worker.stop() == 0
    assert database.states(*long) == ["COMPLETED"] * 2
    assert database.value("SELECT count(*) FROM dhara_task WHERE state = 'RUNNING'") == 0
    assert database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task") == 0


needs_pid_namespace = pytest.mark.skipif(
    not shutil.which("unshare")
    or subprocess.run(["unshare", "--pid", "--fork", "true"], capture_output=True).returncode != 0,
    reason="needs unshare, and the right to create a PID namespace",
)


@needs_pid_namespace
def test_a_worker_stops_on_sigterm_as_pid_1(crew, database):  # C05
    outer = crew.run("dhara_worker", "--name", "one", prefix=("unshare", "--pid", "--fork", "--kill-child"))
    task = database.add("leave_zombie", "zombie")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.rows("SELECT pid FROM dhara_worker WHERE name = 'one'") == [(1,)]
    [inner] = subprocess.run(["pgrep", "-P", str(outer.pid)], capture_output=True, text=True).stdout.split()
    os.kill(int(inner), signal.SIGTERM)
    assert outer.ends() == 0
    assert "docker run --init" in outer.log


@needs_pid_namespace
def test_a_worker_exits_on_sigterm_during_startup_as_pid_1(crew, tmp_path):
    here = tmp_path / "here"
    (tmp_path / "slow_settings.py").write_text(
        "from tests.settings import *\nINSTALLED_APPS = [*INSTALLED_APPS, 'slow_app']\n"
    )
    (tmp_path / "slow_app.py").write_text(
        f"import pathlib, time\npathlib.Path({str(here)!r}).touch()\ntime.sleep({NEVER})\n"
    )
    outer = crew.run(
        "dhara_worker", prefix=("unshare", "--pid", "--fork", "--kill-child"),
        DJANGO_SETTINGS_MODULE="slow_settings", PYTHONPATH=f"{tmp_path}{os.pathsep}{PROJECT}",
    )  # fmt: skip
    until(here.exists)
    [inner] = subprocess.run(["pgrep", "-P", str(outer.pid)], capture_output=True, text=True).stdout.split()
    os.kill(int(inner), signal.SIGTERM)
    assert outer.ends() == 143


def test_an_interrupted_coroutine_is_handed_back_at_once(crew, database):  # C06
    worker = crew.start("--drain-timeout", "0.5")
    task = database.add("anap", "once", NEVER)
    until(lambda: database.effects("once") == 1)
    assert worker.stop() == 0
    row = database.task(task)
    assert (row["state"], row["interrupted"], row["worker_id"]) == ("PENDING", 1, None)
    assert unharmed(row)
    crew.start("--concurrency", "1")
    until(lambda: database.effects("once") == 2)


@pytest.mark.quick
def test_an_old_worker_leaves_unknown_functions_to_a_new_one(crew, database):  # C11
    tasks = [database.add("x", "one", function="app_of_tomorrow.tasks.new") for _ in range(100)]
    old = crew.start()
    until(lambda: "PENDING" in database.states() and database.value("SELECT max(lease) FROM dhara_task") >= 1)
    healthy = database.add("count", "healthy")
    until(lambda: database.states(healthy) == ["COMPLETED"])
    old.says("app_of_tomorrow.tasks.new", "This worker will skip its tasks")
    assert old.log.count("This worker will skip its tasks") == 1
    assert set(database.states(*tasks)) <= {"PENDING"}
    assert database.value("SELECT sum(lease) FROM dhara_task") < 120
    database.rows("UPDATE dhara_task SET run_at = now() WHERE state = 'PENDING'")
    (crew._folder / "app_of_tomorrow").mkdir()
    (crew._folder / "app_of_tomorrow" / "tasks.py").write_text(
        "from django_dhara import task\n@task\ndef new(name):\n    return name\n"
    )
    crew.start(PYTHONPATH=f"{crew._folder}{os.pathsep}{PROJECT}")
    until(lambda: set(database.states(*tasks)) == {"COMPLETED"})
    assert database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task") == 0


def test_a_task_with_an_unknown_function_waits_and_other_tasks_run(crew, database):  # C12
    worker = crew.start("--concurrency", "1")
    gone = [
        database.add("x", function="tests.app.tasks.renamed"),
        database.add("x", function="tests.app.gone.f"),
        database.add("x", function="os.getcwd"),
        database.add("x", function="nonsense"),
    ]
    healthy = database.add("count", "healthy")
    until(lambda: database.states(healthy) == ["COMPLETED"])
    until(lambda: database.states(*gone) == ["PENDING"] * 4)
    worker.says("tests.app.tasks.renamed", "tests.app.gone", "os.getcwd", "nonsense")
    assert worker.lives


def test_a_module_that_exits_or_imports_itself_fails_the_run(crew, database):  # C13
    worker = crew.start("--concurrency", "1")
    exits = database.add("x", function="tests.app.exits.f", max_attempts=1)
    circle = database.add("x", function="tests.app.circular.f", max_attempts=1)
    healthy = database.add("count", "healthy")
    until(lambda: database.states(exits, circle, healthy) == ["DEAD", "DEAD", "COMPLETED"])
    errors = dict(database.rows("SELECT task_id, error_class || traceback FROM dhara_attempt"))
    assert "SystemExit" in errors[exits]
    assert "ImportError" in errors[circle]
    assert worker.log.count("tests.app.exits is imported") == 1
    assert worker.stop() == 0


def test_a_function_whose_module_is_slow_does_not_start_after_it_was_handed_back(crew, database):  # C13
    worker = crew.start("--concurrency", "1", "--drain-timeout", "0")
    slow = database.add("late", "body", function="tests.app.slow.late")
    until(lambda: database.effects("import of slow") == 1)
    assert worker.stop() == 0
    row = database.task(slow)
    assert (row["state"], row["interrupted"], row["lost"]) == ("PENDING", 0, 0)
    assert database.effects("body") == 0


@pytest.mark.deadline
def test_an_import_that_does_not_end_counts_as_overdue(crew, database):  # C13
    crew.start("--concurrency", "1")
    slow = database.add("late", "body", function="tests.app.slow.late", timeout=0.5, max_attempts=1)
    until(lambda: database.effects("import of slow") == 1)
    healthy = database.add("count", "healthy")
    until(lambda: database.states(slow, healthy) == ["DEAD", "COMPLETED"], within=3)  # the import takes 4 s
    assert database.history(slow) == ["TIMED_OUT"]
    for_as_long_as(4.0, lambda: database.effects("body") == 0)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("asleep_in_database", (NEVER,)),
        ("leave_thread", ("stays", NEVER)),
        ("wait_in_c", ("stays", NEVER)),
        ("wait_for_socket", ("stays",)),
    ],
)
def test_work_left_running_by_a_function_does_not_delay_the_exit(crew, database, name, arguments):
    worker = crew.start("--drain-timeout", "0.5")
    database.add(name, *arguments)
    until(lambda: database.effects() == 1)
    assert worker.stop() == 0


def test_signals_at_the_very_end_do_not_change_the_exit_code(crew, database):
    worker = crew.start()
    with suppress(ProcessLookupError):
        while worker.lives:
            worker.signal(signal.SIGTERM)
    assert worker.ends() == 0


@pytest.mark.versions
def test_burst_ends_when_nothing_is_ready(crew, database):
    later = database.add("count", "later", run_at="2999-01-01")
    tasks = [database.add("nap", f"nap {n}", 0.6) for n in range(5)]
    worker = crew.run("dhara_worker", "--burst", "--concurrency", "2")
    assert worker.ends() == 0
    assert database.states(later, *tasks) == ["PENDING"] + ["COMPLETED"] * 5


def test_a_burst_worker_waits_for_a_briefly_locked_task(crew, database):
    task = database.add("count", "locked")
    asked = "SELECT 1 FROM pg_stat_activity WHERE application_name LIKE 'dhara worker%' AND query LIKE '%dhara:due%'"
    with psycopg.connect(**database.parameters) as other:
        other.execute("SELECT FROM dhara_task WHERE id = %s FOR UPDATE", [task])
        burst = crew.run("dhara_worker", "--burst")
        until(lambda: database.rows(asked) or not burst.lives)
    assert burst.ends() == 0
    assert database.states(task) == ["COMPLETED"]


def test_a_burst_fails_where_a_task_stays_locked(database, monkeypatch, caplog):
    task = database.add("count", "locked")
    monkeypatch.setattr("django_dhara.worker.control.burst.MAX_WAIT_SECONDS", 0.3)
    with psycopg.connect(**database.parameters) as other:
        other.execute("SELECT FROM dhara_task WHERE id = %s FOR UPDATE", [task])
        backend = task_backends["default"]
        assert Worker(backend, backend.settings, QueueSelection("default"), burst=True).run() == 1
    assert f"{task} (tests.app.tasks.count)" in caplog.text
    assert database.states(task) == ["PENDING"]


def test_a_worker_with_all_slots_full_takes_the_next_task_at_once(crew, database):
    tasks = [database.add("nap", f"nap {n}", 0.3) for n in range(8)]
    crew.start("--concurrency", "1", DHARA_POLL_SECONDS=NEVER, DHARA_NOTIFY="false")
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 8)


def test_max_tasks_drains_the_worker_and_strands_nothing(crew, database):  # D13
    tasks = [database.add("nap", f"nap {n}", 0.5) for n in range(20)]
    for number in (10, 20):
        worker = crew.run("dhara_worker", "--max-tasks", "10", "--concurrency", "4")
        assert worker.ends() == 0
        assert database.states(*tasks).count("COMPLETED") == number
    assert database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task") == 0
    assert database.value("SELECT max(lease) FROM dhara_task") == 1
