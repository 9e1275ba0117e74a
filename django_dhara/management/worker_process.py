"""Runs one worker in this process, with its signals, its auto-reload and its metrics server, and ends the process."""

from __future__ import annotations

import gc
import signal
from typing import Any, NoReturn

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError

from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.management import console, reload
from django_dhara.management.supervisor import INTERRUPT, SupervisedWorker
from django_dhara.run.host import forks, hangup, output
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines
from django_dhara.worker import Worker


class WorkerProcess:
    """The process around a worker.

    Args:
        owns_process: False under `call_command()`, where the worker must not end the process or keep its signals.
        reloads: restart the process when the code changes.
    """

    def __init__(self, worker: Worker, stdout: Any, *, owns_process: bool, reloads: bool) -> None:
        self._worker, self._name, self._stdout = worker, worker.registration.name, stdout
        self._owns_process, self._reloads = owns_process, reloads
        self._reloader: reload.Reloader | None = None

    def serve(self, options: dict[str, Any]) -> int:
        """Run the worker, and return its exit code."""
        worker = self._worker
        self._handle_signals()
        registry.discover()
        if self._owns_process:
            gc.freeze()  # imported objects live forever, so the garbage collector can skip them
        if self._reloads:
            self._reloader = reload.Reloader(worker.stop, lambda: worker.was_signaled)
        console.report(log_lines.WORKER_STARTED, self._stdout, introduction=_describe_worker(worker), worker=self._name)
        if worker.options.processes and not options["supervisor"]:
            console.warn_of_rotation()
        if options["metrics_port"] is not None:
            self._serve_metrics(options["metrics_host"], options["metrics_port"])
        code = self._run()
        if self._reloader is not None and self._reloads:
            _restart_if_changed(self._reloader, worker, code)
        console.report(log_lines.WORKER_STOPPED, self._stdout, worker=self._name, exit_code=code)
        if self._owns_process:
            end_process(code)
        return code

    def _handle_signals(self) -> None:
        worker = self._worker
        if self._owns_process:
            # Install the signal handlers before the worker starts, and never remove them. Otherwise a signal during
            # startup would be missed, and a signal during shutdown would change the exit code.
            worker.stop_signals.install(worker.on_signal)
            worker.exit_deadline.enforce(self._cut_off)
            hangup.handle_signals(self._hang_up)
        if isinstance(worker, SupervisedWorker):
            signal.signal(INTERRUPT, worker.interrupt)

    def _cut_off(self) -> NoReturn:
        """Restart or exit, because the main thread has not done so in time."""
        worker, reloader = self._worker, self._reloader
        if reloader and reloader.changed and self._reloads and not worker.was_signaled:
            reloader.restart()
        forks.exit_process(worker.exit_code)

    def _hang_up(self) -> None:
        """Drain without counting a signal, because systemd can send SIGHUP together with SIGTERM."""
        self._reloads = False
        hangup.pass_on(self._worker.children)
        self._worker.stop()

    def _serve_metrics(self, host: str, port: int) -> None:
        try:
            from django_dhara.metrics.server import Server

            server = Server(self._worker, host, port)
        except ImproperlyConfigured as error:
            raise CommandError(f"--metrics-port: {error}") from None
        except OSError as error:
            raise CommandError(f"--metrics-port: cannot listen on {host} port {port}: {error.strerror}.") from None
        server.start()
        console.report(log_lines.METRICS_SERVED, self._stdout, worker=self._name, host=host, port=server.server_port)

    def _run(self) -> int:
        try:
            return self._worker.run()
        except Exception:
            if not self._owns_process:
                raise
            log_lines.WORKER_DIED.log(worker=self._name, exc_info=True)
            self._worker.exit_code = 1
            return 1


def open_heartbeat_file(path: str) -> HeartbeatFile:
    heartbeat_file = HeartbeatFile(path)
    try:
        heartbeat_file.begin()
    except (OSError, ValueError) as error:
        raise CommandError(f"--heartbeat-file {path}: {error}") from None
    return heartbeat_file


def end_process(code: int) -> NoReturn:
    """Exit the process without waiting for other threads.

    Abandoned task functions, and any threads that they started, could otherwise keep the process alive beyond the
    supervisor's grace period. Functions registered with `atexit` are called as usual, until the exit deadline.
    """
    output.flush()
    output.log_losses()
    forks.run_exit_functions()
    output.flush()
    forks.exit_process(code)


def _restart_if_changed(reloader: reload.Reloader, worker: Worker, code: int) -> None:
    """Restart the process after a code change, unless the worker has received a stop signal in the meantime."""
    if code and not worker.was_signaled:
        reloader.catch_up()
    if reloader.changed and not worker.was_signaled:
        for signum in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signum, signal.SIG_DFL)  # the stopped worker's handler would ignore the signal
        reloader.restart()


def _describe_worker(worker: Worker) -> str:
    selection, options = worker.wanted, worker.options
    if selection.queues:
        queues = "queues " + ", ".join(selection.queues)
    else:
        queues = "all queues" + (f" but {', '.join(selection.exclude)}" if selection.exclude else "")
    unit = ("process", "processes") if options.processes else ("thread", "threads")
    return (
        f"Worker {worker.registration.name} serves {queues} of {selection.backend!r}: "
        f"{options.slots} {unit[options.slots != 1]}, "
        f"{options.async_concurrency} coroutines, lease {options.lease_seconds:g} s. Press Ctrl-C to stop."
    )
