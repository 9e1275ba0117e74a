"""After a first loss, suspects run concurrently in separate child processes. A normal end clears the suspicion."""

from uuid import UUID

import pytest

from tests.app import suspected
from tests.support.children import where
from tests.support.polling import until

pytestmark = pytest.mark.thorough


def add(database, function, *args, **columns):
    task = UUID(function.using(run_after=3600).enqueue(*args).id)
    changes = "".join(f", {name} = %s" for name in columns)
    database.rows(f"UPDATE dhara_task SET run_at = now(){changes} WHERE id = %s", *columns.values(), task)
    return task


def running(database):
    return database.value("SELECT count(*) FROM dhara_task WHERE state = 'RUNNING'")


def pass_by(database):
    """Run an ordinary task, which proves that the worker has made a claim since the suspects were added."""
    task = database.add("count", "ordinary")
    until(lambda: database.states(task) == ["COMPLETED"])


@pytest.mark.parametrize(
    ("function", "flags"),
    [
        (suspected.wait, ()),
        (suspected.wait_in_line, ()),
        (suspected.wait, ("--processes", "4")),
    ],
    ids=["thread", "limit", "child"],
)
def test_suspects_run_side_by_side_up_to_a_bound(crew, database, tmp_path, function, flags):
    go = tmp_path / "go"
    tasks = [add(database, function, str(go), lost=1) for _ in range(4)]
    worker = crew.start(*flags, DHARA_MAX_SUSPECTS=3)
    # If a child takes too long to start, the worker runs the suspect itself.
    in_children = "SELECT count(*) FROM app_effect WHERE task = 'waits' AND worker <> %s"
    until(lambda: database.value(in_children, str(worker.pid)) >= 3)
    pass_by(database)
    pids = {int(pid) for (pid,) in database.rows("SELECT worker FROM app_effect WHERE task = 'waits'")}
    assert (running(database), len(pids - {worker.pid})) == (3, 3)
    go.touch()
    until(lambda: set(database.states(*tasks)) == {"COMPLETED"})


@pytest.mark.parametrize(
    ("function", "lost"), [(suspected.wait, 2), (suspected.wait_in_line, 2), (suspected.wait.using(max_lost=2), 1)]
)
def test_suspects_run_one_at_a_time_after_a_second_loss_or_when_close_to_max_lost(
    crew, database, tmp_path, function, lost
):
    go = tmp_path / "go"
    tasks = [add(database, function, str(go), lost=lost) for _ in range(3)]
    crew.start()
    until(lambda: database.effects("waits"))
    first_loss = add(database, suspected.wait, str(go), lost=1)
    until(lambda: database.states(first_loss) == ["RUNNING"])
    assert database.states(*tasks).count("RUNNING") == 1
    go.touch()
    until(lambda: database.states() == {"COMPLETED"})


@pytest.mark.parametrize(("how", "is_cleared"), [("snooze", True), ("fail", True), ("exit", False)])
def test_a_task_is_no_longer_a_suspect_after_a_run_ends_normally(crew, database, how, is_cleared):
    task = add(database, suspected.end_first_run.using(metadata={"own": 1}), how, lost=2)
    worker = crew.start()
    until(lambda: database.states(task) == ["COMPLETED"])
    assert where(database, "first") != worker.pid
    assert (where(database, "second") == worker.pid) is is_cleared
    assert (database.task(task)["lost"], database.task(task)["result"]) == (2, {"own": 1})
