"""Suspects, the tasks that were running when a worker died, run in a separate child process, even if async."""

from time import monotonic

import pytest

from django_dhara import cancel
from django_dhara.run import suspects
from tests.support.children import lives, where
from tests.support.commands import ask
from tests.support.polling import until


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
    task = database.add(name, "here", 30.0, timeout=2.5, max_attempts=1, lost=1)
    until(lambda: database.effects("here") == 1)
    told = ask(database, task)
    assert told["where"].startswith("child process")
    assert line in told["stack"]
    until(lambda: database.history(task) == ["TIMED_OUT"])
    assert line in database.value("SELECT traceback FROM dhara_attempt")


def test_an_idle_suspect_process_exits(transactional_db):
    failures = []
    place = suspects.SuspectProcess(lambda run: None, ring=lambda: None, fail=failures.append, max_tasks=0)
    assert place.open()
    [pid] = until(lambda: place.children)
    assert place.check(monotonic() + suspects.IDLE_SECONDS / 2, is_busy=False) == []
    assert place.children == [pid]
    place.check(monotonic() + suspects.IDLE_SECONDS + 1, is_busy=False)
    until(lambda: not lives(pid))
    assert failures == []
