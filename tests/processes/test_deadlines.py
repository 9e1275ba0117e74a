"""Real workers meet the deadlines in docs/guarantees.md."""

import pytest

from django_dhara import cancel
from tests.app import outlasting
from tests.app.models import Book
from tests.support.backlog import _FILL
from tests.support.polling import NEVER, SLACK, until

pytestmark = [pytest.mark.thorough, pytest.mark.deadline]


@pytest.mark.lease(3)
def test_the_task_of_a_dead_worker_is_rescued_within_a_lease_and_a_sweep(crew, database):
    victim = crew.start(DHARA_SWEEP_SECONDS=0.5)
    task = database.add("doze", "once", NEVER)
    until(lambda: database.effects("once"))
    crew.start("--queues", "idle", DHARA_SWEEP_SECONDS=0.5)
    until(lambda: database.value("SELECT grace_until < now() FROM dhara_reaper"))
    victim.kill()
    killed = database.value("SELECT now()")
    until(lambda: database.history(task) == ["LOST"])
    waited = (database.value("SELECT ended_at FROM dhara_attempt") - killed).total_seconds()
    assert 3 / 2 < waited < 3 + 0.5 + SLACK  # at least half of a lease is left at any time


def test_a_task_goes_back_to_the_queue_when_its_drain_time_has_ended(crew, database):
    worker = crew.start(DHARA_DRAIN_SECONDS=2)
    task = database.add("anap", "once", NEVER)
    until(lambda: database.effects("once"))
    signaled = database.value("SELECT now()")
    assert worker.stop() == 0
    assert database.states(task) == ["PENDING"]
    assert 2 <= (database.value("SELECT stopped_at FROM dhara_worker") - signaled).total_seconds() < 2 + SLACK


def test_a_lost_notification_delays_a_task_by_one_poll_at_most(crew, database):
    crew.start(DHARA_POLL_SECONDS=2, DHARA_SWEEP_SECONDS=NEVER)
    idle_from = database.value("SELECT now() + interval '1 s'")  # a worker claims several times when it starts
    until(lambda: database.clients("query ~ '^/. dhara:claim' AND state = 'idle' AND query_start > %s", idle_from))
    database.rows(_FILL.format(count=1))  # right after a poll, and without a NOTIFY
    until(lambda: database.states() == {"COMPLETED"})
    assert 1 < database.value("SELECT extract(epoch FROM started_at - enqueued_at) FROM dhara_task") < 2 + SLACK


def test_a_spare_connection_is_closed_after_half_a_second(crew, database):
    crew.start("--concurrency", "1")
    tasks = [database.add("session_pid") for _ in range(2)]  # a thread's first connection is never kept
    until(lambda: database.states() == {"COMPLETED"})
    spare = database.task(tasks[1])["result"]
    assert database.clients("pid = %s", spare), "the connection was not kept"
    until(lambda: not database.clients("pid = %s", spare), within=0.5 + SLACK)


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["thread", "child"])
@pytest.mark.parametrize("how", ["statement", "transaction"])
def test_the_locks_of_a_run_are_released_within_two_seconds_of_its_timeout(crew, database, flags, how):
    crew.start(*flags)
    outlasting.hold_row.using(timeout=1).enqueue(Book.objects.create().pk, how)
    locks = "SELECT count(*) FROM pg_locks WHERE relation = 'app_book'::regclass"
    until(lambda: database.value(locks))
    until(lambda: not database.value(locks), within=1 + 2)


@pytest.mark.parametrize("notify", ["true", "false"])
def test_a_function_hears_of_a_cancellation_within_a_second(crew, database, notify):
    task = database.add("until_told", "told", "canceled")
    crew.start(DHARA_NOTIFY=notify, DHARA_POLL_SECONDS=NEVER)
    until(lambda: database.effects("told"))
    assert cancel(task) == "requested"
    until(lambda: database.effects("told was told"), within=1 + SLACK)
