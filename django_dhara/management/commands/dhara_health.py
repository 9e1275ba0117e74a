from __future__ import annotations

import json
import os
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from django.core.management.base import CommandParser

from django_dhara.database.session import Session
from django_dhara.database.sql import Execute
from django_dhara.health import checks as health
from django_dhara.health.checks import CheckResult, WorkerFilter
from django_dhara.health.heartbeat_file import read_problem
from django_dhara.management import flags


class Command(flags.Command):
    help = (
        "Check that the database is reachable and migrated. With --worker, also check that a worker's control loop is "
        "running. Prints one line. Exit code: 0 if healthy, 1 otherwise."
    )
    requires_system_checks = ()  # a health probe must be fast, and system checks already run during deployment

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add(
            parser, "--backend", "DHARA_BACKEND", "Check only this alias in TASKS. Default: all.",
            default="", metavar="ALIAS",
        )  # fmt: skip
        parser.add_argument(
            "--worker", nargs="?", const="", type=flags.parse_name, metavar="WHO",
            help="Require a running worker. To require a specific one, pass its name, id or HOST:PID.",
        )  # fmt: skip
        parser.add_argument("--queue", type=flags.parse_name, help="Require a running worker that serves this queue.")
        parser.add_argument(
            "--max-age", type=flags.duration_parser("seconds", 86_400), metavar="SECONDS",
            help="Maximum age of the last heartbeat. Default: the worker's lease, or 30 with --heartbeat-file.",
        )  # fmt: skip
        parser.add_argument(
            "--heartbeat-file", metavar="PATH",
            help="Check only the age of this file. A worker started with --heartbeat-file updates it regularly.",
        )  # fmt: skip
        parser.add_argument(
            "--timeout", type=flags.duration_parser("seconds", 600), default=5.0, metavar="SECONDS",
            help="Timeout for connecting and for each statement. Default: 5.",
        )  # fmt: skip
        parser.add_argument("--format", choices=("text", "json"), default="text", help="Output format. Default: text.")

    def handle(self, *args: Any, **options: Any) -> None:
        findings = self._examine(options)
        failures = [finding for finding in findings if not finding.is_good]
        status = "failed" if failures else "ok"
        if options["format"] == "json":
            self.stdout.write(json.dumps({"status": status, "checks": [finding.as_dict() for finding in findings]}))
        else:
            self.stdout.write(f"{status}: {'; '.join(finding.reason for finding in failures or findings)}")
        self.stdout.flush()
        self.finish(1 if failures else 0)

    def _examine(self, options: dict[str, Any]) -> list[CheckResult]:
        if options["heartbeat_file"]:
            max_age = 30.0 if options["max_age"] is None else options["max_age"]
            return [_check_heartbeat_file(Path(options["heartbeat_file"]), max_age)]
        backends = flags.get_backends(options["backend"]) if options["backend"] else health.get_valid_backends()
        needs_worker = options["worker"] is not None or options["queue"] or options["max_age"] is not None
        worker_filter = (
            WorkerFilter(options["worker"] or "", options["queue"] or "", options["max_age"]) if needs_worker else None
        )
        sessions = ExitStack()

        def connect(alias: str) -> Execute:
            session = Session(alias, f"dhara health {os.getpid()}", deadline_seconds=max(options["timeout"], 0.1))
            sessions.callback(session.close)
            session.open()
            return session.execute

        with sessions:
            return health.run_health_checks(connect, backends, worker_filter)


def _check_heartbeat_file(path: Path, max_age: float) -> CheckResult:
    try:
        age = time.time() - path.stat().st_mtime
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        return CheckResult("heartbeat", False, f"there is no heartbeat file: {reason}: {flags.to_one_line(str(path))}")
    reason = f"the control loop last ran {max(age, 0):.0f} s ago (limit {max_age:g} s)"
    problem = read_problem(path)
    return CheckResult("heartbeat", age <= max_age, f"{reason}; unhealthy: {problem}" if problem else reason)
