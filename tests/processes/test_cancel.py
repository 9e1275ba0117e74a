"""A cancel promptly reaches a running function wherever it runs, and the task ends in the documented state."""

import signal

import pytest

from django_dhara import cancel
from tests.app.stops import HOWS
from tests.support.children import lives, where
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = pytest.mark.thorough

#: For each way of running functions: the worker's flags, and a function that reacts to a cancel.
WAYS = {"threads": ([], "obey"), "event loop": ([], "aobey"), "processes": (["--processes", "6"], "obey")}
from_stops = "tests.app.stops.{}".format


def add(database, name, *args, **columns):
    return database.add(name, *args, function=from_stops(name), **columns)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("notify", ["true", "false"])
def test_a_running_function_is_notified_of_a_cancel_promptly(crew, database, way, notify):  # G06
    flags, name = WAYS[way]
    before = add(database, name, "return")
    crew.start(*flags, DHARA_NOTIFY=notify, DHARA_POLL_SECONDS=NEVER, DHARA_LEASE_SECONDS=NEVER)
    until(lambda: database.effects("return") == 1)
    assert cancel(before) == "requested"
    until(lambda: database.effects("return heard") == 1)
    until(lambda: database.states(before) == ["CANCELED"])


@pytest.mark.parametrize("way", WAYS)
def test_a_run_that_has_seen_its_cancel_is_canceled_however_it_ends(crew, database, way):  # G01, G02
    flags, name = WAYS[way]
    worker = crew.start(*flags)
    tasks = {how: add(database, name, how) for how in HOWS}
    until(lambda: all(database.effects(how) == 1 for how in HOWS))
    leases = {how: database.task(task)["lease"] for how, task in tasks.items()}
    assert {cancel(task) for task in tasks.values()} == {"requested"}
    until(lambda: not {"PENDING", "RUNNING"} & database.states())
    for how, task in tasks.items():
        assert database.states(task) == ["CANCELED"], how
        assert (database.effects(how), database.effects(f"{how} heard")) == (1, 1), how
        assert database.task(task)["lease"] == leases[how], how
        assert cancel(task) == "finished"
    assert worker.stop() == 0
    counted = database.rows("SELECT sum(completed), sum(failed), sum(canceled) FROM dhara_minute")
    assert counted == [(0, 0, len(HOWS))], "a cancel is no failure of the function"
    worker.says("run(s), 0 failed")


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
@pytest.mark.parametrize("how", ["timeout", "stop", "rescue"])
def test_a_canceled_task_is_not_retried_after_a_timeout_stop_or_rescue(crew, database, flags, how):  # G02
    env = {"DHARA_CANCEL_SECONDS": NEVER}
    worker = crew.start(*flags, "--drain-timeout", "0", **env)
    task = add(database, "be_deaf", "deaf", **({"timeout": 2.0} if how == "timeout" else {}))
    until(lambda: database.effects("deaf") == 1)
    lease = database.task(task)["lease"]
    assert cancel(task) == "requested"
    if how == "stop":
        worker.signal(signal.SIGTERM)
    elif how == "rescue":
        crew.rescue(worker)
        crew.start(*flags, **env)
    until(lambda: database.states(task) == ["CANCELED"])
    for_as_long_as(0.5, lambda: database.effects("deaf") == 1)
    assert database.task(task)["lease"] == lease
    assert database.history(task) == {"timeout": ["TIMED_OUT"], "stop": [], "rescue": ["LOST"]}[how]


def test_a_child_that_ignores_a_cancel_is_killed_after_the_grace_period(crew, database):
    crew.start("--processes", "1", DHARA_CANCEL_SECONDS=1.5)
    task = add(database, "be_deaf", "deaf")
    child, lease = where(database, "deaf"), database.task(task)["lease"]
    began = database.value("SELECT extract(epoch FROM clock_timestamp())")
    assert cancel(task) == "requested"
    until(lambda: database.states(task) == ["CANCELED"])
    assert database.value("SELECT extract(epoch FROM finished_at) - %s FROM dhara_task", began) >= 1.5
    until(lambda: not lives(child))
    row = database.task(task)
    assert (row["lease"], row["lost"], row["interrupted"]) == (lease, 0, 0)
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])


def test_a_canceled_function_in_a_child_can_clean_up_during_the_grace_period(crew, database):
    crew.start("--processes", "1", DHARA_CANCEL_SECONDS=NEVER)
    task = add(database, "clean_up", "sleeps", 1.0)
    child = where(database, "sleeps")
    assert cancel(task) == "requested"
    until(lambda: database.states(task) == ["CANCELED"])
    assert database.effects("sleeps cleaned") == 1
    assert lives(child)


def test_a_cancel_leaves_the_connection_of_a_child_usable(crew, database):
    """Cancel one long query, then loops of short ones, where the cancel arrives at a random point."""
    crew.start("--processes", "1", DHARA_CANCEL_SECONDS=NEVER)
    for number, seconds in enumerate([NEVER, *[0] * 8]):
        task = database.add("", str(number), seconds, function="tests.app.stops.query_until_canceled")
        until(lambda number=number: database.effects(f"{number} began"))
        cancel(str(task))
        until(lambda task=task: database.states(task) == ["CANCELED"])
        assert database.effects(f"{number} cleaned up") == 1
