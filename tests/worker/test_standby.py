"""When a worker goes on standby, and when it listens again."""

from dataclasses import replace
from select import select
from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.database import notify, sql
from django_dhara.database.session import Busy, Session
from django_dhara.encoding.ids import new_worker_id
from django_dhara.lifecycle import QueueSelection
from django_dhara.worker import claims
from django_dhara.worker.claim import claim_scope, listening, standby
from django_dhara.worker.claim.prefetch import Demand
from tests.support.polling import until
from tests.support.rows import WORKER, a_task, ago, ahead
from tests.support.worker_rows import worker_row


class SteppedWorker:
    """Steps through the claims of a worker on real sessions, with fake clocks for the time and the CPU time."""

    def __init__(self):
        self.now, self.cpu_seconds = 100.0, 0.0
        self.runs = Mock(is_busy=False, dispatcher=Mock(free_slots=2))
        self.runs.demand.return_value = Demand(2, 0, [], frozenset({"plain"}))
        self.session = Session("default", "dhara test", deadline_seconds=15)

    def start(self):
        options = replace(task_backends["default"].settings, poll_seconds=60)
        self.session.open()
        self.listening = listening.ListeningSession(options, "default", "test")
        self.coordinator = claims.ClaimCoordinator(
            worker_row(id=new_worker_id()).id, QueueSelection("default"), options, self.runs, self.listening, Mock()
        )
        until(lambda: self.step(0) or self.listening.is_receiving)

    def step(self, seconds):
        self.now += seconds
        self.coordinator.claim(self.session)

    def notify(self, times=1, every=0.01):
        for _ in range(times):
            notify.send_on(sql.on("default"), "default", ["default"])
            if not self.listening.is_paused:
                assert select([self.listening.socket], [], [], 15)[0]
            self.step(every)

    @property
    def is_listening(self):
        """Whether the server says that the worker listens."""
        return bool(self.listening._session.execute("SELECT pg_listening_channels()"))

    @property
    def pause(self):
        return self.coordinator.due_at - self.now


@pytest.fixture
def worker(transactional_db, monkeypatch):
    worker = SteppedWorker()
    for module in (notify, claims, claim_scope, listening, standby):
        monkeypatch.setattr(module, "monotonic", lambda: worker.now)
    monkeypatch.setattr(standby, "process_time", lambda: worker.cpu_seconds)
    worker.start()
    yield worker
    worker.listening.close()
    worker.session.close()


def add_workers(count, **columns):
    for _ in range(count):
        worker_row(**columns)


@pytest.fixture
def on_standby(worker):
    add_workers(9)
    worker.notify(standby.EMPTY_CLAIMS + 1)
    assert not worker.is_listening
    return worker


@pytest.mark.parametrize(("size", "seconds"), [(5, 0.05), (40, 0.16), (130, 0.5)])
def test_the_poll_interval_on_standby_grows_with_the_group(worker, size, seconds):
    add_workers(size - 1)
    worker.notify(standby.EMPTY_CLAIMS + 1)
    worker.step(1.1 * seconds)
    assert not worker.is_listening
    assert worker.pause == pytest.approx(seconds, rel=0.101)


def test_only_live_workers_of_the_same_queues_count(worker):
    add_workers(standby.MIN_WORKERS - 2)
    for columns in ({"queues": ["mail"]}, {"exclude_queues": ["mail"]}, {"backend": "other"}):
        worker_row(**columns)
    for column in ("stopped_at", "draining_at", "heartbeat_at"):
        worker_row(**{column: ago(31)})
    worker.notify(2 * standby.EMPTY_CLAIMS)
    assert worker.is_listening


def test_rare_notifications_do_not_cause_standby(worker):
    add_workers(9)
    worker.notify(2 * standby.EMPTY_CLAIMS, every=0.1)
    assert worker.is_listening


def test_a_worker_that_gets_tasks_keeps_listening(worker):
    add_workers(9)
    for _ in range(3):
        a_task()
        worker.notify(standby.EMPTY_CLAIMS - 1)
        assert worker.is_listening


def test_a_worker_stays_dormant_after_it_has_claimed_a_new_task(on_standby, monkeypatch):
    monkeypatch.setattr(standby, "LATE_SECONDS", 60)
    a_task()
    on_standby.step(0.11)
    assert len(on_standby.runs.take.call_args.args[0]) == 1
    on_standby.step(0)
    assert not on_standby.is_listening


def test_a_worker_listens_again_after_it_has_claimed_a_task_that_had_to_wait(on_standby):
    a_task(enqueued_at=ago(0.03), run_at=ago(0.03))
    on_standby.step(0.11)
    on_standby.step(0)
    assert on_standby.is_listening
    assert on_standby.coordinator.rechecks_left  # a notification that it has missed may have suppressed the next ones


def test_standby_ends_by_itself(on_standby):
    on_standby.step(0.49 * standby.STANDBY_SECONDS)
    assert not on_standby.is_listening
    on_standby.step(1.02 * standby.STANDBY_SECONDS)
    assert on_standby.is_listening


def test_a_worker_on_standby_does_not_wake_for_a_task_that_becomes_due(on_standby):
    a_task(run_at=ahead(0.04))
    on_standby.step(0.11)
    assert on_standby.pause >= 0.044 or on_standby.runs.take.call_args.args[0]  # a slow machine finds it due


def test_a_worker_that_uses_a_core_is_on_standby_until_its_functions_end(worker):
    add_workers(9)
    worker.runs.is_busy = True
    worker.notify(every=0.1)
    assert worker.is_listening  # its functions only wait
    worker.cpu_seconds += 0.09
    worker.notify(every=0.1)
    assert not worker.is_listening
    a_task(enqueued_at=ago(0.03), run_at=ago(0.03))
    for _ in range(3):
        worker.cpu_seconds += 0.1
        worker.step(0.11)
    assert not worker.is_listening
    worker.runs.is_busy = False
    worker.step(0)
    assert worker.is_listening


def test_standby_does_not_make_the_self_test_fail(worker):
    worker.listening._listener.test(Mock())  # the token never arrives
    worker.listening.pause()
    worker.now += 1000
    worker.listening.open(worker.session)
    worker.now += 1000
    assert worker.listening.read_notified_queues() == []
    assert worker.listening.is_paused


def test_a_session_that_is_lost_on_standby_is_reopened_and_listens(on_standby):
    on_standby.session.execute(
        f"SELECT pg_terminate_backend({on_standby.listening._session.raw.info.backend_pid}, 5000)"
    )
    on_standby.listening.resume()
    assert on_standby.listening.socket is None
    on_standby.step(2)
    assert on_standby.is_listening


def test_a_notification_is_not_lost_if_the_group_cannot_be_counted(worker, monkeypatch):
    worker.runs.is_busy, worker.cpu_seconds = True, 1.0
    monkeypatch.setattr(worker.session, "execute", Mock(side_effect=Busy))
    with pytest.raises(Busy):
        worker.notify(every=0.1)
    assert worker.pause <= 0


@pytest.mark.parametrize(("chance", "seconds"), [(0, 15), (0.5, 30), (1, 45)])
def test_standby_without_a_task_lasts_30_seconds_on_average(monkeypatch, chance, seconds):
    monkeypatch.setattr(standby, "monotonic", clock := Mock(return_value=100))
    monkeypatch.setattr(standby.jitter, "uniform", lambda low, high: low + chance * (high - low))
    state = standby.Standby(WORKER, poll_seconds=1)
    state.begin()
    clock.return_value = 100 + seconds - 0.1
    assert not state.should_end(is_busy=False)
    clock.return_value = 100 + seconds
    assert state.should_end(is_busy=False)
