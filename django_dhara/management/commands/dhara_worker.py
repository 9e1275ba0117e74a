from __future__ import annotations

import atexit
import dataclasses
import gc
import os
import signal
import sys
from typing import Any, NoReturn

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_dhara.conf import Options
from django_dhara.formatters import FORMATTERS
from django_dhara.lifecycle import QueueSelection
from django_dhara.management import console, flags, reload
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.log_lines import Event
from django_dhara.worker import Worker
from django_dhara.worker.heartbeat_file import HeartbeatFile
from django_dhara.worker.maintenance import Pruner, Reaper
from django_dhara.worker.memory_limits import MemoryLimit
from django_dhara.worker.retention import Eraser
from django_dhara.worker.scheduler import Scheduler


class Command(flags.Command):
    help = (
        "Run tasks until SIGTERM or SIGINT. Tasks in progress then get --drain-timeout seconds to finish; a second "
        "signal releases them immediately. Exit code: 0 after a clean shutdown, 2 if an option cannot be parsed, 1 "
        "otherwise."
    )
    _reloads = False

    def add_arguments(self, parser: CommandParser) -> None:
        flags.use_one_line_errors(parser)
        flags.add(
            parser, "--queues", "DHARA_QUEUES", "Serve only these queues, comma-separated. Default: all.",
            read=flags.parse_names, default=(), metavar="NAMES",
        )  # fmt: skip
        flags.add(
            parser, "--exclude-queues", "DHARA_EXCLUDE_QUEUES", "Serve all queues except these, comma-separated.",
            read=flags.parse_names, default=(), metavar="NAMES",
        )  # fmt: skip
        flags.add_backend(parser)
        self._add_backend_options(parser)
        flags.add_switch(parser, "--burst", "DHARA_BURST", "Stop when no task is ready.")
        flags.add(
            parser, "--max-tasks", "DHARA_MAX_TASKS", "Stop after this many tasks.", read=flags.parse_count, metavar="N"
        )  # fmt: skip
        flags.add(
            parser, "--name", "DHARA_NAME", "Name to display. Default: host and pid.", read=flags.parse_name, default=""
        )
        flags.add(
            parser, "--heartbeat-file", "DHARA_HEARTBEAT_FILE", "Touch this file while the control loop is running.",
            default="", metavar="PATH",
        )  # fmt: skip
        flags.add(
            parser, "--metrics-port", "DHARA_METRICS_PORT",
            "Serve /metrics and /livez on this port (0 picks a free port).",
            read=flags.parse_port, default=None, metavar="PORT",
        )  # fmt: skip
        flags.add(
            parser, "--metrics-host", "DHARA_METRICS_HOST", "Address for --metrics-port. Default: 127.0.0.1.",
            read=flags.parse_name, default="127.0.0.1", metavar="ADDRESS",
        )  # fmt: skip
        flags.add(
            parser, "--log-format", console.LOG_FORMAT_ENV_VAR, "Format of log records in the terminal: text or json.",
            read=flags.one_of(*FORMATTERS), default=None, metavar="FORMAT",
        )  # fmt: skip
        self._add_switches(parser)

    def _add_backend_options(self, parser: CommandParser) -> None:
        """Add the flags that override the backend's OPTIONS."""
        flags.add_option(parser, "--concurrency", "concurrency", "Number of threads for synchronous functions.")
        flags.add_option(
            parser,
            "--processes",
            "processes",
            "Number of child processes to use instead of threads, or auto to use all cores.",
        )
        flags.add_option(
            parser,
            "--max-tasks-per-child",
            "max_tasks_per_child",
            "Replace a child process after this many tasks (0 means never).",
        )
        flags.add_option(
            parser,
            "--max-child-memory-mb",
            "max_child_memory_mb",
            "Replace a child process that uses more memory than this after a task (0 means never).",
        )
        flags.add_option(
            parser,
            "--max-memory-mb",
            "max_memory_mb",
            "Drain and exit when the worker and its children use more memory than this (0 means never).",
        )
        flags.add_option(
            parser, "--async-concurrency", "async_concurrency", "Number of `async def` functions that can run at once."
        )
        flags.add_option(parser, "--poll-interval", "poll_seconds", "Interval between polls of an empty queue.")
        flags.add_option(
            parser, "--drain-timeout", "drain_seconds", "How long running functions get to finish after a stop signal."
        )

    def _add_switches(self, parser: CommandParser) -> None:
        flags.add_switch(parser, "--reap", "DHARA_REAP", "Also rescue tasks from lost workers.", default=True)
        flags.add_switch(parser, "--prune", "DHARA_PRUNE", "Also delete old finished tasks.", default=True)
        flags.add_switch(parser, "--schedule", "DHARA_SCHEDULE", "Also enqueue scheduled tasks.", default=True)
        flags.add_switch(
            parser, "--reload", "DHARA_RELOAD",
            "Restart when code changes. Default: on if DEBUG is set, except with --burst.",
            default=None,
        )  # fmt: skip

    def execute(self, *args: Any, **options: Any) -> str | None:
        console.setup_logging(options.get("log_format"))
        self._reloads = reload.is_wanted(reload=options.get("reload"), burst=options.get("burst", False))
        return super().execute(*args, **options)

    def check(self, *args: Any, **kwargs: Any) -> None:
        """Run the system checks.

        With auto-reload on, import the task modules first. If the import or a check fails, wait for a file to change
        instead of exiting.
        """
        if not (self._reloads and self._called_from_command_line):  # type: ignore[attr-defined]
            self._run_checks(*args, **kwargs)
            return
        try:
            registry.discover_all()
            self._run_checks(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - importing a module can raise any exception
            reload.wait_for_fix(error)

    def _run_checks(self, *args: Any, **kwargs: Any) -> None:
        """Run the system checks. When logging to the terminal, log warnings instead of having Django print them."""
        if not (console.is_json() or console.has_own_handler()):
            super().check(*args, **kwargs)
            return
        messages = [message for message in checks.run_checks() if not message.is_silenced()]
        if any(message.is_serious() for message in messages):
            super().check(*args, **kwargs)
        for message in messages:
            reason = message.msg if message.obj is None or console.is_json() else f"{message.obj}: {message.msg}"
            log_lines.CHECK_WARNS.log(check=message.id or "", reason=str(reason), hint=str(message.hint or ""))

    def handle(self, *args: Any, **options: Any) -> None:
        worker = self._build_worker(options)
        if self._called_from_command_line:  # type: ignore[attr-defined]
            # Install the signal handlers before the worker starts, and never remove them. Otherwise a signal during
            # startup would be missed, and a signal during shutdown would change the exit code.
            for signum in (signal.SIGTERM, signal.SIGINT):
                signal.signal(signum, lambda *_: worker.on_signal())
        registry.discover()
        if self._called_from_command_line:  # type: ignore[attr-defined]
            gc.freeze()  # imported objects live forever, so the garbage collector can skip them
        reloader = reload.Reloader(worker.stop, lambda: worker.was_signaled) if self._reloads else None
        self._report(log_lines.WORKER_STARTED, introduction=_describe_worker(worker), worker=worker.registration.name)
        if options["metrics_port"] is not None:
            self._serve_metrics(worker, options["metrics_host"], options["metrics_port"])
        code = self._run(worker)
        if reloader is not None:
            _restart_if_changed(reloader, worker, code)
        self._report(log_lines.WORKER_STOPPED, worker=worker.registration.name, exit_code=code)
        if self._called_from_command_line:  # type: ignore[attr-defined]
            _end_process(code)
        sys.exit(code)

    def _report(self, event: Event, **fields: Any) -> None:
        console.report(event, self.stdout, **fields)

    def _serve_metrics(self, worker: Worker, host: str, port: int) -> None:
        try:
            from django_dhara.metrics.server import Server

            server = Server(worker, host, port)
        except ImproperlyConfigured as error:
            raise CommandError(f"--metrics-port: {error}") from None
        except OSError as error:
            raise CommandError(f"--metrics-port: cannot listen on {host} port {port}: {error.strerror}.") from None
        server.start()
        self._report(log_lines.METRICS_SERVED, worker=worker.registration.name, host=host, port=server.server_port)

    def _run(self, worker: Worker) -> int:
        """Run the worker. If the control loop raises an exception, log it and return 1."""
        try:
            return worker.run()
        except Exception:
            if not self._called_from_command_line:  # type: ignore[attr-defined]
                raise
            log_lines.WORKER_DIED.log(worker=worker.registration.name, exc_info=True)
            return 1

    def _build_worker(self, options: dict[str, Any]) -> Worker:
        backend = flags.get_backend(options["backend"])
        overrides = {name: options[name] for name in _OPTIONS if options[name] is not None}
        backend_options: Options = dataclasses.replace(backend.settings, **overrides)
        if connections[backend_options.database].in_atomic_block:
            raise CommandError(_IN_TRANSACTION_MESSAGE)
        selection = _select_queues(backend.alias, set(backend.queues), options)
        try:
            worker = Worker(
                backend,
                backend_options,
                selection,
                name=options["name"],
                burst=options["burst"],
                max_tasks=options["max_tasks"],
            )
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from None
        worker.pulse = self._open_heartbeat_file(options["heartbeat_file"])
        if backend_options.max_memory_mb:
            worker.services.append(MemoryLimit(worker))
        if options["reap"]:
            worker.services.append(Reaper(backend_options.database, backend.alias, backend_options, worker.rescued))
        worker.services.append(Eraser(backend.alias, backend_options))
        if options["prune"]:
            worker.services.append(Pruner(backend_options.database, backend.alias, backend_options))
        if options["schedule"]:
            worker.services.append(Scheduler(backend, backend_options, worker.run_on_signal_thread))
        return worker

    def _open_heartbeat_file(self, path: str) -> HeartbeatFile:
        heartbeat_file = HeartbeatFile(path)
        try:
            heartbeat_file.begin()
        except (OSError, ValueError) as error:
            raise CommandError(f"--heartbeat-file {path}: {error}") from None
        return heartbeat_file


_IN_TRANSACTION_MESSAGE = (
    "A worker cannot run inside a transaction, such as a TestCase's: its own connections do not see uncommitted rows. "
    "In a TestCase call django_dhara.testing.run_all(), or use a TransactionTestCase."
)
_OPTIONS = (
    "concurrency", "processes", "max_tasks_per_child", "async_concurrency", "poll_seconds", "drain_seconds",
    "max_child_memory_mb", "max_memory_mb",
)  # fmt: skip


def _select_queues(alias: str, known_queues: set[str], options: dict[str, Any]) -> QueueSelection:
    queues, exclude = options["queues"], options["exclude_queues"]
    if queues and exclude:
        raise CommandError("--queues and --exclude-queues cannot be combined.")
    unknown_queues = sorted({*queues, *exclude} - known_queues) if known_queues else []
    if unknown_queues:
        raise CommandError(
            f"no queue {', '.join(map(repr, unknown_queues))} in QUEUES of TASKS[{alias!r}]. Available queues: "
            f"{', '.join(sorted(known_queues))}."
        )
    return QueueSelection(alias, tuple(queues), tuple(exclude))


def _end_process(code: int) -> NoReturn:
    """Exit the process without waiting for other threads.

    Abandoned task functions, and any threads that they started, could otherwise keep the process alive beyond the
    supervisor's grace period. Functions registered with `atexit` are called as usual.
    """
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, signal.SIG_IGN)
    atexit._run_exitfuncs()  # noqa: SLF001
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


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
