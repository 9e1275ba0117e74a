from __future__ import annotations

import dataclasses
import os
import socket
import sys
from contextlib import nullcontext
from functools import partial
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_dhara.alerts.services import Alerter, Heartbeat
from django_dhara.compat import task_backends
from django_dhara.conf import Options, capacity
from django_dhara.maintenance.collector import Collector
from django_dhara.maintenance.memory_limit import MemoryLimit
from django_dhara.maintenance.pruner import Pruner
from django_dhara.maintenance.reaper import Reaper
from django_dhara.maintenance.retention import Eraser
from django_dhara.maintenance.scheduler import Scheduler
from django_dhara.maintenance.surveyor import Surveyor
from django_dhara.management import (
    burst_rounds,
    child_entry,
    console,
    flags,
    reload,
    several_workers,
    worker_flags,
    worker_plan,
)
from django_dhara.management.supervisor import SupervisedWorker, stop_with
from django_dhara.management.worker_plan import PlannedWorker, select_queues
from django_dhara.management.worker_process import WorkerProcess, open_heartbeat_file
from django_dhara.run.host import forks, output, terminal_mode
from django_dhara.run.processes import interpreters
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.tasks import registry, shards
from django_dhara.telemetry import log_lines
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

    @property
    def _owns_process(self) -> bool:
        return bool(self._called_from_command_line)  # type: ignore[attr-defined]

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
        if not (self._reloads and self._owns_process):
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
                self.finish(self._serve(workers[0]))
            return
        for worker in workers:  # report a mistake once, instead of from each worker at each of its starts
            select_queues(worker.backend, set(flags.get_backend(worker.backend).queues), worker.options)
        if self._owns_command_line:
            several_workers.supervise(workers, options, self.stdout)
        if not options["burst"] or options["metrics_port"] or self._owns_process:
            several_workers.refuse(workers)
        self.finish(several_workers.serve_in_turn(workers, options, self._serve))

    def _serve(self, planned: PlannedWorker) -> int:
        """Run one worker in this process, and return its exit code."""
        worker = self._build_worker({**planned.options, "name": _name_worker(planned)})
        process = WorkerProcess(worker, self.stdout, owns_process=self._owns_process, reloads=self._reloads)
        return process.serve(planned.options)

    def _build_worker(self, options: dict[str, Any]) -> Worker:
        backend = flags.get_backend(options["backend"])
        overrides = {name: options[name] for name in worker_flags.OPTIONS if options[name] is not None}
        backend_options: Options = dataclasses.replace(backend.settings, **overrides)
        if connections[backend_options.database].in_atomic_block:
            raise CommandError(_IN_TRANSACTION_MESSAGE)
        selection = select_queues(backend.alias, set(backend.queues), options)
        try:
            worker = (SupervisedWorker if options["supervisor"] else Worker)(
                backend,
                backend_options,
                selection,
                name=options["name"],
                burst=options["burst"],
                max_tasks=options["max_tasks"],
                starter=self._build_starter(backend_options),
            )
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from None
        worker.heartbeat_file = open_heartbeat_file(options["heartbeat_file"])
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


_IN_TRANSACTION_MESSAGE = (
    "A worker cannot run inside a transaction, such as a TestCase's: its own connections do not see uncommitted rows. "
    "In a TestCase call django_dhara.testing.run_all(), or use a TransactionTestCase."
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


def _name_worker(worker: PlannedWorker) -> str:
    """Return the worker's name. Its label is appended with `--capacity`, and to a supervised worker's default name."""
    name: str = worker.options["name"] or ""
    has_label = worker.options["group"] is not None or (worker.options["supervisor"] and not name)
    default = f"{socket.gethostname()}:{os.getpid()}"
    return f"{name or default}/{worker.label}" if has_label else name
