"""The logs of runs on real workers: on threads, on the event loop and in child processes."""

import pytest

from django_dhara import enqueue_many
from django_dhara.models import RunLog
from tests.app import logging_tasks as tasks
from tests.support.logs import logged
from tests.support.polling import NEVER, TIMEOUT, until

pytestmark = pytest.mark.thorough


def logs_of(result):
    """The lease numbers vary, because a busy worker hands tasks back."""
    return [*logged(result).values()]


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
def test_each_failed_run_keeps_its_own_lines(crew, database, flags):
    """There are enough tasks for a child process to get them in batches."""
    many = enqueue_many([tasks.say.bind(f"{n} a", f"{n} b", fails=n % 2 == 0) for n in range(30)])
    coroutines = {name: tasks.take_turns.enqueue(name) for name in "xy"}
    atomic, delegating = tasks.say_and_roll_back.enqueue(), tasks.delegate.enqueue()
    hanging, flooding = tasks.hang.using(timeout=0.3).enqueue(), tasks.flood.enqueue()
    worker = crew.run("dhara_worker", "--burst", *flags, DHARA_LONG_RUN_SECONDS=600, DHARA_TEST_LOGGING="none")
    assert worker.ends() == 0
    assert [*map(logs_of, many)] == [[] if n % 2 else [[f"{n} a", f"{n} b"]] for n in range(30)]
    for name, result in coroutines.items():
        assert logs_of(result) == [[f"{name} {n}{where}" for n in range(3) for where in ("", " on a thread")]]
    assert (logs_of(atomic), database.effects()) == ([["before the rollback"]], 0)
    assert logs_of(delegating) == [["with the context", "exit code 0"]]
    assert (logs_of(hanging), database.history(hanging.id)) == ([["calling the carrier"]], ["TIMED_OUT"])
    assert database.task(flooding.id)["error_class"] == "django_dhara.errors.SoftTimeout"
    assert worker.log.count("calling the carrier") == 1  # from `logging.lastResort`


def test_a_task_that_waits_for_its_retry_has_the_log_of_its_failure(crew, database):
    result = tasks.say_and_retry_later.enqueue("first", "last")
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert (database.states(), logs_of(result)) == ({"PENDING"}, [["first", "last"]])
    assert RunLog.objects.values_list("is_complete", "has_failed").get() == (True, True)


def test_a_log_is_live_and_a_locked_log_table_holds_up_no_task(crew, database):
    """With this lease, a statement that waited for the lock would block the worker for eight seconds."""
    worker = crew.start(DHARA_LONG_RUN_SECONDS=0, DHARA_LEASE_SECONDS=NEVER)
    waiting = tasks.wait_until_stopping.enqueue()
    until(lambda: logged(waiting) == {1: ["waiting"]})
    assert (database.states(), RunLog.objects.get().is_complete) == ({"RUNNING"}, False)
    assert len(database.sessions("dhara %")) <= 2
    with database.connection.transaction():
        database.rows("LOCK TABLE dhara_log")
        first = tasks.say.enqueue("first", fails=False)
        worker.says('could not obtain lock on relation "dhara_log"')
        tasks.say.enqueue(fails=False).wait(TIMEOUT)
    assert worker.stop() == 0
    assert (logged(first), logged(waiting)) == ({1: ["first"]}, {1: ["waiting", "stopping"]})
    assert not RunLog.objects.filter(is_complete=False).exists()
