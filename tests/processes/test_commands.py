"""The flags, environment variables, exit codes and messages of the management commands, and the task context."""

import os
import signal
import time
from datetime import UTC, datetime

import pytest

from django_dhara import cancel, pause, resume
from tests.support.commands import answer
from tests.support.polling import NEVER, for_as_long_as, until
from tests.support.processes import PROJECT


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("flags", "env", "word"),
    [
        (["--concurrency", "0"], {}, "--concurrency"),
        (["--concurrency", "many"], {}, "--concurrency"),
        (["--poll-interval", "nan"], {}, "--poll-interval"),
        (["--drain-timeout", "-1"], {}, "--drain-timeout"),
        (["--max-tasks", "0"], {}, "--max-tasks"),
        (["--queues", "a,,b"], {}, "--queues"),
        (["--queues", "a", "--exclude-queues", "b"], {}, "cannot be combined"),
        (["--backend", "nobody"], {}, "TASKS has no such alias. Available aliases: 'default'"),
        (["--name", "x" * 300], {}, "--name"),
        (["--name", "\udcff"], {}, "--name"),
        (["--queues", "\udcff"], {}, "--queues"),
        (["--speed", "9"], {}, "--speed"),
        ([], {"DHARA_CONCURRENCY": "many"}, "DHARA_CONCURRENCY"),
        ([], {"DHARA_LEASE_SECONDS": "0"}, "DHARA_LEASE_SECONDS"),
        ([], {"DHARA_BURST": "perhaps"}, "DHARA_BURST"),
        ([], {"DHARA_MAX_TASKS": "1.5"}, "DHARA_MAX_TASKS"),
        ([], {"DHARA_NOTIFY": "loud"}, "DHARA_NOTIFY"),
    ],
    ids=lambda value: " ".join(value)[:40].encode("ascii", "replace").decode() if isinstance(value, list) else None,
)
def test_an_invalid_value_prints_one_line_and_exits_with_an_error(crew, database, flags, env, word):
    command = crew.run("dhara_worker", *flags, **env)
    assert command.ends() in (1, 2)
    lines = [line for line in command.log.splitlines() if line.strip() and "HINT" not in line]
    lines = [line for line in lines if "System check identified" not in line and line not in ("WARNINGS:", "ERRORS:")]
    assert len(lines) == 1, command.log
    assert word in lines[0]
    assert database.value("SELECT count(*) FROM dhara_worker") == 0


@pytest.mark.versions
def test_a_worker_stores_its_options_in_its_row(crew, database):
    env = {"DHARA_CONCURRENCY": 7, "DHARA_QUEUES": "a, b", "DHARA_LEASE_SECONDS": 3}
    worker = crew.start("--name", "the first", "--concurrency", "3", **env)
    row = database.rows("SELECT name, queues, concurrency, lease_seconds, backend, pid FROM dhara_worker")
    assert row == [("the first", ["a", "b"], 3, 3.0, "default", worker.pid)]  # a flag wins over the environment
    worker.says("Worker the first serves queues a, b of 'default': 3 threads")
    assert worker.stop() == 0
    worker.says("Worker the first stopped.")


@pytest.mark.thorough
def test_a_worker_serves_its_queues_and_no_others(crew, database):
    named = [database.add("count", queue, queue=queue) for queue in ("mail", "slow", "other")]
    first = crew.run("dhara_worker", "--burst", "--queues", "mail")
    assert first.ends() == 0
    assert database.states(*named) == ["COMPLETED", "PENDING", "PENDING"]
    second = crew.run("dhara_worker", "--burst", DHARA_EXCLUDE_QUEUES="slow")
    assert second.ends() == 0
    assert database.states(*named) == ["COMPLETED", "PENDING", "COMPLETED"]


def test_a_worker_warns_about_an_unknown_queue_at_each_start(crew, database):
    database.add("count", queue="fresh", run_at="2999-01-01")
    for flags in (("--queues", "emials,default,fresh"), ("--exclude-queues", "emials,default,fresh")):
        worker = crew.run("dhara_worker", "--burst", *flags)
        assert worker.ends() == 0
        assert "'emials'" in worker.log
        assert worker.log.count("misspelled") == 1


def test_a_burst_worker_exits_if_the_queue_is_empty(crew, database):
    assert crew.run("dhara_worker", "--burst").ends() == 0


@pytest.mark.thorough
@pytest.mark.parametrize("flag", ["--burst", "--max-tasks=1", "SIGTERM"])
def test_a_short_lived_worker_still_prunes(crew, database, flag):
    """It prunes finished tasks, worker rows and statistics that are past their retention."""
    database.add("add", 1)
    database.rows("UPDATE dhara_task SET state = 'COMPLETED', finished_at = now() - interval '8 days'")
    gone = database.value("""
        INSERT INTO dhara_worker (id, backend, name, host, pid, version, queues, exclude_queues, concurrency,
                                  lease_seconds, heartbeat_at)
        VALUES (gen_random_uuid(), 'default', 'gone', '', 1, '', '[]', '[]', 1, 1, now() - interval '2 days')
        RETURNING id""")
    database.rows("""
        INSERT INTO dhara_minute (minute, worker_id, backend, queue, function, run_histogram, wait_histogram)
        VALUES (now() - interval '2 hours', %s, 'default', 'q', 'f', '{}', '{}')""", gone)  # fmt: skip
    new = database.add("add", 1)
    worker = crew.start() if flag == "SIGTERM" else crew.run("dhara_worker", flag)
    until(lambda: database.states(new) == ["COMPLETED"])
    assert (worker.stop() if flag == "SIGTERM" else worker.ends()) == 0
    assert database.rows("SELECT id::text FROM dhara_task") == [(str(new),)]
    assert database.value("SELECT count(*) FROM dhara_worker WHERE name = 'gone'") == 0
    assert database.value("SELECT count(*) FROM dhara_minute WHERE function = 'f'") == 0


@pytest.mark.lease(2)
def test_a_burst_worker_rescues_and_runs_the_tasks_of_a_dead_worker(crew, database):
    dead = {"lease": 1, "lease_until": "yesterday", "worker_id": "0" * 31 + "1"}
    task = database.add("count", "x", state="RUNNING", **dead)
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert (database.states(task), database.task(task)["lost"]) == (["COMPLETED"], 1)


def test_a_worker_waits_for_migrations_and_says_so(crew, database):
    database.rows("ALTER TABLE django_migrations RENAME TO django_migrations_later")
    try:
        worker = crew.run("dhara_worker")
        worker.says("Waiting for dhara migrations to be applied: 0001_initial", "manage.py migrate")
        for_as_long_as(1.0, lambda: worker.lives and not crew.id_of(worker))
    finally:
        database.rows("ALTER TABLE django_migrations_later RENAME TO django_migrations")
    until(lambda: crew.id_of(worker))
    assert worker.log.count("Waiting for dhara migrations") == 1
    assert worker.stop() == 0


@pytest.mark.thorough
def test_a_burst_worker_does_not_wait_for_an_unreachable_database(crew):
    """A burst worker runs unattended, so it fails with an exit code that its caller can check."""
    burst = crew.run("dhara_worker", "--burst", DATABASE_URL="postgresql://postgres@127.0.0.1:1/nowhere")
    assert burst.ends() == 1
    burst.says("a --burst worker does not keep retrying")


def with_a_broken_module(folder, silenced=()):
    (folder / "broken_jobs.py").write_text("LIMIT = 1\nDELAY = tiemdelta(1)\n")
    (folder / "broken_site.py").write_text(
        "from tests.settings import *\n"
        "DHARA = {**DHARA, 'TASK_MODULES': ['broken_jobs']}\n"
        f"SILENCED_SYSTEM_CHECKS = {list(silenced)}\n"
    )
    return {"DJANGO_SETTINGS_MODULE": "broken_site", "PYTHONPATH": f"{folder}{os.pathsep}{PROJECT}"}


@pytest.mark.thorough
@pytest.mark.parametrize("flags", [[], ["--skip-checks"], ["--processes", "1"], ["--capacity", "mail:threads=1"]])
def test_a_worker_does_not_start_if_a_module_with_tasks_cannot_be_imported(crew, database, tmp_path, flags):
    task = database.add("count", "waits")
    worker = crew.run("dhara_worker", "--burst", *flags, **with_a_broken_module(tmp_path))
    assert worker.ends() == 1
    worker.says("NameError: name 'tiemdelta' is not defined", "broken_jobs", "line 2")
    assert database.states(task) == ["PENDING"]


@pytest.mark.thorough
def test_a_worker_starts_without_a_broken_module_if_its_check_is_silenced(crew, database, tmp_path):
    task = database.add("count", "runs")
    assert crew.run("dhara_worker", "--burst", **with_a_broken_module(tmp_path, ["dhara.W015"])).ends() == 0
    assert database.states(task) == ["COMPLETED"]


@pytest.mark.thorough
def test_a_code_change_drains_and_restarts_the_worker(crew, database, tmp_path):
    module = tmp_path / "watched.py"
    module.write_text(  # the watcher starts late, as on a busy machine
        "import time\nfrom django.utils.autoreload import autoreload_started\nfrom tests.settings import *\n"
        "autoreload_started.connect(lambda **kwargs: time.sleep(2), weak=False)\n"
    )
    where = f"{tmp_path}{os.pathsep}{__file__.rpartition('/tests/')[0]}"
    env = {"DJANGO_SETTINGS_MODULE": "watched", "PYTHONPATH": where, "DHARA_TEST_DEBUG": 1}
    worker = crew.start("--name", "reloading", **env)
    task = database.add("nap", "once", 2.0)
    until(lambda: database.effects("once") == 1)
    later = time.time() + 10
    os.utime(module, (later, later))
    worker.says("changed, restarting")
    until(lambda: database.value("SELECT count(*) FROM dhara_worker") == 2)
    assert (database.states(task), database.task(task)["lease"]) == (["COMPLETED"], 1)
    assert database.value("SELECT count(DISTINCT pid) FROM dhara_worker") == 1
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    assert worker.stop() == 0


@pytest.mark.lease(2)
@pytest.mark.thorough
def test_the_standalone_reaper_rescues_tasks_and_stops_cleanly(crew, database):
    worker = crew.start("--no-reap")
    task = database.add("nap", "once", NEVER)
    until(lambda: database.effects("once") == 1)
    worker.kill()
    reaper = crew.run("dhara_reaper")
    reaper.says(f"Rescued {task} tests.app.tasks.nap: PENDING")
    assert database.task(task)["lost"] == 1
    assert reaper.stop() == 0


@pytest.mark.lease(2)
def test_the_reaper_exits_after_one_pass_with_the_once_flag(crew, database):
    dead = {"lease": 1, "lease_until": "yesterday", "worker_id": "0" * 31 + "1"}
    task = database.add("count", "x", state="RUNNING", **dead)
    reaper = crew.run("dhara_reaper", "--once")
    assert reaper.ends() == 0
    assert database.states(task) == ["PENDING"]
    assert str(task) in reaper.log


def test_prune_counts_or_deletes_old_tasks(crew, database):
    for days in (1, 20):
        for state in ("COMPLETED", "DEAD"):
            ended = datetime.fromtimestamp(time.time() - days * 86_400, UTC)
            database.add("count", "x", state=state, lease=1, finished_at=ended)
    count = crew.run("dhara_prune", "--dry-run")
    assert count.ends() == 0
    assert "COMPLETED: 1 would be deleted" in count.log
    assert database.value("SELECT count(*) FROM dhara_task") == 4
    prune = crew.run("dhara_prune", "--dead-days", "10")
    assert prune.ends() == 0
    assert database.rows("SELECT state FROM dhara_task ORDER BY state") == [("COMPLETED",), ("DEAD",)]


def test_a_worker_reports_the_stacks_of_its_threads(crew, database):
    worker = crew.start()
    database.add("nap", "sleeps here", NEVER)
    until(lambda: database.effects("sleeps here") == 1)
    stacks = answer(database, crew.id_of(worker), "STACKS")
    assert any("MainThread" in name for name in stacks)
    assert any("time.sleep(seconds)" in stack for stack in stacks.values())


@pytest.mark.thorough
def test_a_worker_drains_when_told_to(crew, database):
    worker = crew.start()
    task = database.add("nap", "once", 1.0)
    until(lambda: database.effects("once") == 1)
    assert answer(database, crew.id_of(worker), "DRAIN") == "draining"
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]


def test_a_canceled_task_is_notified_and_does_not_run_again(crew, database, tmp_path):
    crew.start()
    told = database.add("until_told", "told", "canceled")
    success = database.add("hold", "success", str(tmp_path / "go"))
    until(lambda: database.effects() == 2)
    assert [cancel(task) for task in (told, success)] == ["requested", "requested"]
    (tmp_path / "go").touch()
    until(lambda: database.states(told, success) == ["CANCELED", "COMPLETED"])
    assert database.effects("told was told") == 1
    assert cancel(told) == "finished"


@pytest.mark.thorough
def test_a_queue_stays_paused_across_worker_restarts(crew, database):
    worker = crew.start()
    pause("default")
    until(lambda: database.value("SELECT count(paused_at) FROM dhara_queue"))
    task, other = database.add("count", "paused"), database.add("count", "other", queue="other")
    until(lambda: database.states(other) == ["COMPLETED"])
    assert worker.stop() == 0
    second = crew.start()
    for_as_long_as(1.0, lambda: database.states(task) == ["PENDING"])
    resume("default")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert second.lives


def test_a_checkpoint_is_kept_for_the_next_attempt(crew, database):
    crew.start(DHARA_BACKOFF_BASE_SECONDS=0.01)
    task = database.add("tell", "told", max_attempts=3)
    until(lambda: database.states(task) == ["COMPLETED"])
    row = database.task(task)
    assert row["result"] == [{"attempt": 1}, 2, 2]
    assert (row["checkpoint"], row["progress"]) == ({"attempt": 2}, {"before": {"attempt": 1}})


def test_the_last_progress_of_a_short_function_is_kept(crew, database):
    crew.start()
    task = database.add("report_progress", 1.0)
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["progress"] == 1.0


@pytest.mark.thorough
def test_a_checkpoint_waits_for_a_lock_on_the_task_row(crew, database, tmp_path):
    crew.start()
    task = database.add("save", "run", str(tmp_path / "go"), "far")
    until(lambda: database.effects("run") == 1)
    with database.connection.transaction():
        database.rows("SELECT FROM dhara_task WHERE id = %s FOR UPDATE", task)
        other = type(database)(**database.parameters)
        (tmp_path / "go").touch()
        for_as_long_as(1.0, lambda: other.states(task) == ["RUNNING"])
        other.close()
    until(lambda: database.states(task) == ["COMPLETED"])
    assert (database.task(task)["checkpoint"], database.task(task)["failures"]) == ("far", 0)


@pytest.mark.lease(2)
@pytest.mark.thorough
def test_a_checkpoint_is_rejected_after_the_lease_is_lost(crew, database, tmp_path):
    zombie = crew.start("--no-reap", "--drain-timeout", "1")
    task = database.add("save", "run", str(tmp_path / "go"), "far")
    until(lambda: database.effects("run") == 1)
    with zombie.frozen():
        reaper = crew.run("dhara_reaper")
        until(lambda: database.states(task) == ["PENDING"])
        pause("default")
        (tmp_path / "go").touch()
    zombie.says("Lost lease")
    assert zombie.stop() == 0
    assert (database.task(task)["checkpoint"], database.effects("run saved")) == (None, 0)
    assert reaper.lives


def test_a_function_is_told_that_the_worker_stops(crew, database):
    worker = crew.start()
    task = database.add("until_told", "told", "stopping")
    until(lambda: database.effects("told") == 1)
    assert worker.stop() == 0
    assert (database.states(task), database.effects("told was told")) == (["DEAD"], 1)


@pytest.mark.lease(2)
@pytest.mark.thorough
def test_a_function_is_told_that_its_lease_is_at_risk(crew, database, proxy):
    worker = crew.start(**proxy.env)
    task = database.add("until_told_by_file", "told", "lease_at_risk")
    worker.says("waiting for lease_at_risk")  # its row is visible sooner, while the answer is still in the proxy
    proxy.freeze()
    worker.says("lease_at_risk was seen")
    proxy.thaw()
    until(lambda: database.states(task) == ["COMPLETED"])


@pytest.mark.thorough
def test_a_worker_drains_on_sigint(crew, database):
    worker = crew.start()
    task = database.add("nap", "once", 1.0)
    until(lambda: database.effects("once") == 1)
    worker.signal(signal.SIGINT)
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]
