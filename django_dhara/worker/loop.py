"""The control loop of a worker: claim tasks, pass them to the executors, collect ended runs, settle them, wait.

The loop runs on one thread and runs no user code: functions run in the executors, and signal receivers run on the
signal thread. The loop has its own database session, on which every statement has a timeout. Under load, a second
thread writes outcomes on a separate session. While the database is unavailable, the loop starts nothing and keeps the
outcomes of ended runs; it continues when the database is back.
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
from django_dhara.database import spare_connections
from django_dhara.database.session import BUSY_SECONDS, Busy, Disconnected, Session
from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.lifecycle import QueueSelection, RescuedTask, SettleResult
from django_dhara.logs import capture
from django_dhara.run import announcements, isolation
from django_dhara.states import State
from django_dhara.telemetry import counters, log_lines
from django_dhara.worker.claim.listening import ListeningSession
from django_dhara.worker.claims import ClaimCoordinator
from django_dhara.worker.control import log_queue, registration
from django_dhara.worker.control.burst import LOCK_POLL_SECONDS, Burst
from django_dhara.worker.control.burst import MAX_WAIT_SECONDS as BURST_WAIT_SECONDS
from django_dhara.worker.control.commands import Commands
from django_dhara.worker.control.drain import FINAL_WRITE_SECONDS, Drain
from django_dhara.worker.control.reconnect import Connector, UnsupportedDatabase
from django_dhara.worker.control.summary import Summary, WorkerState
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.lease.leases import Leases
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.settle.held_tasks import Releaser
from django_dhara.worker.settle.reports import Reports
from django_dhara.worker.settle.settle_thread import SettleThread
from django_dhara.worker.settling import Settler

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend
    from django_dhara.maintenance.services import Service

#: How often to check for timeouts, a blocked event loop, and tasks that have waited too long to start.
CHECK_SECONDS = 0.1


class Worker:
    """One worker process.

    Args:
        backend: the backend whose tasks the worker runs.
        options: the backend's options, with the worker's flags applied.
        wanted: the queues that the worker serves.
        name: the display name. It is separate from the worker's id, which is generated for each process.
        burst: stop when no task is ready.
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
        self.registration = registration.Registration(self.id, name, options, wanted)
        #: The heartbeat file, which lets health probes check that the control loop is alive.
        self.heartbeat_file = HeartbeatFile()
        #: The maintenance services, such as the reaper, that the loop runs between claims.
        self.services: list[Service] = []
        self.exit_code = 0

        self._drain = Drain(self.registration, options.drain_seconds)
        self._session, settle_session = (
            Session(options.database, f"dhara {role} {self.id}"[:21], deadline_seconds=options.deadline_seconds)
            for role in ("worker", "settle")
        )
        self._waker = Waker()
        self._settle_thread: SettleThread[SettleResult | Exception] = SettleThread(
            settle_session, self._waker.wake, self.fail, self._redirect_logs
        )
        self._listening = ListeningSession(options, backend.alias, str(self.id))
        self._reports = Reports(self._waker.wake)
        self._recorder = stats.Recorder(self.id)
        self._claimed = ClaimedRuns(self.id, backend, options, self._reports, waker=self._waker, fail=self.fail)
        self._commands = Commands(self._claimed, self.stop, self._waker.wake)
        self._settler = Settler(self.id, self._claimed, self._reports, self._recorder, self._settle_thread, options)
        self._leases = Leases(
            self.id, self._claimed, options, on_lost=self._settler.on_lost, register=self.registration.register
        )
        self._summary = Summary(
            type(backend), self.registration.name, self._recorder, self._settler.count, self._claimed
        )
        self._connector = Connector(self._session, self.registration, options, self._on_reconnected)

        self._coordinator = ClaimCoordinator(self.id, wanted, options, self._claimed, self._listening, self._commands)
        self._coordinator.tasks_left = max_tasks
        self._releaser = Releaser(self.id, options, self._coordinator, self._recorder, self.run_on_signal_thread)
        self._settler.on_settled, self._settler.on_handed_back = self._releaser.settled, self._releaser.handed_back
        self._settler.on_suspended = self._releaser.suspended
        self._settler.on_ended_in_thread = self._releaser.follow_up_in_thread
        self._burst = Burst(options, wanted, self._claimed, self._coordinator, self.fail) if burst else None
        self._is_stopping = False
        self._report_at = self._check_at = 0.0
        self._requeue_times: list[float] = []

    # ---------------------------------------------------------------------------------------------------------- running

    def run(self) -> int:
        """Run tasks until the worker is asked to stop; return the exit code, which is 0 after a clean shutdown."""
        isolation.watch_connections()
        capture.install()
        self._send_signal(signals.worker_started)
        signals.summaries_enabled.set()
        try:
            with self._waker.on_signals(self.on_signal), self._redirect_logs():
                self._serve()
        finally:
            signals.summaries_enabled.clear()
            self.heartbeat_file.end()
            self._waker.close()
            self._send_signal(signals.worker_stopped)
        return self.exit_code

    def _send_signal(self, signal: Signal) -> None:
        if signals.calls_user_code(signal):
            signals.send_signal(
                signal, type(self.backend), worker=self.registration.name, processes=self.options.processes
            )
            isolation.close_all()

    def _announce_stopping(self) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            self.run_on_signal_thread(lambda: self._send_signal(signals.worker_stopping))

    def _redirect_logs(self) -> AbstractContextManager[None]:
        return log_queue.redirect_records(self._claimed.run_on_signal_thread, self._claimed.is_signal_thread_alive)

    def _serve(self) -> None:
        try:
            while not self._is_done():
                self._iterate()
                if not self._is_done():  # a finished burst worker exits without sleeping first
                    self._waker.wait(self._next_due_at() - monotonic(), self._listening.socket, self._has_pending_work)
        except BaseException:
            self.exit_code = 1
            raise
        finally:
            self._shut_down()

    def stop(self) -> None:
        """Start a graceful shutdown: stop claiming, let running functions finish, then exit.

        It is safe to call this from any thread, and more than once.
        """
        self._drain.is_requested = self._coordinator.is_draining = True
        for session in (self._session, self._settle_thread.session, self._listening):
            session.hurry()
        self._waker.wake()

    def on_signal(self) -> None:
        """Handle a stop signal by starting a graceful shutdown.

        A second signal interrupts the running functions immediately. A drain command does not count as a signal.
        """
        self._drain.signals += 1
        self.stop()

    @property
    def was_signaled(self) -> bool:
        return self._drain.signals > 0

    @property
    def children(self) -> list[int]:
        return self._claimed.children

    def fail(self, reason: str) -> None:
        """Stop with exit code 1, so that the supervisor starts a new process."""
        if self.exit_code == 0:
            log_lines.WORKER_FAILS.log(worker=self.registration.name, reason=reason)
            self.exit_code = 1
            self.stop()

    def _iterate(self) -> None:
        self.heartbeat_file.beat()
        self._claimed.collect_ended_runs()
        self._reports.logs.collect()
        self._check_runs()
        if self._drain.is_due:
            self._announce_stopping()
        self._drain.update(self._claimed)
        try:
            self._call_and_log_errors(self._settler.process_finished_job)
            if self._connector.ensure_connected():
                self._run_due_statements()
        except Disconnected as error:
            self._on_disconnected(error)
        except UnsupportedDatabase as error:
            self.fail(str(error))

    def _has_pending_work(self) -> bool:
        return (
            self._claimed.is_urgent
            or self._settler.has_finished_job
            or (self._commands.has_responses and self._session.is_open)
            or (self._reports.is_urgent and self._session.is_open)
            or self._drain.is_due
        )

    def _run_due_statements(self) -> None:
        """Run the statements that are due, starting with the most urgent.

        While lease renewals are timing out, only outcomes and renewals are written.
        """
        self._call_and_log_errors(self._settle)
        for action in (
            self._write_resources,
            self._write_reports,
            self._write_command_responses,
            self._requeue_unconfirmed_claims,
            self._release_held_tasks,
            self._claim,
            self._write_logs,
            self._tick_services,
            self._write_stats,
            self._write_draining,
            self._check_burst,
        ):
            if monotonic() >= self._leases.due_at:  # checked before each action, since any of them can be slow
                self._call_and_log_errors(self._renew)
            if self._leases.is_late:
                return
            self._call_and_log_errors(action)

    def _call_and_log_errors(self, action: Callable[[], None]) -> None:
        try:
            action()
        except Busy as busy:
            log_lines.STATEMENT_BUSY.log_throttled(action.__name__, worker=self.registration.name, reason=busy)
        except (psycopg.Error, UnicodeError) as error:
            log_lines.STATEMENT_FAILED.log_throttled(
                (action.__name__, type(error).__name__), worker=self.registration.name, exc_info=True
            )

    def _next_due_at(self) -> float:
        due_times = [
            self.heartbeat_file.due_at,
            self._reports.logs.due_at,
            *([self._check_at] if self._claimed.is_busy else []),
        ]
        if not self._session.is_open:
            return min([self._connector.due_at, *due_times])
        due_times.append(self._leases.due_at)
        if self._claimed.endings:
            due_times.append(self._settler.due_at(at_once=self._drain.is_requested))
        if self._leases.is_late:
            return min(due_times)
        due_times += [self._coordinator.due_at, self._releaser.due_at, self._summary.due_at]
        due_times += [service.due_at for service in self.services]
        return min([*due_times, *self._requeue_times[:1], *([self._report_at] if self._reports else [])])

    # ------------------------------------------------------------------------------------------- claiming and settling

    def _release_held_tasks(self) -> None:
        self._coordinator.check_tables(self._session.execute)
        self._releaser.tick(self._session.execute)

    def _claim(self) -> None:
        self._coordinator.claim(self._session)

    def _settle(self) -> None:
        self._settler.settle(self._session.execute, at_once=self._drain.is_requested)

    # ------------------------------------------------------------------------------------------------- other statements

    def _renew(self) -> None:
        self._leases.renew(self._session.execute)

    def _write_resources(self) -> None:
        self.registration.update_slots(self._session.execute, self._claimed.slots)
        self.registration.update_memory(self._session.execute, self._claimed.children)

    def _write_reports(self) -> None:
        if self._reports and (self._reports.is_urgent or monotonic() >= self._report_at):
            self._report_at = monotonic() + 0.5
            self._reports.write(self._session.execute)

    def _write_logs(self) -> None:
        self._reports.logs.write(self._session.execute, self.id)

    def _write_command_responses(self) -> None:
        self._commands.write_responses(self._session.execute)

    def _check_runs(self) -> None:
        """Check the running functions, and stop the worker if it cannot continue."""
        now = monotonic()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        self._claimed.check(now)
        if self._claimed.abandoned > self.options.max_abandoned:
            self.fail(f"{self._claimed.abandoned} timed-out functions could not be stopped")
        if self._burst and not self._session.is_open and now > self._connector.seen_at + BURST_WAIT_SECONDS:
            self.fail("the database is unavailable or not migrated, and a --burst worker does not keep retrying")
        if self._claimed.is_stuck:
            self.fail("a timed-out function is blocking the event loop")

    # ------------------------------------------------------------------------------------------------------- connection

    def _on_reconnected(self) -> None:
        """Resume work after an outage. Expired leases are renewed too, unless a reaper has already rescued their
        tasks."""
        self._leases.renew_all(self._session.execute)
        self._claimed.resume()
        self._coordinator.reset()
        self._requeue_times = [monotonic(), monotonic() + self._session.deadline_seconds]

    def _on_disconnected(self, error: Disconnected) -> None:
        """Stop starting runs, mark the leases as at risk, and keep the outcomes until the database is back."""
        if error.is_shortage:
            for service in self.services:
                service.on_shortage()
        self._listening.close()  # a closed socket is always readable and would keep waking the loop
        self._claimed.suspend()
        self._reports.refuse_starts()
        self._connector.lost(error)

    def _requeue_unconfirmed_claims(self) -> None:
        """Requeue the tasks of a claim that got no response.

        This runs right after a reconnect, and again one statement timeout later. By then, any claim that was still
        executing on the server has ended.
        """
        if self._coordinator.may_have_unconfirmed_claims and not self._requeue_times:
            self._coordinator.may_have_unconfirmed_claims, self._requeue_times = False, [0.0]
        if self._requeue_times and monotonic() >= self._requeue_times[0]:
            self._requeue_times[0] = monotonic() + BUSY_SECONDS
            self._settler.requeue_unconfirmed_claims(self._session.execute)
            self._requeue_times.pop(0)

    def _tick_services(self) -> None:
        for service in self.services:
            if service.due_at <= monotonic():
                service.due_at = monotonic() + BUSY_SECONDS
                service.tick(self._session.execute)

    def get_state(self) -> WorkerState:
        """Return the worker's state for the metrics. Safe to call from any thread."""
        return WorkerState(
            totals=self._recorder.totals(),
            load=self._claimed.load(),
            silent_seconds=max(monotonic() - self.heartbeat_file.last_iteration_at, 0.0),
            has_database=self._session.is_open,
            is_draining=self._drain.is_requested,
        )

    def rescued(self, rescued: list[RescuedTask]) -> None:
        """Record statistics and send signals for the tasks that this process's reaper has rescued."""
        for task in rescued:
            outcome = "dead" if task.state is State.DEAD else "lost"
            self._recorder.add(stats.Event(self.wanted.backend, task.queue, task.function, outcome))
            counters.RESCUED.add(self.wanted.backend, task.queue)
        self._claimed.run_on_signal_thread(
            *announcements.rescued_task_signals(type(self.backend), self.options.database, rescued)
        )
        self._coordinator.ended += [task.id for task in rescued]
        self._coordinator.wake()

    def run_on_signal_thread(self, *calls: Callable[[], None]) -> None:
        """Run user code on the signal thread, so that it cannot block the control loop."""
        self._claimed.run_on_signal_thread(*calls)

    def _write_stats(self) -> None:
        self._summary.write(self._session.execute)

    # ------------------------------------------------------------------------------------------------- stopping

    def _write_draining(self) -> None:
        self._drain.write(self._session.execute)

    def _is_done(self) -> bool:
        if self._claimed.is_busy or self._claimed.has_ended_runs:
            return False
        if self._drain.is_requested:
            return self._drain.can_exit(self._claimed)
        is_idle = not self._claimed.endings and self._connector.is_registered
        return is_idle and (self._coordinator.tasks_left == 0 or (self._burst is not None and self._burst.is_over))

    def _check_burst(self) -> None:
        if self._burst is None or self._coordinator.rechecks_left or self._releaser.is_waiting:
            return
        if any(service.is_waiting for service in self.services):
            return
        if self._burst.has_skipped_tasks(self._session.execute):
            self._coordinator.pause(LOCK_POLL_SECONDS)

    def _shut_down(self) -> None:
        """Release the remaining runs, write their outcomes if the database is reachable, and close everything."""
        self._announce_stopping()
        self._session.hurry()
        self._claimed.release()
        try:
            self._write_remaining()
        except (Disconnected, Busy, psycopg.Error, UnicodeError) as error:
            log_lines.LEAVE_FAILED.log(worker=self.registration.name, reason=error)
        if self._claimed.endings:
            log_lines.OUTCOMES_UNWRITTEN.log(worker=self.registration.name, count=len(self._claimed.endings))
            self.exit_code = 1
        self._summary.log_summary()
        self._claimed.close()
        spare_connections.close_all()
        self._settle_thread.close(self._session.deadline_seconds)
        self._listening.close()
        self._session.close()

    def _write_remaining(self) -> None:
        if not self._connector.is_registered:
            return
        self._session.open()
        self._leases.reclaim(self._session.execute)
        self._claimed.collect_ended_runs()
        deadline = monotonic() + FINAL_WRITE_SECONDS
        while self._claimed.endings and monotonic() < deadline:
            with suppress(Busy):
                self._settle()
            with suppress(Busy, Disconnected):  # these errors come from the settle thread's separate session
                self._settler.process_finished_job()
            wake_at = min(self._settler.due_at(at_once=True), deadline)
            self._waker.wait(
                wake_at - monotonic(), None, lambda: not self._claimed.endings or self._settler.has_finished_job
            )
        self._releaser.follow_up(self._session.execute)
        self._recorder.flush(self._session.execute)
        self.registration.mark_stopped(self._session.execute)
        self._reports.logs.finish(self._session.execute, self.id)
        if self._drain.signals < 2:
            for service in self.services:
                service.finish(self._session.execute)
