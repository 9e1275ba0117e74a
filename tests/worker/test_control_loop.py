"""How the control loop handles an outage and a shutdown."""

from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from math import inf
from unittest.mock import Mock

import pytest
from psycopg import errors

from django_dhara.compat import task_backends
from django_dhara.database.session import Disconnected
from django_dhara.lifecycle import QueueSelection, SettleResult
from django_dhara.maintenance.memory_limit import MemoryLimit
from django_dhara.states import Completed, State
from django_dhara.worker import Worker, loop
from tests.support.runs import a_run


@pytest.fixture
def worker():
    """A worker that is not running, and never connects."""
    backend = task_backends["default"]
    worker = Worker(backend, backend.settings, QueueSelection("default"))
    worker._connector = Mock()
    with closing(worker._waker), closing(worker._runs):
        yield worker


@pytest.mark.parametrize(
    ("cause", "is_shortage"),
    [(errors.DiskFull, True), (errors.TooManyConnections, True), (errors.AdminShutdown, False), (OSError, False)],
)
def test_services_are_told_about_a_shortage_but_not_about_other_outages(worker, cause, is_shortage):
    error, worker.services = Disconnected(), [Mock(), Mock()]
    error.__cause__, worker._connector.seen_at = cause(), 0.0
    worker._on_disconnected(error)
    assert [service.on_shortage.called for service in worker.services] == [is_shortage] * 2


@pytest.mark.parametrize("has_finished", [False, True])
def test_a_stopping_worker_sleeps_only_while_the_settle_thread_is_writing(worker, monkeypatch, has_finished):
    def process_finished_job():
        worker._runs.endings = []

    monkeypatch.setattr(loop, "monotonic", lambda: 0.0)
    worker._session, worker._leases, worker.registration, worker._waker._select = Mock(), Mock(), Mock(), Mock()
    worker._runs = Mock(endings=["an outcome"])
    worker._settler, worker._settle_thread = Mock(due_at=Mock(return_value=inf)), Mock(has_finished_job=has_finished)
    worker._settler.process_finished_job.side_effect = process_finished_job
    worker._settle_remaining(Mock())
    assert worker._waker._select.call_count == (0 if has_finished else 1)


@pytest.mark.parametrize(
    ("is_open", "is_late", "mismatch", "ticks", "due_at"),
    [
        (False, False, "", "NOTHING", 9),
        (True, True, "", "NOTHING DATABASE renew", 8),
        (True, False, "a copy", "NOTHING DATABASE renew FRESH_LEASES renew renew FRESH_LEASES", 7),
        (True, False, "", "NOTHING DATABASE renew FRESH_LEASES renew OWN_DATABASE renew FRESH_LEASES", 6),
    ],
)
def test_a_duty_runs_and_wakes_the_loop_only_if_it_has_what_it_needs(worker, is_open, is_late, mismatch, ticks, due_at):
    worker._guard.mismatch = mismatch
    order = [min(duty.needs, loop.Needs.FRESH_LEASES) for duty in worker._duties]  # only these end an iteration
    assert order == sorted(order)
    calls, kinds = [], [*loop.Needs, loop.Needs.FRESH_LEASES]
    worker._duties = [loop.Duty(each, partial(calls.append, each.name), partial(float, 9 - each)) for each in kinds]
    worker._session = Mock(is_open=is_open)
    worker._leases = Mock(is_late=is_late, due_at=0, renew=lambda execute: calls.append("renew"))
    worker._iterate()
    assert (calls, worker._next_due_at()) == (ticks.split(), due_at)


def test_a_worker_is_unhealthy_until_it_has_once_been_able_to_use_the_database(worker):
    worker.heartbeat_file, worker._leases, worker._guard = Mock(), Mock(), Mock(mismatch="")
    worker._connector.is_registered = False
    worker._on_disconnected(Disconnected())
    worker._on_reconnected()
    assert [bool(call.args[0]) for call in worker.heartbeat_file.report.mock_calls] == [True, False]


def test_a_full_worker_exits_cleanly_even_if_it_has_handed_back_all_its_tasks(worker, monkeypatch):
    """The children that it has started for suspects still use memory."""
    monkeypatch.setattr("django_dhara.health.memory.resident", lambda children: 10**9)
    monkeypatch.setattr(worker._runs.dispatcher, "start", Mock())
    worker.options = replace(worker.options, max_memory_mb=100)
    worker._runs.take([a_run().claim], inf)
    worker._runs.release()
    worker._settler._on_results(worker._runs.runs, [SettleResult(State.PENDING)])
    MemoryLimit(worker).tick(Mock())
    assert (worker.exit_code, worker.get_state().is_draining) == (0, True)


def test_a_service_that_has_failed_is_tried_again_after_a_pause(worker, monkeypatch):
    service = Mock(due_at=1.0, tick=Mock(side_effect=[errors.UndefinedTable, None]))
    worker._guard = Mock()
    duty = worker._duty_for(service)
    monkeypatch.setattr(loop, "monotonic", lambda: 5.0)
    with pytest.raises(errors.UndefinedTable):
        duty.tick()
    duty.tick()
    assert (service.tick.call_count, service.due_at, duty.due_at()) == (1, 1.0, 5.0 + loop.BUSY_SECONDS)
    monkeypatch.setattr(loop, "monotonic", lambda: 6.0)
    duty.tick()
    assert (service.tick.call_count, duty.due_at()) == (2, 1.0)


@pytest.mark.parametrize(("failures", "has_outcomes", "tries"), [(1, True, 2), (2, True, 2), (1, False, 1)])
def test_the_last_outcomes_get_a_second_try_on_a_new_session(worker, failures, has_outcomes, tries):
    finish = Mock(side_effect=[Disconnected()] * failures + [None])
    worker._session, worker._leases, worker._runs = Mock(), Mock(), Mock(endings=["an outcome"] * has_outcomes)
    worker._duties = [loop.Duty(loop.Needs.DATABASE, Mock(), finish=finish)]
    with pytest.raises(Disconnected) if failures == tries else nullcontext():
        worker._finish_duties()
    assert finish.call_count == worker._session.open.call_count == tries


def test_a_function_that_outlasts_its_worker_gets_a_warning(worker, monkeypatch):
    monkeypatch.setattr(worker._runs, "interrupt", Mock())
    monkeypatch.setattr(worker._runs.dispatcher, "start", Mock())
    monkeypatch.setattr(worker._runs.dispatcher, "executor_of", Mock())
    worker._runs.take([a_run().claim], inf)
    [run] = worker._runs.runs
    worker._runs.release()
    assert [each.kind for each in run.warnings] == ["cleanup_unfinished"]


def test_a_function_that_has_just_returned_is_not_interrupted(worker, monkeypatch):
    monkeypatch.setattr(worker._runs.dispatcher, "start", Mock())
    worker._runs.take([a_run().claim], inf)
    [run] = worker._runs.runs
    run.started, run.outcome = 1.0, Completed("7")
    worker._runs._on_ended(run)
    worker._runs.release()
    assert worker._runs.endings[run].outcome == Completed("7")


@pytest.mark.parametrize("is_late", [False, True])
def test_notifications_wake_the_loop_only_if_it_can_read_them(worker, is_late):
    worker._session, worker._leases, worker._listening = Mock(), Mock(is_late=is_late), Mock(socket=7)
    worker._iterate, worker._shut_down, worker._waker.sleep_until = Mock(), Mock(), Mock()
    worker._is_done = Mock(side_effect=[False, False, True])
    worker._serve()
    assert worker._waker.sleep_until.call_args.args[1] == (None if is_late else 7)
