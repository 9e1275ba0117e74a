"""The control loop of a worker: claim tasks, pass them to the executors, collect ended runs, settle them, wait.

The loop runs on one thread and runs no user code: functions run in the executors, receivers of signals on the signal
thread. It sends single statements with a deadline on a session of its own. Under load a second thread settles on
another session. While the database is unavailable, the loop starts nothing and keeps the outcomes of ended runs; it
continues when the database is back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

import psycopg
from django.dispatch import Signal

from django_dhara import signals, stats
from django_dhara.conf import Options
from django_dhara.database.session import BUSY_SECONDS, Busy, Disconnected, Session
from django_dhara.lifecycle import QueueSelection, RescuedTask, SettleResult
from django_dhara.run import announcements, isolation
from django_dhara.states import State
from django_dhara.telemetry import counters, log_lines
from django_dhara.worker import log_queue, registration
from django_dhara.worker.burst import LOCK_POLL_SECONDS, Burst
from django_dhara.worker.burst import MAX_WAIT_SECONDS as BURST_WAIT_SECONDS
from django_dhara.worker.claim_timing import ClaimCoordinator
from django_dhara.worker.claimed_runs import ClaimedRuns
from django_dhara.worker.commands import Commands
from django_dhara.worker.drain import FINAL_WRITE_SECONDS, Drain
from django_dhara.worker.heartbeat_file import HeartbeatFile
from django_dhara.worker.held_tasks import Releaser
from django_dhara.worker.leases import Leases
from django_dhara.worker.listening import ListeningSession
from django_dhara.worker.reconnect import Connector
from django_dhara.worker.reports import Reports
from django_dhara.worker.settle_thread import SettleThread
from django_dhara.worker.settling import Settler
from django_dhara.worker.summary import Summary, WorkerState
from django_dhara.worker.waker import Waker

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend
    from django_dhara.worker.maintenance import Service

#: How often runs are checked: for timeouts, blocked event loops, and tasks that wait too long to start.
CHECK_SECONDS = 0.1


class Worker:
    """One worker process.

    Args:
        backend: the queue backend whose tasks it runs.
        options: the backend's options, with the worker's flags applied.
        wanted: the queues that it serves.
        name: the display name. The worker's id is separate, and new in every process.
        burst: stop when nothing is ready.
        max_tasks: stop after this many tasks.
    """

    def __init__(
        self,
        backend: DharaBackend,
        options: Options,
        wanted: QueueSelection,
        *,
        name: str = "",
        burst: bool = False,
        max_tasks: int | None = None,
    ) -> None:
        self.id: UUID = uuid4()
        self.backend, self.options, self.wanted = backend, options, wanted
        self.presence = registration.Registration(self.id, name, options, wanted)
        #: Shows probes that the control loop is alive.
        self.pulse = HeartbeatFile()
        #: Maintenance that the loop runs between claims.
        self.services: list[Service] = []
        self.exit_code = 0

        self._drain = Drain(self.presence, options.drain_seconds)
        self._session, settle_session = (
            Session(options.database, f"dhara {what} {self.id}"[:21], deadline_seconds=options.deadline_seconds)
            for what in ("worker", "settle")
        )
        self._waker = Waker()
        self._settle_thread: SettleThread[SettleResult | Exception] = SettleThread(
            settle_session, self._waker.ring, self.fail, self._redirect_logs
        )
        self._listening = ListeningSession(options, backend.alias, str(self.id))
        self._reports = Reports(self._waker.ring)
        self._recorder = stats.Recorder(self.id)
        self._claimed = ClaimedRuns(self.id, backend, options, self._reports, alarm=self._waker, fail=self.fail)
        self._commands = Commands(self._claimed, self.stop, self._waker.ring)
        self._settler = Settler(self.id, self._claimed, self._reports, self._recorder, self._settle_thread, options)
        self._leases = Leases(
            self.id, self._claimed, options, on_lost=self._settler.on_lost, register=self.presence.register
        )
        self._summary = Summary(type(backend), self.presence.name, self._recorder, self._settler.count, self._claimed)
        self._connector = Connector(self._session, self.presence, options, self._on_reconnected)

        self._intake = ClaimCoordinator(self.id, wanted, options, self._claimed, self._listening, self._commands)
        self._intake.tasks_left = max_tasks
        self._releaser = Releaser(self.id, options, self._intake, self._recorder, self.run_aside)
        self._settler.on_settled = self._releaser.settled
        self._settler.on_ended_aside = self._releaser.follow_up_aside
        self._burst = Burst(options, wanted, self._claimed, self._intake, self.fail) if burst else None
        self._is_stopping = False
        self._report_at = self._check_at = 0.0
        self._unanswered_at: list[float] = []

    # ---------------------------------------------------------------------------------------------------------- running

    def run(self) -> int:
        """Run tasks until the worker is asked to stop; return the exit code, which is 0 after a clean shutdown."""
        isolation.watch_connections()
        self._send_signal(signals.worker_started)
        signals.summaries_enabled.set()
        try:
            with self._waker.on_signals(self.on_signal), self._redirect_logs():
                self._serve()
        finally:
            signals.summaries_enabled.clear()
            self.pulse.end()
            self._waker.close()
            self._send_signal(signals.worker_stopped)
        return self.exit_code

    def _send_signal(self, signal: Signal) -> None:
        if signal.receivers:
            signals.send_signal(signal, type(self.backend), worker=self.presence.name, processes=self.options.processes)
            isolation.close_all()

    def _announce_stopping(self) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            self.run_aside(lambda: self._send_signal(signals.worker_stopping))

    def _redirect_logs(self) -> AbstractContextManager[None]:
        return log_queue.redirect_records(self._claimed.tell, self._claimed.is_heard)

    def _serve(self) -> None:
        try:
            while not self._is_done():
                self._iterate()
                if not self._is_done():  # a burst does not wait for its last poll
                    self._waker.wait(self._next_due_at() - monotonic(), self._listening.socket, self._has_pending_work)
        except BaseException:
            self.exit_code = 1
            raise
        finally:
            self._shut_down()

    def stop(self) -> None:
        """Start the drain: claim nothing more, let functions finish, then exit. Safe to call from any thread, and more
        than once."""
        self._drain.is_wanted = self._intake.is_draining = True
        for session in (self._session, self._settle_thread.session, self._listening):
            session.hurry()
        self._waker.ring()

    def on_signal(self) -> None:
        """Stop the worker. A second signal interrupts the running functions immediately. A drain command does not count
        as a signal."""
        self._drain.signals += 1
        self.stop()

    def fail(self, reason: str) -> None:
        """Stop with exit code 1, so that the supervisor starts a new process."""
        if self.exit_code == 0:
            log_lines.WORKER_FAILS.log(worker=self.presence.name, reason=reason)
            self.exit_code = 1
            self.stop()

    def _iterate(self) -> None:
        self.pulse.beat()
        self._claimed.gather()
        self._check_runs()
        if self._drain.is_due:
            self._announce_stopping()
        self._drain.follow(self._claimed)
        try:
            self._call_and_log_errors(self._settler.take_in)
            if self._connector.is_there():
                self._run_due_statements()
        except Disconnected as error:
            self._on_disconnected(error)

    def _has_pending_work(self) -> bool:
        return (
            self._claimed.is_urgent
            or self._settler.has_news
            or (self._commands.has_news and self._session.is_open)
            or (self._reports.is_urgent and self._session.is_open)
            or self._drain.is_due
        )

    def _run_due_statements(self) -> None:
        """Send the statements that are due, the most urgent first. While lease renewals are timing out, only settle and
        renew."""
        self._call_and_log_errors(self._settle)
        for action in (
            self._write_resources,
            self._write_reports,
            self._answer_commands,
            self._requeue_unconfirmed_claims,
            self._release_held_tasks,
            self._claim,
            self._tick_services,
            self._write_stats,
            self._write_draining,
            self._check_burst,
        ):
            if monotonic() >= self._leases.due_at:  # any earlier statement may have waited until its deadline
                self._call_and_log_errors(self._renew)
            if self._leases.is_late:
                return
            self._call_and_log_errors(action)

    def _call_and_log_errors(self, action: Callable[[], None]) -> None:
        try:
            action()
        except Busy as busy:
            log_lines.STATEMENT_BUSY.log_throttled(action.__name__, worker=self.presence.name, reason=busy)
        except (psycopg.Error, UnicodeError) as error:
            log_lines.STATEMENT_FAILED.log_throttled(
                (action.__name__, type(error).__name__), worker=self.presence.name, exc_info=True
            )

    def _next_due_at(self) -> float:
        due = [self.pulse.due_at, *([self._check_at] if self._claimed.is_busy else [])]
        if not self._session.is_open:
            return min([self._connector.due_at, *due])
        due.append(self._leases.due_at)
        if self._claimed.endings:
            due.append(self._settler.due_at(at_once=self._drain.is_wanted))
        if self._leases.is_late:
            return min(due)
        due += [self._intake.due_at, self._releaser.due_at, self._summary.due_at]
        due += [service.due_at for service in self.services]
        return min([*due, *self._unanswered_at[:1], *([self._report_at] if self._reports else [])])

    # ------------------------------------------------------------------------------------------- claiming and settling

    def _release_held_tasks(self) -> None:
        self._intake.check_tables(self._session.execute)
        self._releaser.tick(self._session.execute)

    def _claim(self) -> None:
        self._intake.claim(self._session)

    def _settle(self) -> None:
        self._settler.settle(self._session.execute, at_once=self._drain.is_wanted)

    # ------------------------------------------------------------------------------------------------- other statements

    def _renew(self) -> None:
        self._leases.renew(self._session.execute)

    def _write_resources(self) -> None:
        self.presence.tell_slots(self._session.execute, self._claimed.slots)
        self.presence.tell_memory(self._session.execute, self._claimed.children)

    def _write_reports(self) -> None:
        if self._reports and (self._reports.is_urgent or monotonic() >= self._report_at):
            self._report_at = monotonic() + 0.5
            self._reports.write(self._session.execute)

    def _answer_commands(self) -> None:
        self._commands.answer(self._session.execute)

    def _check_runs(self) -> None:
        """Check the running functions, and stop the worker if it cannot go on."""
        now = monotonic()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        self._claimed.check(now)
        if self._claimed.abandoned > self.options.max_abandoned:
            self.fail(f"{self._claimed.abandoned} overdue functions could not be stopped")
        if self._burst and not self._session.is_open and now > self._connector.seen_at + BURST_WAIT_SECONDS:
            self.fail("the database is unavailable or not migrated, and a --burst worker does not wait for it")
        if self._claimed.is_stuck:
            self.fail("an overdue function blocks the event loop")

    # ------------------------------------------------------------------------------------------------------- connection

    def _on_reconnected(self) -> None:
        """Renew all leases first, even expired ones: until a reaper takes the tasks, they are still this worker's."""
        self._leases.renew_all(self._session.execute)
        self._claimed.resume()
        self._intake.forget()
        self._unanswered_at = [monotonic(), monotonic() + self._session.deadline_seconds]

    def _on_disconnected(self, error: Disconnected) -> None:
        """Start no new runs, warn the running functions, and keep outcomes until the database is back."""
        if error.is_shortage:
            for service in self.services:
                service.on_shortage()
        self._listening.close()  # a closed socket is always readable and would keep waking the loop
        self._claimed.suspend()
        self._connector.lost(error)

    def _requeue_unconfirmed_claims(self) -> None:
        """Requeue the tasks of a claim that got no response.

        This runs when the database is back, and again after one deadline: a claim that was still waiting in the server
        has ended by then.
        """
        if self._intake.may_have_strays and not self._unanswered_at:
            self._intake.may_have_strays, self._unanswered_at = False, [0.0]
        if self._unanswered_at and monotonic() >= self._unanswered_at[0]:
            self._unanswered_at[0] = monotonic() + BUSY_SECONDS
            self._settler.hand_back_strays(self._session.execute)
            self._unanswered_at.pop(0)

    def _tick_services(self) -> None:
        for service in self.services:
            if service.due_at <= monotonic():
                service.due_at = monotonic() + BUSY_SECONDS
                service.tick(self._session.execute)

    def glance(self) -> WorkerState:
        """Return the worker's state for the metrics. Safe to call from any thread."""
        return WorkerState(
            totals=self._recorder.totals(),
            load=self._claimed.load(),
            silent_seconds=max(monotonic() - self.pulse.turned_at, 0.0),
            has_database=self._session.is_open,
            is_draining=self._drain.is_wanted,
        )

    def rescued(self, rescued: list[RescuedTask]) -> None:
        """Count and announce the tasks that the reaper of this process rescued."""
        for task in rescued:
            what = "dead" if task.state is State.DEAD else "lost"
            self._recorder.add(stats.Event(self.wanted.backend, task.queue, task.function, what))
            counters.RESCUED.add(self.wanted.backend, task.queue)
        self._claimed.tell(*announcements.rescued_task_signals(type(self.backend), self.options.database, rescued))
        self._intake.ended += [task.id for task in rescued]
        self._intake.wake()

    def run_aside(self, *calls: Callable[[], None]) -> None:
        """Run calls of the project's code on the signal thread."""
        self._claimed.tell(*calls)

    def _write_stats(self) -> None:
        self._summary.write(self._session.execute)

    # ------------------------------------------------------------------------------------------------- stopping

    def _write_draining(self) -> None:
        self._drain.write(self._session.execute)

    def _is_done(self) -> bool:
        if self._claimed.is_busy or self._claimed.has_news:
            return False
        if self._drain.is_wanted:
            return self._drain.may_leave(self._claimed)
        is_idle = not self._claimed.endings and self._connector.is_registered
        return is_idle and (self._intake.tasks_left == 0 or (self._burst is not None and self._burst.is_over))

    def _check_burst(self) -> None:
        if self._burst is None or self._intake.rechecks_left or self._releaser.is_waiting:
            return
        if any(service.is_waiting for service in self.services):
            return
        if self._burst.goes_on(self._session.execute):
            self._intake.rest(LOCK_POLL_SECONDS)

    def _shut_down(self) -> None:
        """Release the remaining runs, write their outcomes if the database answers, and close everything."""
        self._announce_stopping()
        self._session.hurry()
        self._claimed.release()
        try:
            self._write_remaining()
        except (Disconnected, Busy, psycopg.Error, UnicodeError) as error:
            log_lines.LEAVE_FAILED.log(worker=self.presence.name, reason=error)
        if self._claimed.endings:
            log_lines.OUTCOMES_UNWRITTEN.log(worker=self.presence.name, count=len(self._claimed.endings))
            self.exit_code = 1
        self._summary.sum_up()
        self._claimed.close()
        self._settle_thread.close(self._session.deadline_seconds)
        self._listening.close()
        self._session.close()

    def _write_remaining(self) -> None:
        if not self._connector.is_registered:
            return
        self._session.open()
        self._leases.reclaim(self._session.execute)
        self._claimed.gather()
        ends = monotonic() + FINAL_WRITE_SECONDS
        while self._claimed.endings and monotonic() < ends:
            with suppress(Busy):
                self._settle()
            with suppress(Busy, Disconnected):  # from the settle thread, which has its own session
                self._settler.take_in()
            until = min(self._settler.due_at(at_once=True), ends)
            self._waker.wait(until - monotonic(), None, lambda: not self._claimed.endings or self._settler.has_news)
        self._releaser.follow_up(self._session.execute)
        self._recorder.flush(self._session.execute)
        self.presence.stopped(self._session.execute)
        if self._drain.signals < 2:
            for service in self.services:
                service.finish(self._session.execute)
