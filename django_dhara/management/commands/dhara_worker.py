from __future__ import annotations

import dataclasses
import gc
import os
import re
import signal
import socket
import sys
from contextlib import nullcontext
from functools import partial
from typing import Any, NoReturn

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_dhara.alerts.services import Alerter, Heartbeat
from django_dhara.compat import task_backends
from django_dhara.conf import Options, capacity
from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.lifecycle import QueueSelection
from django_dhara.maintenance.collector import Collector
from django_dhara.maintenance.memory_limit import MemoryLimit
from django_dhara.maintenance.pruner import Pruner
from django_dhara.maintenance.reaper import Reaper
from django_dhara.maintenance.retention import Eraser
from django_dhara.maintenance.scheduler import Scheduler
from django_dhara.maintenance.surveyor import Surveyor
from django_dhara.management import burst_rounds, child_entry, console, flags, reload, worker_flags, worker_plan
from django_dhara.management.supervisor import INTERRUPT, SupervisedWorker, Supervisor, stop_with
from django_dhara.management.worker_plan import PlannedWorker
from django_dhara.run.host import forks, hangup, output, terminal_mode
from django_dhara.run.processes import interpreters
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.tasks import registry, shards
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.log_events import Event
from django_dhara.worker import Worker
from django_dhara.worker.control import status_pipe


class Command(flags.Command):
    help = (
        "Run tasks until SIGTERM or SIGINT. Tasks in progress then get --drain-timeout seconds to finish; a second "
        "signal releases them immediately. Exit code: 0 after a clean shutdown, 2 if an option cannot be parsed, 1 "
        "otherwise."
    )
    _reloads = False
    #: Whether appending to this process's command line passes options to the command.
    _owns_command_line = False

    def add_arguments(self, parser: CommandParser) -> None:
        worker_flags.add_flags(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        self._owns_command_line = argv[1:] == sys.argv[1:]
        if self._owns_command_line and interpreters.received_values():
            child_entry.main()
        else:
            super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        self.require_posix()
        terminal_mode.save()
        output.protect()
        forks.watch_pools()
        console.setup_logging(options.get("log_format"))
        if options.get("supervisor"):
            stop_with(options["supervisor"])
        self._reloads = reload.is_wanted(reload=options.get("reload"), burst=options.get("burst", False))
        with capacity.running(worker_plan.describe_command_line(options)):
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
        _require_task_modules()
        if os.getpid() == 1:
            log_lines.NO_INIT.log()
        given = options["backend"]
        names = [given] if given in task_backends.settings else [name.strip() for name in given.split(",")]
        aliases = list(dict.fromkeys(alias for name in names for alias in shards.expand(name)))
        workers = worker_plan.plan(aliases, options)
        if len(workers) == 1:
            report_work = partial(status_pipe.send, status_pipe.Status.RAN_TASKS)
            with burst_rounds.watch_work(report_work) if options["supervisor"] and options["burst"] else nullcontext():
                self.finish(self._serve(_name_worker(workers[0])))
            return
        for worker in workers:  # report a mistake once, instead of from each worker at each of its starts
            _select_queues(worker.backend, set(flags.get_backend(worker.backend).queues), worker.options)
        has_groups = any(worker.queues for worker in workers)
        # --max-tasks asks for an end while tasks are ready.
        has_rounds = options["burst"] and not options["max_tasks"] and has_groups
        rounds = burst_rounds.Rounds({worker.label: worker.backend for worker in workers}) if has_rounds else None
        if self._owns_command_line:
            self._supervise(workers, rounds, options)
        if not options["burst"] or options["metrics_port"] or self._called_from_command_line:  # type: ignore[attr-defined]
            message = _SEVERAL_GROUPS_MESSAGE if has_groups else _SEVERAL_BACKENDS_MESSAGE
            raise CommandError(message.format(", ".join(worker.label for worker in workers)))
        self.finish(self._serve_in_turn({worker.label: worker for worker in workers}, rounds))

    def _serve_in_turn(self, workers: dict[str, PlannedWorker], rounds: burst_rounds.Rounds | None) -> int:
        """Run the bursts of several workers in this process, and return the highest exit code."""
        labels, code = list(workers), 0
        while labels:
            busy: set[str] = set()
            for label in labels:
                with burst_rounds.watch_work(partial(busy.add, label)):
                    code = max(code, self._serve(_name_worker(workers[label])))
            labels = rounds.choose_next(busy) if rounds and not code else []
        return code

    def _supervise(
        self, workers: list[PlannedWorker], rounds: burst_rounds.Rounds | None, options: dict[str, Any]
    ) -> NoReturn:
        path, backends = options["heartbeat_file"], {worker.label: worker.backend for worker in workers}
        files = {worker.label: f"{path}.{worker.file_suffix}" for worker in workers if path}
        supervisor = Supervisor(
            _build_arguments(workers, files, options["metrics_port"]),
            burst=options["burst"],
            heartbeat=self._open_heartbeat_file(path),
            worker_heartbeats=files,
            drain_seconds=max(worker.drain_seconds for worker in workers),
            backends=backends,
            rounds=rounds,
        )
        aliases = dict.fromkeys(backends.values())
        self._report(log_lines.SUPERVISOR_STARTED, workers=", ".join(backends), backends=", ".join(aliases))
        console.warn_of_rotation()
        self.stdout.flush()
        connections.close_all()  # a system check may have connected
        code = supervisor.run()
        supervisor.exit_deadline.enforce(partial(forks.exit_process, code))
        _end_process(code)

    def _serve(self, options: dict[str, Any]) -> int:
        """Run the worker of one backend in this process, and return its exit code."""
        worker = self._build_worker(options)
        reloader: reload.Reloader | None = None
        if self._called_from_command_line:  # type: ignore[attr-defined]
            # Install the signal handlers before the worker starts, and never remove them. Otherwise a signal during
            # startup would be missed, and a signal during shutdown would change the exit code.
            worker.stop_signals.install(worker.on_signal)
            worker.exit_deadline.enforce(lambda: self._cut_off(worker, reloader))
            hangup.handle_signals(partial(self._hang_up, worker))
        if isinstance(worker, SupervisedWorker):
            signal.signal(INTERRUPT, worker.interrupt)
        registry.discover()
        if self._called_from_command_line:  # type: ignore[attr-defined]
            gc.freeze()  # imported objects live forever, so the garbage collector can skip them
        reloader = reload.Reloader(worker.stop, lambda: worker.was_signaled) if self._reloads else None
        self._report(log_lines.WORKER_STARTED, introduction=_describe_worker(worker), worker=worker.registration.name)
        if worker.options.processes and not options["supervisor"]:
            console.warn_of_rotation()
        if options["metrics_port"] is not None:
            self._serve_metrics(worker, options["metrics_host"], options["metrics_port"])
        code = self._run(worker)
        if reloader is not None and self._reloads:
            _restart_if_changed(reloader, worker, code)
        self._report(log_lines.WORKER_STOPPED, worker=worker.registration.name, exit_code=code)
        if self._called_from_command_line:  # type: ignore[attr-defined]
            _end_process(code)
        return code

    def _cut_off(self, worker: Worker, reloader: reload.Reloader | None) -> NoReturn:
        """Restart or exit, because the main thread has not done so in time."""
        if reloader and reloader.changed and self._reloads and not worker.was_signaled:
            reloader.restart()
        forks.exit_process(worker.exit_code)

    def _hang_up(self, worker: Worker) -> None:
        """Drain without counting a signal, because systemd can send SIGHUP together with SIGTERM."""
        self._reloads = False
        hangup.pass_on(worker.children)
        worker.stop()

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
            worker.exit_code = 1
            return 1

    def _build_worker(self, options: dict[str, Any]) -> Worker:
        backend = flags.get_backend(options["backend"])
        overrides = {name: options[name] for name in worker_flags.OPTIONS if options[name] is not None}
        backend_options: Options = dataclasses.replace(backend.settings, **overrides)
        if connections[backend_options.database].in_atomic_block:
            raise CommandError(_IN_TRANSACTION_MESSAGE)
        selection = _select_queues(backend.alias, set(backend.queues), options)
        try:
            worker = (SupervisedWorker if options["supervisor"] else Worker)(
                backend,
                backend_options,
                selection,
                name=options["name"] or _default_name(options),
                burst=options["burst"],
                max_tasks=options["max_tasks"],
                starter=self._build_starter(backend_options),
            )
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from None
        worker.heartbeat_file = self._open_heartbeat_file(options["heartbeat_file"])
        if backend_options.max_memory_mb:
            worker.services.append(MemoryLimit(worker))
        worker.services += _build_reapers(worker, reap=options["reap"])
        worker.services.append(Eraser(backend.alias, backend_options))
        worker.services.append(
            Collector(backend, backend_options, worker.has_seen_collected_calls, worker.run_on_signal_thread)
        )
        if options["prune"]:
            worker.services.append(Pruner(backend_options.database, backend.alias, backend_options))
        if options["schedule"]:
            worker.services.append(Scheduler(backend, backend_options, worker.run_on_signal_thread))
        worker.services += _build_senders(worker, is_burst=options["burst"])
        return worker

    def _build_starter(self, options: Options) -> ChildStarter:
        starter = ChildStarter(options, interpreters.find_script() if self._owns_command_line else "")
        if self._owns_command_line and options.processes and options.start_method != "spawn":
            registry.discover()
            starter.preload()
        return starter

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
_SEVERAL_BACKENDS_MESSAGE = (
    "Serving several backends ({}) needs a process for each, so run manage.py dhara_worker, or pass a single backend. "
    "With burst=True and no metrics port, call_command() serves them one after the other."
)
_SEVERAL_GROUPS_MESSAGE = (
    "--capacity needs a process for each worker ({}), so run manage.py dhara_worker, or pass capacity=''. "
    "With burst=True and no metrics port, call_command() runs them one after the other."
)


def _require_task_modules() -> None:
    """Refuse to start if the system checks have caught an import error, since discovery raises it only once."""
    if (error := registry.import_error()) and "dhara.W015" not in settings.SILENCED_SYSTEM_CHECKS:
        raise CommandError(
            f"A module that declares tasks cannot be imported: {error}. Schedules and subscribers would be missing, "
            "also those of later apps. Correct the module, or add 'dhara.W015' to SILENCED_SYSTEM_CHECKS."
        )


def _build_reapers(worker: Worker, *, reap: bool) -> list[Reaper | Surveyor]:
    options, surveyor = worker.options, Surveyor(worker.options, worker)
    reaper = Reaper(options.database, worker.backend.alias, options, worker.rescued, surveyor)
    return [reaper, surveyor] if reap else [surveyor]


def _build_senders(worker: Worker, *, is_burst: bool) -> list[Alerter | Heartbeat]:
    senders: list[Alerter | Heartbeat] = [
        Alerter(worker.options.database, lambda: worker.is_healthy, worker.registration.name)
    ]
    if worker.options.heartbeat_url:
        senders.append(Heartbeat(worker.options.heartbeat_url, is_burst=is_burst, is_healthy=lambda: worker.is_healthy))
    for sender in senders:
        sender.seconds_left, sender.free_connection = worker.exit_deadline.seconds_left, worker.free_connection
    return senders


def _build_arguments(workers: list[PlannedWorker], files: dict[str, str], port: int | None) -> dict[str, list[str]]:
    if port and port + len(workers) > 65_536:
        raise CommandError(f"--metrics-port {port}: {len(workers)} workers need consecutive ports up to 65535.")
    return {
        worker.label: [
            *worker.arguments,
            *([f"--heartbeat-file={files[worker.label]}"] if files else []),
            *([f"--metrics-port={port + index}"] if port else []),
        ]
        for index, worker in enumerate(workers)
    }


def _name_worker(worker: PlannedWorker) -> dict[str, Any]:
    """Return the worker's options. With `--capacity`, its name ends with its label, even if `--name` is given."""
    if worker.options["group"] is None:
        return worker.options
    name = worker.options["name"] or f"{socket.gethostname()}:{os.getpid()}"
    return {**worker.options, "name": f"{name}/{worker.label}"}


def _default_name(options: dict[str, Any]) -> str:
    """Return a name with the backend for a supervised worker, because such workers share a log."""
    return f"{socket.gethostname()}:{os.getpid()}/{options['backend']}" if options["supervisor"] else ""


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
    for name in {*queues, *exclude} - known_queues:
        _check_is_one_queue(alias, name)
    return QueueSelection(alias, tuple(queues), tuple(exclude))


def _check_is_one_queue(alias: str, name: str) -> None:
    """A name may contain spaces, semicolons and quotes. Around the queue of a task, they are a mistake."""
    parts = re.findall(r"""[^\s;"'\[\]]+""", name)
    if parts != [name] and name not in (used := registry.queues(alias)) and not used.isdisjoint(parts):
        raise CommandError(
            f"no task is declared with the queue {name!r}. Did you mean {','.join(parts)}? If that is the name of one "
            f"queue, list it in QUEUES of TASKS[{alias!r}]."
        )


def _end_process(code: int) -> NoReturn:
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
