"""Runs the workers of several backends or groups: under a supervisor, or in turn for `call_command()`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from django.core.management.base import CommandError
from django.db import connections

from django_dhara.management import burst_rounds, console
from django_dhara.management.supervisor import SupervisedProcess, Supervisor
from django_dhara.management.worker_plan import PlannedWorker
from django_dhara.management.worker_process import end_process, open_heartbeat_file
from django_dhara.run.host import forks
from django_dhara.telemetry import log_lines

_SEVERAL_BACKENDS_MESSAGE = (
    "Serving several backends ({}) needs a process for each, so run manage.py dhara_worker, or pass a single backend. "
    "With burst=True and no metrics port, call_command() serves them one after the other."
)
_SEVERAL_GROUPS_MESSAGE = (
    "--capacity needs a process for each worker ({}), so run manage.py dhara_worker, or pass capacity=''. "
    "With burst=True and no metrics port, call_command() runs them one after the other."
)


def supervise(workers: list[PlannedWorker], options: dict[str, Any], stdout: Any) -> NoReturn:
    """Run each worker in a process of its own, and exit when all of them have ended."""
    supervisor = Supervisor(
        _plan_processes(workers, options["heartbeat_file"], options["metrics_port"]),
        burst=options["burst"],
        heartbeat=open_heartbeat_file(options["heartbeat_file"]),
        drain_seconds=max(worker.drain_seconds for worker in workers),
        rounds=_plan_rounds(workers, options),
    )
    labels, aliases = [worker.label for worker in workers], dict.fromkeys(worker.backend for worker in workers)
    console.report(log_lines.SUPERVISOR_STARTED, stdout, workers=", ".join(labels), backends=", ".join(aliases))
    console.warn_of_rotation()
    stdout.flush()
    connections.close_all()  # a system check may have connected
    code = supervisor.run()
    supervisor.exit_deadline.enforce(partial(forks.exit_process, code))
    end_process(code)


def _plan_processes(workers: list[PlannedWorker], path: str, port: int | None) -> list[SupervisedProcess]:
    if port and port + len(workers) > 65_536:
        raise CommandError(f"--metrics-port {port}: {len(workers)} workers need consecutive ports up to 65535.")
    processes = []
    for index, worker in enumerate(workers):
        file = f"{path}.{worker.file_suffix}" if path else ""
        arguments = worker.arguments + ([f"--heartbeat-file={file}"] if file else [])
        arguments += [f"--metrics-port={port + index}"] if port else []
        processes.append(SupervisedProcess(worker.label, arguments, worker.backend, file))
    return processes


def refuse(workers: list[PlannedWorker]) -> NoReturn:
    """Explain that these workers can neither be supervised nor run in turn."""
    message = _SEVERAL_GROUPS_MESSAGE if any(worker.queues for worker in workers) else _SEVERAL_BACKENDS_MESSAGE
    raise CommandError(message.format(", ".join(worker.label for worker in workers)))


def serve_in_turn(planned: list[PlannedWorker], options: dict[str, Any], serve: Callable[[PlannedWorker], int]) -> int:
    """Run the bursts of several workers in this process, and return the highest exit code."""
    workers, rounds = {worker.label: worker for worker in planned}, _plan_rounds(planned, options)
    labels, code = list(workers), 0
    while labels:
        busy: set[str] = set()
        for label in labels:
            with burst_rounds.watch_work(partial(busy.add, label)):
                code = max(code, serve(workers[label]))
        labels = rounds.choose_next(busy) if rounds and not code else []
    return code


def _plan_rounds(workers: list[PlannedWorker], options: dict[str, Any]) -> burst_rounds.Rounds | None:
    # --max-tasks asks for an end while tasks are ready.
    has_rounds = options["burst"] and not options["max_tasks"] and any(worker.queues for worker in workers)
    return burst_rounds.Rounds({worker.label: worker.backend for worker in workers}) if has_rounds else None
