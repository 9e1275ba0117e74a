"""The control loop of a worker: claim tasks, pass them to the executors, collect ended runs, settle them, wait.

The loop runs on one thread and runs no user code: functions run in the executors, and signal receivers run on the
signal thread. The loop has its own database session, on which every statement has a timeout. Under load, a second
thread writes outcomes on a separate session. While the database is unavailable, the loop starts nothing and keeps the
outcomes of ended runs; it continues when the database is back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property, partial
from time import monotonic
from typing import TYPE_CHECKING, Any
from uuid import UUID

import psycopg
from django.dispatch import Signal

from django_dhara import signals
from django_dhara.conf import Options
from django_dhara.database import spare_connections
from django_dhara.database.environment import RECHECK_SECONDS, EnvironmentGuard
from django_dhara.database.session import BUSY_SECONDS, Busy, Disconnected, Session
from django_dhara.database.sql import Execute
from django_dhara.encoding.ids import new_worker_id
from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.lifecycle import QueueSelection, RescuedTask
from django_dhara.logs import capture
from django_dhara.run import announcements
from django_dhara.run.connections import isolation
from django_dhara.run.host import output
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.states import State
from django_dhara.stats.record import Event, Recorder
from django_dhara.telemetry import counters, log_lines
from django_dhara.worker.claim.listening import ListeningSession
from django_dhara.worker.claims import ClaimCoordinator
from django_dhara.worker.control import admin_mail, log_queue, private_apis, registration
from django_dhara.worker.control.burst import LOCK_POLL_SECONDS, Burst
from django_dhara.worker.control.burst import MAX_WAIT_SECONDS as BURST_WAIT_SECONDS
from django_dhara.worker.control.commands import Commands
from django_dhara.worker.control.drain import FINAL_WRITE_SECONDS, Drain
from django_dhara.worker.control.exit_deadline import ExitDeadline
from django_dhara.worker.control.prober import Prober
from django_dhara.worker.control.reconnect import Connector, UnsupportedDatabase
from django_dhara.worker.control.status_pipe import Status
from django_dhara.worker.control.stop_signals import StopSignals
from django_dhara.worker.control.summary import Summary, WorkerState
from django_dhara.worker.control.waker import NEVER, NOW, Waker
from django_dhara.worker.lease.leases import Leases
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.service import Service
from django_dhara.worker.settle.held_tasks import Releaser
from django_dhara.worker.settle.reports import Reports
from django_dhara.worker.settle.settle_thread import SettleThread
from django_dhara.worker.settling import Settler

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend

#: How often to check for timeouts, a blocked event loop, and tasks that have waited too long to start.
CHECK_SECONDS = 0.1


class Needs(IntEnum):
    """The condition under which a duty runs. Each includes the one before it."""

    NOTHING = 0
    DATABASE = 1
    #: The last renewal has not timed out. If it has, only outcomes and renewals are written.
    FRESH_LEASES = 2
    #: The database belongs to the worker's environment.
    OWN_DATABASE = 3


@dataclass(frozen=True, slots=True)
class Duty:
    """One job of the control loop."""

    needs: Needs
    #: Called in each iteration. It returns at once if there is nothing to do.
    tick: Callable[[], object]
    #: Returns the monotonic time by which the loop must wake up for this duty.
    due_at: Callable[[], float] = lambda: NEVER
    #: Called once when the worker exits, if the database is reachable.
    finish: Callable[[Execute], object] = lambda execute: None


class _OutOfTime(Exception):
    """Ends the last round of a service at the exit deadline. The next worker continues its work."""


class Worker:
    """One worker process.

    Args:
        backend: the backend whose tasks the worker runs.
        options: the backend's options, with the worker's flags applied.
        wanted: the queues that the worker serves.
        name: the display name. It is separate from the worker's id, which is generated for each process.
        burst: stop when no task is ready.
        max_tasks: stop after this many tasks.
        starter: starts the child processes. By default, they load the project with `django.setup()`.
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
        starter: ChildStarter | None = None,
    ) -> None:
        private_apis.check(options)
        self.id: UUID = new_worker_id()
        self.backend, self.options, self.wanted = backend, options, wanted
        self.registration = registration.Registration(self.id, name, options, wanted)
        #: The heartbeat file, which lets health probes check that the control loop is alive.
        self.heartbeat_file = HeartbeatFile()
        #: The maintenance services, such as the reaper, that the loop runs between claims. Add them before `run()`.
        self.services: list[Service] = []
        self.exit_code = 0
        self.stop_signals, self.exit_deadline = StopSignals(), ExitDeadline(options.drain_seconds)

        self._is_stopping = False
        self._check_at = 0.0
        self._drain = Drain(self.registration, options.drain_seconds)
        self._waker = Waker()
        self._create_sessions()
        self._create_task_path(max_tasks, starter)
        self._create_monitors()
        self._burst = Burst(options.database, self._runs, self._claims, self.fail) if burst else None

    def _create_sessions(self) -> None:
        """Create the three database sessions, and the guard that checks whose database they reach."""
        options = self.options
        self._session, settle_session = (
            Session(options.database, f"dhara {role} {self.id}"[:21], deadline_seconds=options.deadline_seconds)
            for role in ("worker", "settle")
        )
        self._settle_thread = SettleThread(settle_session, self._waker.wake, self.fail, self._redirect_logs)
        self._listening = ListeningSession(options, self.backend.alias, str(self.id))
        self._guard = EnvironmentGuard(
            options.database, self.registration.name, self._session.execute, self._on_environment
        )

    def _create_task_path(self, max_tasks: int | None, starter: ChildStarter | None) -> None:
        """Create the parts that claim tasks, run them, settle them and renew their leases."""
        options = self.options
        self._reports = Reports(self._waker.wake)
        self._recorder = Recorder(self.id)
        self._runs = ClaimedRuns(
            self.id, self.backend, options, self._reports, waker=self._waker, fail=self.fail, starter=starter
        )
        self._commands = Commands(self._runs, self.stop, self._waker.wake)
        may_start = partial(self._guard.allows_work, RECHECK_SECONDS)
        self._claims = ClaimCoordinator(
            self.id,
            self.wanted,
            options,
            self._runs,
            self._listening,
            self._commands,
            max_tasks=max_tasks,
            may_start=may_start,
        )
        self._releaser = Releaser(self.id, options, self._claims, self._recorder, self.run_on_signal_thread)
        self._settler = Settler(self._runs, self._reports, self._recorder, self._settle_thread, self._releaser)
        self._leases = Leases(self._runs, on_lost=self._settler.on_lost, register=self.registration.register)

    def _create_monitors(self) -> None:
        """Create the parts that write the statistics, reconnect, and check that functions can use the database."""
        options, name = self.options, self.registration.name
        self._summary = Summary(name, self._recorder, self._settler.count, self._runs)
        self._connector = Connector(
            self._session, self.registration, options, self._on_reconnected, self._guard.allows_work
        )
        self._prober = Prober(
            name, options, self._runs, wake=self._waker.wake, on_change=self._on_health, fail=self.fail
        )

    @cached_property
    def _duties(self) -> list[Duty]:
        """Everything that the loop does, sorted by urgency. Duties finish in this order too."""
        session, execute = self._session, self._session.execute
        runs, claims, settler, releaser = self._runs, self._claims, self._settler, self._releaser
        reports, logs, commands, drain = self._reports, self._reports.logs, self._commands, self._drain
        failures, breakers = settler.failures, settler.breakers
        local, urgent, other, guarded = (partial(Duty, needs) for needs in Needs)
        collect_settled = partial(self._call_and_log_errors, settler.process_finished_job)
        requeue = partial(settler.requeue_unconfirmed_claims, execute)
        return [
            local(self.heartbeat_file.beat, lambda: self.heartbeat_file.due_at),
            local(self._prober.raise_limit),
            local(runs.collect_ended_runs, lambda: NOW if runs.is_urgent else NEVER),
            local(logs.collect, lambda: logs.due_at),
            local(self._check_runs, lambda: self._check_at if runs.is_busy else NEVER),
            local(self._advance_drain, lambda: NOW if drain.is_due else NEVER),
            local(self._prober.tick, lambda: self._prober.due_at),
            local(collect_settled, lambda: NOW if self._settle_thread.has_finished_job else NEVER),
            local(self._connector.ensure_connected, lambda: NEVER if session.is_open else self._connector.due_at),
            urgent(self._settle, self._settle_at, finish=self._settle_remaining),
            urgent(self._renew, lambda: self._leases.due_at),
            other(self._guard.recheck, lambda: self._guard.due_at),
            other(self._write_resources),
            other(partial(self._prober.review, execute)),
            other(partial(reports.write_if_due, execute), lambda: reports.due_at),
            other(partial(commands.write_responses, execute), lambda: NOW if commands.has_responses else NEVER),
            other(partial(claims.requeue_if_due, requeue), lambda: claims.requeue_at),
            guarded(partial(breakers.tick, execute), lambda: breakers.due_at, finish=breakers.write),
            guarded(partial(releaser.tick, execute), lambda: releaser.due_at, finish=releaser.follow_up),
            other(partial(claims.claim, session), lambda: claims.due_at),
            other(partial(self._summary.write, execute), lambda: self._summary.due_at, finish=self._recorder.flush),
            other(partial(failures.check_if_due, execute), lambda: failures.due_at, finish=failures.check),
            other(partial(drain.write, execute), finish=self.registration.mark_stopped),
            other(partial(logs.write, execute, self.id), finish=partial(logs.finish, worker=self.id)),
            *map(self._duty_for, self.services),
            other(self._check_burst),
        ]

    # --------------------------------------------------------------------------------------------------------- the loop

    def run(self) -> int:
        """Run tasks until the worker is asked to stop; return the exit code, which is 0 after a clean shutdown."""
        self.report_status(Status.STARTED)
        isolation.watch_connections()
        capture.install()
        self._send_signal(signals.worker_started)
        isolation.remember_decimal_context()
        try:
            with (
                self._waker.on_signals(self.on_signal, self.stop_signals),
                self._redirect_logs(),
                admin_mail.send_in_background(self.exit_deadline.seconds_left),
            ):
                try:
                    with self.exit_deadline.suspended():
                        self._serve()
                finally:
                    self._close()
        finally:
            self.heartbeat_file.end()
            self._waker.close()
            self._send_signal(signals.worker_stopped)
        return self.exit_code

    def _serve(self) -> None:
        try:
            while not self._is_done():
                self._iterate()
                if not self._is_done():  # a finished burst worker exits without sleeping first
                    can_claim = self._available() >= Needs.FRESH_LEASES  # only a claim reads the notifications
                    self._waker.sleep_until(self._next_due_at, self._listening.socket if can_claim else None)
        except BaseException:
            self.exit_code = 1
            raise
        finally:
            self._shut_down()

    def _iterate(self) -> None:
        try:
            for duty in self._duties:
                if duty.needs >= Needs.FRESH_LEASES and monotonic() >= self._leases.due_at:
                    self._call_and_log_errors(self._renew)  # before each of these duties, since any of them can be slow
                if duty.needs is Needs.NOTHING:
                    duty.tick()
                elif duty.needs <= self._available():
                    self._call_and_log_errors(duty.tick)
                elif self._available() < Needs.FRESH_LEASES:
                    break
        except Disconnected as error:
            self._on_disconnected(error)
        except UnsupportedDatabase as error:
            self.fail(str(error))

    def _next_due_at(self) -> float:
        available = self._available()
        return min([duty.due_at() for duty in self._duties if duty.needs <= available])

    def _available(self) -> Needs:
        if not self._session.is_open:
            return Needs.NOTHING
        if self._leases.is_late:
            return Needs.DATABASE
        return Needs.FRESH_LEASES if self._guard.mismatch else Needs.OWN_DATABASE

    def _call_and_log_errors(self, tick: Callable[[], object]) -> None:
        try:
            tick()
        except Busy as busy:
            log_lines.STATEMENT_BUSY.log_throttled(hash(tick), worker=self.registration.name, reason=busy)
        except (psycopg.Error, UnicodeError) as error:
            log_lines.STATEMENT_FAILED.log_throttled(
                (hash(tick), type(error).__name__), worker=self.registration.name, exc_info=True
            )

    def _is_done(self) -> bool:
        if self._runs.is_busy or self._runs.has_ended_runs:
            return False
        if self._drain.is_requested:
            return self._drain.can_exit(self._runs)
        is_idle = not self._runs.endings and self._connector.is_registered
        return is_idle and (self._claims.tasks_left == 0 or (self._burst is not None and self._burst.is_over))

    # ----------------------------------------------------------------------------------------------------------- duties

    def _check_runs(self) -> None:
        """Check the running functions, and stop the worker if it cannot continue."""
        now = monotonic()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        self._runs.check(now)
        output.check()
        if self._runs.abandoned > self.options.max_abandoned:
            self.fail(f"{self._runs.abandoned} timed-out functions could not be stopped")
        if alias := self._runs.exhausted_pool:
            self.fail(f"timed-out functions hold all connections of the pool of '{alias}'")
        if self._burst and not self._session.is_open and now > self._connector.seen_at + BURST_WAIT_SECONDS:
            self.fail("the database is unavailable or not migrated, and a --burst worker does not keep retrying")
        if self._burst and now > self._prober.unhealthy_since + BURST_WAIT_SECONDS:
            self.fail("functions cannot use the database, and a --burst worker does not keep retrying")
        if self._runs.dispatcher.is_stuck:
            self.fail("a timed-out function is blocking the event loop")

    def _advance_drain(self) -> None:
        if self._drain.is_due:
            self._announce_stopping()
        self._drain.update(self._runs)

    def _settle(self) -> None:
        self._settler.settle(self._session.execute, at_once=self._drain.is_requested)

    def _settle_at(self) -> float:
        return self._settler.due_at(at_once=self._drain.is_requested) if self._runs.endings else NEVER

    def _settle_remaining(self, execute: Execute) -> None:
        settler, deadline = self._settler, monotonic() + FINAL_WRITE_SECONDS
        self._runs.collect_ended_runs()
        self._prober.finish()
        while self._runs.endings and monotonic() < deadline:
            self._waker.sleep_until(
                lambda: NOW if self._settle_thread.has_finished_job else min(settler.due_at(at_once=True), deadline)
            )
            with suppress(Busy):
                settler.settle(execute, at_once=True)
            with suppress(Busy, Disconnected):  # these errors come from the settle thread's separate session
                settler.process_finished_job()

    def _renew(self) -> None:
        self._leases.renew(self._session.execute)

    def _write_resources(self) -> None:
        self.registration.update_slots(self._session.execute, self._runs.dispatcher.slots, is_healthy=self.is_healthy)
        self.registration.update_memory(self._session.execute, self.children, are_forks=self.has_forks)

    def _duty_for(self, service: Service) -> Duty:
        retry_at = 0.0

        def due_at() -> float:
            return max(service.due_at, retry_at)

        def tick() -> None:
            nonlocal retry_at
            if due_at() <= monotonic():
                retry_at = monotonic() + BUSY_SECONDS  # in case it fails
                if self._guard.allows_work(self.options.renew_seconds):
                    service.tick(self._session.execute)
                retry_at = 0.0

        def finish(execute: Execute) -> None:
            if self._drain.signals < 2:
                with suppress(_OutOfTime):
                    service.finish(partial(self._execute_in_time, execute))

        return Duty(Needs.OWN_DATABASE, tick, due_at, finish)

    def _execute_in_time(self, execute: Execute, *args: Any, **kwargs: Any) -> Any:
        if not self.exit_deadline.seconds_left():
            raise _OutOfTime
        return execute(*args, **kwargs)

    def has_seen_collected_calls(self) -> bool:
        return self._releaser.has_seen_collected_calls

    def _check_burst(self) -> None:
        if self._burst is None or self._claims.rechecks_left or self._releaser.is_waiting:
            return
        if (
            not self.is_healthy
            or self._settler.breakers.due_at < NEVER
            or any(service.is_waiting for service in self.services)
        ):
            return
        if self._burst.has_skipped_tasks(self._session.execute):
            self._claims.pause(LOCK_POLL_SECONDS)

    # ---------------------------------------------------------------------------------------------------------- outages

    def _on_reconnected(self) -> None:
        """Resume work after an outage. Expired leases are renewed too, unless a reaper has rescued their tasks."""
        self._leases.renew_all(self._session.execute)
        self._guard.allows_work()
        self._runs.resume()
        self._claims.reset()
        self._prober.reconnected()
        self.report_status(Status.CONNECTED)
        self.heartbeat_file.report(self._guard.mismatch or self._prober.problem)

    def _on_environment(self) -> None:
        self._on_health()
        if self._burst and self._guard.mismatch:
            self.fail("the database does not belong to its environment, and a --burst worker does not wait")

    def _on_health(self) -> None:
        problem = self._guard.mismatch or self._prober.problem
        self._claims.set_health(is_healthy=not problem)
        self.heartbeat_file.report(problem)

    def _on_disconnected(self, error: Disconnected) -> None:
        """Stop starting runs, mark the leases as at risk, and keep the outcomes until the database is back."""
        if error.is_shortage:
            for service in self.services:
                service.on_shortage()
        self._listening.close()  # a closed socket is always readable and would keep waking the loop
        self._runs.suspend()
        self._reports.refuse_starts()
        self._connector.lost(error)
        if not self._connector.is_registered:
            self.heartbeat_file.report("has not been able to use the database yet")
        elif monotonic() > self._connector.seen_at + self.options.lease_seconds:
            self.heartbeat_file.report("cannot reach the database")
        if "authentication failed" in str(error):  # a failed login has no SQLSTATE
            self.report_status(Status.WRONG_PASSWORD)
        self._prober.disconnected(error)

    # --------------------------------------------------------------------------------------------------------- stopping

    def stop(self) -> None:
        """Start a graceful shutdown: stop claiming, let running functions finish, then exit.

        It is safe to call this from any thread, and more than once.
        """
        self._drain.is_requested = True
        self.exit_deadline.start()
        self._claims.stop()
        self._prober.hurry()
        for session in (self._session, self._settle_thread.session, self._listening):
            session.hurry()
        self._waker.wake()

    def on_signal(self) -> None:
        """Handle a stop signal by starting a graceful shutdown.

        A second signal interrupts the running functions immediately. A drain command does not count as a signal.
        """
        self._drain.signals += 1
        if self._drain.signals > 1:
            self.exit_deadline.hurry()
        self.stop()

    def fail(self, reason: str) -> None:
        """Stop with exit code 1, so that the supervisor starts a new process."""
        if self.exit_code == 0:
            with self._redirect_logs():  # this may be any thread, and the stop must not wait for a log handler
                log_lines.WORKER_FAILS.log(worker=self.registration.name, reason=reason)
            if not (self._session.is_open and self.is_healthy):
                self.report_status(Status.REFUSED)
            self.exit_code = 1
            self.stop()

    def _shut_down(self) -> None:
        """Release the remaining runs, and write their outcomes if the database is reachable."""
        self.exit_deadline.start()
        self._announce_stopping()
        self._session.hurry()
        self._runs.release()
        try:
            if self._connector.is_registered:
                self._finish_duties()
        except (Disconnected, Busy, psycopg.Error, UnicodeError) as error:
            log_lines.LEAVE_FAILED.log(worker=self.registration.name, reason=error)
        if self._runs.endings:
            log_lines.OUTCOMES_UNWRITTEN.log(worker=self.registration.name, count=len(self._runs.endings))
            self.exit_code = 1
        self._summary.log_summary(is_final=True)

    def _close(self) -> None:
        self._runs.close(self.exit_deadline.seconds_left)
        spare_connections.close_all()
        self._settle_thread.close(min(self._session.deadline_seconds, self.exit_deadline.seconds_left()))
        self._listening.close()
        self._session.close()

    def _finish_duties(self, *, may_retry: bool = True) -> None:
        self._session.open()
        try:
            self._leases.reclaim(self._session.execute)
            for duty in self._duties:
                if duty.needs < Needs.OWN_DATABASE or self._guard.allows_work(self.options.renew_seconds):
                    duty.finish(self._session.execute)
        except (Busy, Disconnected):
            if not (may_retry and self._runs.endings):
                raise
            self._finish_duties(may_retry=False)  # the session may have broken unnoticed, for example during a freeze

    # -------------------------------------------------------------------------------- for services, metrics and signals

    @property
    def was_signaled(self) -> bool:
        return self._drain.signals > 0

    @property
    def is_healthy(self) -> bool:
        """False while the worker claims nothing because the database is unusable, or belongs to another environment."""
        return self._prober.is_healthy and not self._guard.mismatch

    @property
    def has_had_tasks(self) -> bool:
        return self._runs.total > 0

    @property
    def children(self) -> list[int]:
        return self._runs.dispatcher.children

    @property
    def has_forks(self) -> bool:
        return self._runs.dispatcher.has_forks

    def get_state(self) -> WorkerState:
        """Return the worker's state for the metrics. Safe to call from any thread."""
        return WorkerState(
            totals=self._recorder.totals(),
            load=self._runs.load(),
            silent_seconds=max(monotonic() - self.heartbeat_file.last_iteration_at, 0.0),
            has_database=self._session.is_open,
            is_draining=self._drain.is_requested,
            is_healthy=self.is_healthy,
        )

    def report_status(self, status: Status) -> None:
        """Tell the supervisor, if the worker has one. This may be called from any thread."""

    def adapt_to_survey(self, lanes: str | None) -> list[dict[str, object]]:
        """Let the claims scan less while there is a survey, which has these lanes. Return the claims' own lanes."""
        self._claims.scope.has_old_snapshot = lanes is not None
        return self._claims.scope.exchange_lanes(lanes, self.wanted) if lanes else []

    def free_connection(self) -> None:
        """Leave a connection to another thread, which has met a connection limit. Any thread may call this."""
        self._prober.free_connection()

    def rescued(self, rescued: list[RescuedTask]) -> None:
        """Record statistics and send signals for the tasks that this process's reaper has rescued."""
        for task in rescued:
            for outcome in ("lost", "dead") if task.state is State.DEAD else ("lost",):
                self._recorder.add(Event(self.wanted.backend, task.queue, task.function, outcome))
            counters.RESCUED.add(self.wanted.backend, task.queue)
        self._runs.run_on_signal_thread(
            *announcements.rescued_task_signals(type(self.backend), self.options.database, rescued, self._runs.floods)
        )
        self._releaser.rescued([task.id for task in rescued])

    def run_on_signal_thread(self, *calls: Callable[[], None]) -> None:
        """Run user code on the signal thread, so that it cannot block the control loop."""
        self._runs.run_on_signal_thread(*calls)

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
        thread = self._runs.dispatcher.signal_thread
        return log_queue.redirect_records(thread.submit_record, lambda: thread.is_alive)
