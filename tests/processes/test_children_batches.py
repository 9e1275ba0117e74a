"""A child process receives short runs in batches. Whatever happens to one run, the others run once and unharmed."""

import json
import signal
from pathlib import Path

import pytest

from tests.support.children import cancel
from tests.support.polling import until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("both_start_methods")]

NAMES = "abcdefgh"
#: The position of the run that misbehaves.
MIDDLE = 3


class Batches:
    """Starts a worker with child processes, and gives it tasks of `tests/app/batched.py`."""

    def __init__(self, crew, path):
        self.crew, self.database, self.path = crew, crew.database, path
        path.touch()

    def start(self, *flags, function="step", **env):
        """Start a worker, and let it learn that the function is short."""
        self.function = f"tests.app.batched.{function}"
        worker = self.crew.start("--processes", "1", *flags, DHARA_TEST_BATCHES=1, **env)
        self.wait_until_done(self.add({"first": ""}))
        [self.first_run] = self.runs()
        self.path.write_text("")
        return worker

    def add(self, actions, columns=None):
        """Add a task for each name, in one transaction. `columns` holds further values by name."""
        with self.database.connection.transaction():
            return [
                self.database.add(
                    "",
                    str(self.path),
                    name,
                    action,
                    function=self.function,
                    run_at=self.database.value("SELECT clock_timestamp() - interval '1 min'"),
                    **(columns or {}).get(name, {}),
                )
                for name, action in actions.items()
            ]

    def add_around(self, action, **columns):
        """Add tasks of which the middle one has this action. Return that task, and the others."""
        name = NAMES[MIDDLE]
        tasks = self.add({**dict.fromkeys(NAMES, ""), name: action}, {name: columns})
        run = until(lambda: self.run(name))
        assert run["before"] > 0 < run["after"], "the run is not in the middle of a batch"
        return tasks.pop(MIDDLE), tasks

    def runs(self):
        return [json.loads(line) for line in self.path.read_text().split("\n")[:-1]]

    def run(self, name):
        return next((run for run in self.runs() if run["name"] == name), None)

    def let_go(self):
        Path(f"{self.path}.go").touch()

    def wait_until_done(self, tasks):
        until(lambda: set(self.database.states(*tasks)) == {"COMPLETED"})

    def assert_unharmed(self, tasks):
        self.wait_until_done(tasks)
        used = "SELECT sum(failures + lost + interrupted) FROM dhara_task WHERE id = ANY(%s)"
        assert self.database.value(used, tasks) == 0
        names = [run["name"] for run in self.runs() if run["name"] in NAMES and run["name"] != NAMES[MIDDLE]]
        assert sorted(names) == [name for name in NAMES if name != NAMES[MIDDLE]]


@pytest.fixture
def batches(crew, tmp_path):
    return Batches(crew, tmp_path / "runs")


def errors(database, task):
    return {name for (name,) in database.rows("SELECT error_class FROM dhara_attempt WHERE task_id = %s", task)}


def test_a_crash_fails_only_its_own_run(batches, database):
    batches.start()
    task, others = batches.add_around("crash")
    batches.assert_unharmed(others)
    assert errors(database, task) == {"django_dhara.errors.ChildDied"}
    assert "".join(database.task(other)["result"] for other in others) == "abcefgh"


def test_the_rest_of_a_batch_moves_on_from_a_slow_run(batches, crew, database):
    batches.start()
    task, others = batches.add_around("wait")
    batches.wait_until_done(others[:MIDDLE])
    crew.start("--processes", "1")
    batches.assert_unharmed(others)
    assert database.states(task) == ["RUNNING"]
    batches.let_go()
    batches.wait_until_done([task])


def test_a_timeout_fails_only_its_own_run(batches, database):
    batches.start()
    task, others = batches.add_around("wait", timeout=1)
    batches.assert_unharmed(others)
    assert database.history(task)[0] == "TIMED_OUT"


def test_a_cancellation_stops_only_its_own_run(batches, crew, database):
    worker = batches.start()
    task, others = batches.add_around("wait")
    cancel(database, task, crew.id_of(worker))
    batches.assert_unharmed(others)
    assert database.states(task) == ["CANCELED"]
    assert {run["pid"] for run in batches.runs()} == {batches.run("canceled")["pid"]}


def test_a_drain_returns_the_rest_and_a_second_signal_interrupts_only_the_current_run(batches, database):
    worker = batches.start()
    task, others = batches.add_around("wait")
    worker.signal(signal.SIGTERM)
    until(lambda: database.states(task, *others) == ["RUNNING"] + ["COMPLETED"] * 3 + ["PENDING"] * 4)
    worker.interrupt()
    assert database.rows("SELECT id, state FROM dhara_task WHERE failures + lost + interrupted > 0") == [
        (task, "PENDING")
    ]
    assert [run["name"] for run in batches.runs()] == [*"abcd", "canceled"]


@pytest.mark.parametrize("action", ["freeze wait", "freeze large"])
def test_no_run_of_a_batch_starts_after_the_lease_of_a_frozen_worker(batches, database, action):
    """With a large result, the child already has the next run's token while it waits for the worker to read."""
    worker = batches.start(DHARA_LEASE_SECONDS=1)
    task, others = batches.add_around(action)
    until(lambda: database.value("SELECT lease_until < now() FROM dhara_task WHERE id = %s", others[-1]))
    batches.let_go()
    worker.signal(signal.SIGCONT)
    batches.wait_until_done([task, *others])
    batch = batches.run("d")["batch"]
    assert [run["name"] for run in batches.runs() if run["batch"] == batch][-1] == "d"


def test_progress_checkpoints_and_large_results_reach_their_own_tasks(batches, database):
    batches.start()
    for action, column, value in [
        ("progress wait", "progress", "d"),
        ("checkpoint", "checkpoint", "d"),
        ("large", "result", "d" * 400_000),
    ]:
        task, others = batches.add_around(action)
        until(lambda: database.task(task)[column] == value)  # noqa: B023 - called at once
        batches.let_go()
        batches.assert_unharmed(others)
        assert value not in [database.task(other)[column] for other in others]
        batches.wait_until_done([task])
        batches.path.write_text("")


def test_atomic_runs_commit_once_although_their_child_crashes(batches, database):
    batches.start(function="atomic_step")
    task, others = batches.add_around("crash")
    batches.assert_unharmed(others)
    assert [database.effects(name) for name in NAMES] == [1, 1, 1, 0, 1, 1, 1, 1]
    assert errors(database, task) == {"django_dhara.errors.ChildDied"}


def test_a_batch_does_not_bypass_limits(batches, database):
    """These tasks are inserted without their limit keys, so each is put on hold first."""
    batches.start(function="limited_step")
    batches.assert_unharmed(batches.add(dict.fromkeys(NAMES, "")))
    assert any(run["after"] for run in batches.runs()), "no batch was formed"
    assert database.value("SELECT bool_and(line IS NOT NULL) FROM dhara_task")


def test_a_batch_does_not_exceed_the_tasks_that_a_child_has_left(batches):
    batches.start("--max-tasks-per-child", "6")
    _, others = batches.add_around("")
    batches.assert_unharmed(others)
    old_child = batches.first_run["pid"]
    assert [run["name"] for run in batches.runs() if run["pid"] == old_child] == list("abcde")


def test_some_tasks_are_never_part_of_a_batch(batches, database):
    batches.start()
    columns = {
        "one attempt": {"max_attempts": 1},
        "one loss": {"metadata": '{"dhara.options": {"max_lost": 1}}'},
        "short timeout": {"timeout": 0.9},
        "x" * 20_000: {},
        "expired": {"expires_at": database.value("SELECT now()")},
    }
    for name, values in columns.items():
        batches.path.write_text("")
        tasks = batches.add(dict.fromkeys([*"abc", name, *"efg"], ""), {name: values})
        task = tasks.pop(MIDDLE)
        batches.wait_until_done(tasks)
        assert any(run["after"] for run in batches.runs()), "no batch was formed"
        if name == "expired":
            until(lambda task=task: database.states(task) == ["CANCELED"])
            assert batches.run(name) is None
        else:
            assert (batches.run(name)["before"], batches.run(name)["after"]) == (0, 0), name[:20]
