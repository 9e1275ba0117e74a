"""Coroutines that have lost one run start again together, in one child process."""

import os
import signal

import pytest

from tests.support.children import cancel, children_of, lives, where
from tests.support.commands import ask
from tests.support.polling import for_as_long_as, until
from tests.support.processes import PROJECT

pytestmark = pytest.mark.thorough

MODULES = {"DHARA_TEST_SETTINGS": '{"TASK_MODULES": ["tests.app.shared"]}'}


@pytest.fixture
def add(database):
    def add(name, *args, lost=1, **columns):
        return database.add("", *args, function=f"tests.app.shared.{name}", lost=lost, **columns)

    return add


@pytest.fixture
def start(crew):
    return lambda *flags, **env: crew.start(*flags, **MODULES | env)


def mark(database, name):
    database.rows("INSERT INTO app_effect (task, worker, at) VALUES (%s, '', now())", name)


def processes_of(database, name):
    return [int(pid) for (pid,) in database.rows("SELECT worker FROM app_effect WHERE task = %s ORDER BY id", name)]


@pytest.mark.slow
def test_one_crashing_task_among_sixty_is_dead_and_the_others_complete(start, crew, database, add):
    """It kills a worker, then the shared child, and from then on only its own child."""
    neighbors = [add("waits", "neighbor", lost=0, max_attempts=2) for _ in range(60)]
    poison = add("crashes", 60, lost=0, max_attempts=2)
    crashed = crew.run("dhara_worker", **MODULES)
    assert crashed.ends() == -signal.SIGSEGV
    crew.rescue(crashed)
    database.rows('UPDATE dhara_task SET payload = \'{"args": [120], "kwargs": {}}\' WHERE id = %s', poison)
    worker = start(DHARA_BACKOFF_BASE_SECONDS=0.1)
    until(lambda: database.history(poison)[:2] == ["LOST", "LOST"])
    assert len(set(processes_of(database, "neighbor")[60:120])) == 1
    mark(database, "go")
    until(lambda: database.states(poison, *neighbors) == ["DEAD", *["COMPLETED"] * 60])
    assert database.history(poison) == ["LOST", "LOST", "FAILED", "FAILED"]
    assert {(row["lost"], row["failures"]) for row in map(database.task, neighbors)} == {(2, 0)}
    assert worker.pid not in processes_of(database, "neighbor")
    worker.says("The child process of 61 rescued task(s) has exited", "SIGSEGV")
    assert worker.stop() == 0


@pytest.mark.usefixtures("both_start_methods")
def test_after_the_death_of_a_shared_child_its_tasks_run_side_by_side_in_a_child_each(start, database, add):
    tasks = [add("waits", "neighbor") for _ in range(2)]
    start()
    until(lambda: database.effects("neighbor") == 2)
    [shared] = set(processes_of(database, "neighbor"))
    os.kill(shared, signal.SIGKILL)
    until(lambda: database.effects("neighbor") == 4)
    assert len(set(processes_of(database, "neighbor"))) == 3
    attempts = "SELECT number, ended, error_class FROM dhara_attempt WHERE task_id = ANY (%s)"
    assert database.rows(attempts, tasks) == [(2, "LOST", "django_dhara.errors.ChildDied")] * 2


def test_a_task_that_another_loss_would_make_dead_does_not_share(start, database, add):
    add("waits", "shares")
    add("waits", "last", metadata='{"dhara.options": {"max_lost": 2}}')
    worker = start()
    assert len({worker.pid, where(database, "shares"), where(database, "last")}) == 3


@pytest.mark.parametrize("line", [None, ""], ids=["pending", "held"])
def test_coroutines_start_although_other_suspects_have_all_children(start, database, add, line):
    database.add("nap", "plain", 600, lost=1)
    start(DHARA_MAX_SUSPECTS=1)
    where(database, "plain")
    columns = {} if line is None else {"state": "HELD", "line": line}
    others = [database.add("nap", "plain", 600, lost=1)]
    others.append(
        add("waits", "isolated", lost=2, metadata='{"dhara.options": {"cleared_losses": 1, "shared_loss": 2}}')
    )
    for _ in range(3):
        add("waits", "shares", **columns)
    until(lambda: database.effects("shares") == 3)
    assert [database.task(task)["lease"] for task in others] == [0, 0]


@pytest.mark.parametrize("reason", ["timeout", "cancel", "lost lease"])
def test_a_coroutine_is_stopped_without_its_neighbor(start, crew, database, add, reason):
    neighbor = add("waits", "neighbor")
    task = add("waits", "stopped", "never", max_attempts=2, failures=1, timeout=2.0 if reason == "timeout" else None)
    worker = start(DHARA_LEASE_SECONDS=6)
    assert where(database, "stopped") == where(database, "neighbor")
    if reason == "cancel":
        cancel(database, task, crew.id_of(worker))
    elif reason == "lost lease":
        taken = "lease = lease + 1, worker_id = md5('other')::uuid, lease_until = now() + '1 h'"
        database.rows(f"UPDATE dhara_task SET {taken} WHERE id = %s", task)
    where(database, "stopped cleaned up")
    mark(database, "go")
    expected = {"timeout": "DEAD", "cancel": "CANCELED", "lost lease": "RUNNING"}[reason]
    until(lambda: database.states(neighbor, task) == ["COMPLETED", expected])
    assert database.history(neighbor) == []
    if reason == "timeout":
        assert "await wait_for(until)" in database.value("SELECT traceback FROM dhara_attempt")
    assert worker.stop() == 0


@pytest.mark.parametrize("how", ["loop", "interpreter"])
def test_a_task_that_blocks_the_child_does_not_time_out_its_neighbor(start, database, add, how):
    neighbor, blocker = add("waits", "neighbor", timeout=4.0), add("blocks", how)
    worker = start()
    where(database, "blocks")
    mark(database, "go")
    until(lambda: database.states(neighbor) == ["COMPLETED"])
    assert database.history(neighbor) == database.history(blocker) == ["LOST"]
    worker.says("a function has blocked its event loop")


@pytest.mark.parametrize("name", ["ablock", "astubborn"])
def test_a_child_whose_function_does_not_stop_at_its_timeout_is_killed(start, database, name):
    task = database.add(name, "stuck", 600, lost=1, timeout=2.0, max_attempts=2, failures=1)
    worker = start()
    child = where(database, "stuck")
    until(lambda: database.states(task) == ["DEAD"] and not lives(child))
    assert database.history(task) == ["TIMED_OUT"]
    assert worker.stop() == 0


def test_without_a_child_only_a_few_coroutines_run_in_the_worker(start, database, add, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import os, sys\nif 'dhara-child' in sys.orig_argv: os._exit(9)\n")
    for _ in range(6):
        add("waits", "exposed")
    worker = start(DHARA_MAX_SUSPECTS=2, PYTHONPATH=f"{tmp_path}:{PROJECT}")
    until(lambda: database.effects("exposed") >= 2)
    for_as_long_as(1, lambda: processes_of(database, "exposed") == [worker.pid] * 2)
    mark(database, "go")
    until(lambda: database.states() == {"COMPLETED"})


def test_progress_checkpoints_logs_and_errors_reach_the_task_and_the_child_exits_in_order(start, database, add):
    task = add("reports", max_attempts=2, failures=1)
    worker = start()
    assert where(database, "reported") in children_of(worker)
    until(lambda: database.task(task)["progress"])
    assert database.task(task)["checkpoint"] == {"at": 1}
    assert 'await wait_for("go")' in ask(database, task)["stack"]
    mark(database, "go")
    until(lambda: database.states(task) == ["DEAD"])
    assert database.task(task)["error_class"] == "builtins.ValueError"
    until(lambda: "a line" in str(database.rows("SELECT * FROM dhara_log")))
    assert worker.stop() == 0
    assert "the child has stopped" in worker.log


def test_a_stopping_worker_interrupts_the_shared_runs_and_lets_them_clean_up(start, database, add):
    task = add("waits", "interrupted")
    worker = start("--drain-timeout", "0")
    child = where(database, "interrupted")
    assert worker.stop() == 0
    row = database.task(task)
    assert (row["state"], row["lost"], row["interrupted"]) == ("PENDING", 1, 1)
    assert (database.effects("interrupted cleaned up"), lives(child)) == (1, False)


def test_a_stopping_worker_kills_a_shared_child_that_does_not_stop(start, database):
    task = database.add("astubborn", "stuck", 600, lost=1)
    worker = start("--drain-timeout", "0")
    child = where(database, "stuck")
    assert worker.stop() == 0
    row = database.task(task)
    assert (row["state"], row["lost"], row["interrupted"], lives(child)) == ("PENDING", 1, 1, False)
