"""Lets one `dhara_worker` command serve several backends or groups of queues, with a worker process for each.

The workers share nothing, so a database that is down or frozen cannot delay the workers of the others.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic

from django.utils import autoreload

from django_dhara.health.heartbeat_file import HeartbeatFile, read_problem
from django_dhara.management import burst_rounds
from django_dhara.run.host import background, hangup
from django_dhara.telemetry import log_lines
from django_dhara.worker import Worker
from django_dhara.worker.control import log_queue, status_pipe
from django_dhara.worker.control.exit_deadline import ExitDeadline
from django_dhara.worker.control.status_pipe import Status
from django_dhara.worker.control.stop_signals import StopSignals

#: How often the supervisor checks its workers.
POLL_SECONDS = 0.1
#: A worker that keeps failing is restarted after a pause that doubles from the first to the second of these values.
FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.5, 30.0
#: A worker whose heartbeat file is older than this counts as hung.
HUNG_SECONDS = 30.0
#: A worker that has not loaded the project after this long is killed.
START_SECONDS = 300.0
#: A worker is *down* after this many early exits in a row, or if a database has refused this many in a row.
MAX_FAILURES, MAX_REFUSALS = 5, 2
#: The supervisor's way to pass on a second stop signal. Process managers often signal every process of a service, so a
#: worker may receive the first signal twice, and cannot count the signals itself.
INTERRUPT = getattr(signal, "SIGUSR2", signal.SIGTERM)  # Windows only imports this module


class SupervisedWorker(Worker):
    """A worker that a `Supervisor` has started."""

    def report_status(self, status: Status) -> None:
        status_pipe.send(status)

    def on_signal(self) -> None:
        if not self.was_signaled:
            super().on_signal()

    def interrupt(self, *_: object) -> None:
        """Handle the signal `INTERRUPT`."""
        self.on_signal()
        super().on_signal()


def stop_with(supervisor: int) -> None:
    """Send SIGTERM to this process when its supervisor, which has this pid, has died."""

    def watch() -> None:
        while os.getppid() == supervisor:
            time.sleep(1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="dhara-supervisor", daemon=True).start()


class SupervisedProcess:
    """One worker, across its restarts. `arguments` are appended to this process's own command line."""

    def __init__(self, label: str, arguments: Sequence[str], backend: str, heartbeat_path: str = "") -> None:
        self.label, self.arguments, self.backend, self._heartbeat_path = label, arguments, backend, heartbeat_path
        self.process: subprocess.Popen[bytes] | None = None
        #: What the current process has sent, or the last one if none is running.
        self.status: set[Status] = set()
        self.start_at = self._pause = 0.0
        #: When the process was started, and later when it had loaded the project.
        self._started_at = 0.0
        self._pipe = -1
        self._failures = self._refusals = 0
        self._rereads_environment = False
        self.has_wrong_password = False
        #: After a clean exit, as for `--max-tasks`, the successor has this time to start before it counts as a problem.
        self.replace_by = 0.0

    @property
    def is_running(self) -> bool:
        return self.process is not None and Status.STARTED in self.status

    @property
    def keeps_failing(self) -> bool:
        """Whether the worker's recent starts have failed for a reason other than its database."""
        return self._failures >= MAX_FAILURES

    @property
    def is_broken(self) -> bool:
        """Whether it keeps failing, and has no new process that may have recovered."""
        return self.keeps_failing and not self.is_running

    @property
    def is_locked_out(self) -> bool:
        """Whether the worker is down because a database refuses it."""
        return self._refusals >= MAX_REFUSALS

    def is_hung(self) -> bool:
        if self.is_running and self._heartbeat_path:
            with suppress(FileNotFoundError):  # the worker is exiting
                return time.time() - Path(self._heartbeat_path).stat().st_mtime > HUNG_SECONDS
        return False

    def find_problem(self) -> str:
        """Say why the worker cannot run tasks, or return "" if it can."""
        if self.keeps_failing:
            problem = "keeps failing"
        elif self.is_locked_out:
            problem = "is refused by its database"
        elif self.is_hung():
            problem = "does not respond"
        else:
            problem = read_problem(Path(self._heartbeat_path)) if self._heartbeat_path and self.is_running else ""
            if not (self.is_running and Status.CONNECTED in self.status) and monotonic() >= self.replace_by:
                problem = problem or "is not running"
        return problem and f"{self.label}: {problem}"

    def start(self) -> None:
        command = [*map(str, autoreload.get_child_arguments()), *self.arguments, f"--supervisor={os.getpid()}"]
        self._pipe, write_end = os.pipe()
        for descriptor in (self._pipe, write_end):
            os.set_blocking(descriptor, False)
        env = {**(_initial_environment() if self._rereads_environment else os.environ)}
        env[status_pipe.ENV_VAR] = str(write_end)
        try:
            self.process = subprocess.Popen(command, env=env, pass_fds=[write_end])  # noqa: S603 - our own command line
        finally:
            os.close(write_end)
        self.status, self._started_at = set(), monotonic()

    def poll(self) -> int | None:
        """Return the exit code if the process has ended. Kill it if it hangs while it starts."""
        assert self.process is not None
        code = self.process.poll()
        self.update(status_pipe.receive(self._pipe))
        if code is not None:
            self.process = None
            os.close(self._pipe)
        elif not self.is_running and monotonic() > self._started_at + START_SECONDS:
            log_lines.SUPERVISED_HANGS.log(label=self.label, backend=self.backend, seconds=START_SECONDS)
            self._failures, self._started_at = MAX_FAILURES, monotonic()
            self.process.kill()  # it has not claimed anything
        return code

    def update(self, news: set[Status]) -> None:
        """Take note of what the process has sent, and forget earlier failures once it has run for a while."""
        if Status.STARTED in news:
            self._started_at = monotonic()
        self.status |= news
        if Status.CONNECTED in news:
            self._refusals, self.has_wrong_password = 0, False
        if Status.STARTED in self.status and monotonic() >= self._started_at + MAX_PAUSE_SECONDS:
            self._failures, self._pause = 0, 0.0

    def plan_restart(self, code: int) -> None:
        """Restart the worker at once if it has stopped normally or has run for a while, and otherwise after a pause."""
        is_early = code != 0 and monotonic() < self._started_at + MAX_PAUSE_SECONDS
        is_failing = is_early or Status.STARTED not in self.status
        self._pause = min(max(2 * self._pause, FIRST_PAUSE_SECONDS), MAX_PAUSE_SECONDS) if is_failing else 0.0
        self.start_at = monotonic() + self._pause
        self.replace_by = 0.0 if code or is_failing else monotonic() + HUNG_SECONDS
        self._count_exit(is_failing=is_failing)
        if code or is_failing:
            log_lines.SUPERVISED_FAILED.log(label=self.label, backend=self.backend, exit_code=code, seconds=self._pause)
        else:
            log_lines.SUPERVISED_ENDED.log(label=self.label, backend=self.backend)

    def _count_exit(self, *, is_failing: bool) -> None:
        if Status.REFUSED in self.status:
            self._failures, self._refusals, self._rereads_environment = 0, self._refusals + 1, True
            self.has_wrong_password = self.is_locked_out and Status.WRONG_PASSWORD in self.status
            return
        self._failures = self._failures + 1 if is_failing else 0
        # The project may have logged in while it loaded, or may need a variable that it has set in the supervisor.
        if Status.STARTED not in self.status:
            self._rereads_environment = not self._rereads_environment
            if self._failures == MAX_FAILURES:
                log_lines.SUPERVISED_CANNOT_LOAD.log(label=self.label, backend=self.backend)


def _initial_environment() -> Mapping[str, str]:
    """Return the variables with which this command was started, or the current ones if those are not known.

    Settings that load `.env` copy it into the environment, but do not replace variables that are already there. A
    worker that inherited these copies would never see a new password.
    """
    with suppress(OSError, ValueError):  # only Linux has this file, and setproctitle overwrites its contents
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).removesuffix("\0").split("\0")
        return dict(entry.split("=", 1) for entry in entries)
    return os.environ


class Supervisor:
    """Starts workers, replaces those that exit, and passes stop signals on to them. It gives up if none can work.

    Args:
        burst: do not replace workers, and exit when all have exited.
        heartbeat: the file that is touched while no worker hangs or keeps failing.
        drain_seconds: the longest drain of the workers.
        rounds: chooses the workers of a burst that run again after all have exited.
    """

    def __init__(
        self,
        workers: list[SupervisedProcess],
        *,
        burst: bool,
        heartbeat: HeartbeatFile,
        drain_seconds: float,
        rounds: burst_rounds.Rounds | None = None,
    ) -> None:
        self.exit_deadline = ExitDeadline(drain_seconds)
        self._all_workers = self._workers = workers
        self._is_burst, self._heartbeat, self._rounds = burst, heartbeat, rounds
        self._signals = self._forwarded_signals = self._exit_code = 0
        #: Whether the drain began with SIGHUP or without a signal, after which SIGTERM does not count as a second one.
        self._drains_without_signal = False

    def run(self) -> int:
        """Supervise the workers until all have stopped. Returns 0 if all of them have stopped cleanly, or else 1."""
        StopSignals().install(self._count_signal)
        hangup.handle_signals(self._hang_up)
        try:
            with (
                self.exit_deadline.suspended(POLL_SECONDS),
                log_queue.redirect_records(background.start, lambda: True),
            ):
                while self._workers:
                    self._forward_signals()
                    self._workers = [worker for worker in self._workers if self._attend(worker)] or self._plan_round()
                    self._beat()
                    self._give_up_if_all_are_down()
                    time.sleep(POLL_SECONDS if self._workers else 0)
        finally:
            self._heartbeat.end()
        return self._exit_code

    def _beat(self) -> None:
        """The file stays fresh if only a database is at fault, because a restart would stop the other workers too."""
        if not self._exit_code:  # the workers that were down have left the list
            self._heartbeat.report("; ".join(filter(None, (worker.find_problem() for worker in self._workers))))
        if any(worker.is_broken or worker.is_hung() for worker in self._workers):
            self._heartbeat.write_without_beat()
        else:
            self._heartbeat.beat()

    def _give_up_if_all_are_down(self) -> None:
        """A worker whose backend's password is wrong counts as down too, since it cannot open new connections."""
        lost_backends = {worker.backend for worker in self._workers if worker.has_wrong_password}
        down = [each for each in self._workers if each.is_locked_out or each.is_broken]
        if down and not self._signals and all(each in down or each.backend in lost_backends for each in self._workers):
            log_lines.SUPERVISOR_GIVES_UP.log(problems="; ".join(worker.find_problem() for worker in down))
            self._exit_code = 1
            self._drain()

    def _plan_round(self) -> list[SupervisedProcess]:
        busy = [worker.label for worker in self._all_workers if Status.RAN_TASKS in worker.status]
        for worker in self._all_workers:
            worker.status.clear()
        if self._rounds is None or self._signals or self._exit_code:
            return []
        labels = self._rounds.choose_next(busy)
        return [worker for worker in self._all_workers if worker.label in labels]

    def _count_signal(self) -> None:
        self._signals += not self._drains_without_signal
        self._drains_without_signal = False
        self.exit_deadline.start()
        if self._signals > 1:
            self.exit_deadline.hurry()

    def _hang_up(self) -> None:
        hangup.pass_on(worker.process.pid for worker in self._workers if worker.process)
        self._drain()

    def _drain(self) -> None:
        if not self._signals:
            self._signals, self._drains_without_signal = 1, True

    def _forward_signals(self) -> None:
        while self._forwarded_signals < self._signals:
            self._forwarded_signals += 1
            for worker in self._workers:
                if worker.process:
                    worker.process.terminate()  # this comes first, because a worker that is starting has no handlers
                    if self._forwarded_signals > 1:
                        worker.process.send_signal(INTERRUPT)

    def _attend(self, worker: SupervisedProcess) -> bool:
        """Start a worker if it is due, or handle its exit. Returns False if it will not run again."""
        if worker.process is None:
            if self._signals:
                return False
            if monotonic() >= worker.start_at:
                worker.start()
            return True
        if (code := worker.poll()) is None:
            return True
        if not (self._signals or self._is_burst):
            worker.plan_restart(code)
            return True
        # A signal kills a worker only while it starts, before it has claimed anything.
        if code not in (0, -signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP) or (code and not self._signals):
            self._exit_code = 1
        return False
