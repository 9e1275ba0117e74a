"""Suspects, the tasks that were running when a worker died, run in a separate child process, even if async."""

import pytest

from django_dhara import cancel
from django_dhara.conf import Options
from django_dhara.run.processes import process_executor
from django_dhara.run.processes.child_starter import ChildStarter
from tests.support.children import lives, where
from tests.support.commands import ask
from tests.support.polling import NEVER, until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("both_start_methods")]


@pytest.mark.parametrize("name", ["obey", "aobey"])
def test_a_suspect_runs_in_a_child_process_and_can_be_canceled(crew, database, name):
    worker = crew.start()
    task = database.add("", "raise", function=f"tests.app.stops.{name}", lost=1)
    assert where(database, "raise") != worker.pid
    assert cancel(task) == "requested"
    until(lambda: database.states(task) == ["CANCELED"])
    assert database.effects("raise heard") == 1


@pytest.mark.parametrize(("name", "line"), [("nap", "time.sleep(seconds)"), ("anap", "await asyncio.sleep(seconds)")])
def test_a_suspect_shows_its_stack_and_is_killed_at_its_timeout(crew, database, name, line):
    crew.start()
    task = database.add(name, "here", NEVER, timeout=2.5, max_attempts=1, lost=1)
    until(lambda: database.effects("here") == 1)
    told = ask(database, task)
    assert told["where"].startswith("child process")
    assert line in told["stack"]
    until(lambda: database.history(task) == ["TIMED_OUT"])
    assert line in database.value("SELECT traceback FROM dhara_attempt")


@pytest.mark.parametrize("reason", ["idle", "closed"])
def test_extra_children_exit(transactional_db, monkeypatch, reason):
    failures = []
    pool = process_executor.ProcessExecutor(
        0, print, pytest.fail, wake=lambda: None, fail=failures.append, starter=ChildStarter(Options())
    )
    assert pool.start_extra_children(2)
    until(lambda: len(pool.children) == 2)
    assert (pool.is_ready, pool.slots) == (False, 0)
    pids = pool.children
    monkeypatch.setattr(process_executor, "EXTRA_IDLE_SECONDS", 0) if reason == "idle" else pool.close()
    until(lambda: not any(map(lives, pids)) and not pool.extra_slots)
    assert failures == []
