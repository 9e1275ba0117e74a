"""While a C call holds the GIL, a backup process renews the leases, unless the worker is frozen or dead."""

import os
import signal

import pytest

from tests.support.children import children_of, lives
from tests.support.polling import for_as_long_as, until
from tests.support.processes import url_of

pytestmark = pytest.mark.thorough

#: Long enough for the other process to connect on a busy machine.
LEASE = {"DHARA_LEASE_SECONDS": 4}


@pytest.mark.parametrize("name", ["hold_interpreter", "ahold_interpreter"])
def test_a_run_survives_holding_the_gil_for_longer_than_a_lease(crew, database, name):
    holder = crew.start(**LEASE)
    neighbour = database.add("doze", "neighbour", 3.0)
    until(lambda: database.effects("neighbour") == 1)
    task = database.add("", name, 11.0, function=f"tests.app.faults.{name}")
    until(lambda: database.effects(name) == 1)
    crew.start(**LEASE)
    until(lambda: database.states(task, neighbour) == ["COMPLETED"] * 2)
    assert [database.task(id_)["lease"] for id_ in (task, neighbour)] == [1, 1]
    assert holder.stop() == 0


def test_a_run_that_holds_the_gil_keeps_its_lease_until_its_timeout(crew, database):
    crew.start(**LEASE)
    task = database.add("", "holds", 25.0, function="tests.app.faults.hold_interpreter", timeout=9, max_attempts=1)
    until(lambda: database.effects("holds") == 1)
    crew.start(**LEASE)
    until(lambda: database.states(task) == ["DEAD"])
    row = database.task(task)
    assert database.history(task) == ["LOST"]
    assert (row["finished_at"] - row["started_at"]).total_seconds() > 9


def test_the_backup_does_not_renew_the_leases_of_a_frozen_worker(crew, database):
    holder = crew.start(**LEASE)
    task = database.add("", "holds", 10.0, function="tests.app.faults.hold_interpreter")
    until(lambda: database.sessions("dhara lease%"))
    with holder.frozen():
        crew.start(**LEASE)
        until(lambda: database.task(task)["lease"] == 2)
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["lost"] == 1


def test_the_backup_process_starts_and_ends_with_the_worker(crew):
    worker = crew.start()
    [standin] = until(lambda: children_of(worker))
    worker.signal(signal.SIGKILL)
    until(lambda: not lives(standin))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "SIGTERM"])
def test_the_backup_process_survives_a_stop_signal_while_it_starts(crew, database, number):
    # Without the URL, the embedded server's engine would start programs of its own at just this moment.
    worker = crew.run("dhara_worker", DATABASE_URL=url_of(database.parameters))
    [standin] = until(lambda: children_of(worker), pause=0.001)

    def survives():
        os.kill(standin, number)
        return lives(standin)

    for_as_long_as(1, survives)
    assert "Traceback" not in worker.log
