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
from django_dhara.run import hangup, stacks
from django_dhara.telemetry import log_lines
from django_dhara.worker import Worker
from django_dhara.worker.control import log_queue
from django_dhara.worker.control.exit_deadline import ExitDeadline
from django_dhara.worker.control.stop_signals import StopSignals

#: How often the supervisor checks its workers.
POLL_SECONDS = 0.1
#: A worker that keeps failing is restarted after a pause that doubles from the first to the second of these values.
FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.5, 30.0
#: A worker whose heartbeat file is older than this counts as hung.
HUNG_SECONDS = 30.0
#: The supervisor's way to pass on a second stop signal. Process managers often signal every process of a service, so a
#: worker may receive the first signal twice, and cannot count the signals itself.
INTERRUPT = getattr(signal, "SIGUSR2", signal.SIGTERM)  # Windows only imports this module


class SupervisedWorker(Worker):
    """A worker that a `Supervisor` has started."""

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


class _WorkerProcess:
    """One worker, across its restarts."""

    def __init__(self, label: str, arguments: Sequence[str], backend: str = "", *, reports_work: bool = False) -> None:
        self.label, self.backend, self._arguments = label, backend or label, arguments
        self._reports_work = reports_work
        self._pipe: int | None = None
        self.process: subprocess.Popen[bytes] | None = None
        self.start_at = self._started_at = self._pause = 0.0

    def start(self) -> None:
        command = [*map(str, autoreload.get_child_arguments()), *self._arguments, f"--supervisor={os.getpid()}"]
        self.process, self._started_at = self._open(command), monotonic()

    def _open(self, command: list[str]) -> subprocess.Popen[bytes]:
        if not self._reports_work:
            return subprocess.Popen(command)  # noqa: S603 - our own command line
        self._pipe, write_end = os.pipe()
        env = os.environ | {burst_rounds.PIPE_ENV_VAR: str(write_end)}
        try:
            return subprocess.Popen(command, env=env, pass_fds=[write_end])  # noqa: S603 - as above
        finally:
            os.close(write_end)

    def collect_report(self) -> bool:
        """Return whether the worker, which has exited, has run tasks since the last call."""
        pipe, self._pipe = self._pipe, None
        return pipe is not None and burst_rounds.read_report(pipe)

    def plan_restart(self, code: int) -> None:
        """Restart the worker at once if it has stopped normally or has run for a while, and otherwise after a pause."""
        is_failing = code != 0 and monotonic() < self._started_at + MAX_PAUSE_SECONDS
        self._pause = min(max(2 * self._pause, FIRST_PAUSE_SECONDS), MAX_PAUSE_SECONDS) if is_failing else 0.0
        self.start_at = monotonic() + self._pause
        if code:
            log_lines.SUPERVISED_FAILED.log(label=self.label, backend=self.backend, exit_code=code, seconds=self._pause)
        else:
            log_lines.SUPERVISED_ENDED.log(label=self.label, backend=self.backend)


class Supervisor:
    """Starts workers, replaces those that exit, and passes stop signals on to them.

    Args:
        arguments: for each worker's label, the arguments to append to this process's own command line.
        burst: do not replace workers, and exit when all have exited.
        heartbeat: the file that is touched while no worker is hung.
        worker_heartbeats: the heartbeat file of each worker.
        drain_seconds: the longest drain of the workers.
        backends: the backend of each worker. By default, that is its label.
        rounds: chooses the workers of a burst that run again after all have exited.
    """

    def __init__(
        self,
        arguments: Mapping[str, Sequence[str]],
        *,
        burst: bool,
        heartbeat: HeartbeatFile,
        worker_heartbeats: Mapping[str, str],
        drain_seconds: float = 0.0,
        backends: Mapping[str, str] | None = None,
        rounds: burst_rounds.Rounds | None = None,
    ) -> None:
        self.exit_deadline = ExitDeadline(drain_seconds)
        self._all_workers = self._workers = [
            _WorkerProcess(label, words, (backends or {}).get(label, ""), reports_work=rounds is not None)
            for label, words in arguments.items()
        ]
        self._rounds = rounds
        self._is_burst, self._heartbeat, self._worker_heartbeats = burst, heartbeat, worker_heartbeats
        self._signals = self._forwarded_signals = self._exit_code = 0
        #: Whether the only signal so far was SIGHUP, after which SIGTERM does not count as a second one.
        self._has_only_hung_up = False

    def run(self) -> int:
        """Supervise the workers until all have stopped. Returns 0 if all of them have stopped cleanly, or else 1."""
        StopSignals().install(self._count_signal)
        hangup.handle_signals(self._hang_up)
        try:
            with (
                self.exit_deadline.suspended(POLL_SECONDS),
                log_queue.redirect_records(stacks.run_in_thread, lambda: True),
            ):
                self._supervise()
        finally:
            self._heartbeat.end()
        return self._exit_code

    def _supervise(self) -> None:
        while self._workers:
            self._forward_signals()
            self._workers = [worker for worker in self._workers if self._attend(worker)] or self._plan_round()
            if not any(map(self._is_hung, self._workers)):
                self._heartbeat.report("; ".join(filter(None, map(self._read_problem, self._workers))))
                self._heartbeat.beat()
            time.sleep(POLL_SECONDS if self._workers else 0)

    def _plan_round(self) -> list[_WorkerProcess]:
        busy = [worker.label for worker in self._all_workers if worker.collect_report()]
        if self._rounds is None or self._signals or self._exit_code:
            return []
        labels = self._rounds.choose_next(busy)
        return [worker for worker in self._all_workers if worker.label in labels]

    def _count_signal(self) -> None:
        self._signals += not self._has_only_hung_up
        self._has_only_hung_up = False
        self.exit_deadline.start()
        if self._signals > 1:
            self.exit_deadline.hurry()

    def _hang_up(self) -> None:
        hangup.pass_on(worker.process.pid for worker in self._workers if worker.process)
        if not self._signals:
            self._signals, self._has_only_hung_up = 1, True

    def _forward_signals(self) -> None:
        while self._forwarded_signals < self._signals:
            self._forwarded_signals += 1
            for worker in self._workers:
                if worker.process:
                    worker.process.terminate()  # this comes first, because a worker that is starting has no handlers
                    if self._forwarded_signals > 1:
                        worker.process.send_signal(INTERRUPT)

    def _attend(self, worker: _WorkerProcess) -> bool:
        """Start a worker if it is due, or handle its exit. Returns False if it will not run again."""
        if worker.process is None:
            if self._signals:
                return False
            if monotonic() >= worker.start_at:
                worker.start()
            return True
        if (code := worker.process.poll()) is None:
            return True
        worker.process = None
        if not (self._signals or self._is_burst):
            worker.plan_restart(code)
            return True
        # A signal kills a worker only while it starts, before it has claimed anything.
        if code not in (0, -signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP) or (code and not self._signals):
            self._exit_code = 1
        return False

    def _read_problem(self, worker: _WorkerProcess) -> str:
        """Say why a worker cannot run tasks, or return "" if it can."""
        if not (path := self._worker_heartbeats.get(worker.label)):
            return ""
        problem = read_problem(Path(path)) if worker.process else "is not running"
        return problem and f"{worker.label}: {problem}"

    def _is_hung(self, worker: _WorkerProcess) -> bool:
        if worker.process and (path := self._worker_heartbeats.get(worker.label)):
            with suppress(FileNotFoundError):  # the worker is starting
                return time.time() - Path(path).stat().st_mtime > HUNG_SECONDS
        return False
