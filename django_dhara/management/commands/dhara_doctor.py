from __future__ import annotations

import json
import os
import shutil
import textwrap
from collections import Counter
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.management.color import no_style

from django_dhara import doctor
from django_dhara.backend import DharaBackend
from django_dhara.doctor import Finding, Severity
from django_dhara.management import flags
from django_dhara.tasks.backends import dhara_backends


class Command(flags.Command):
    help = (
        "Examine the database server and the queue's tables, and suggest fixes. The command is read-only, and each "
        "query has a time limit of two seconds. Exit code: 2 if there are errors, 1 if there are warnings and "
        "--fail-on is warning, 0 otherwise."
    )
    # The system checks also examine the server. Skip them so that their errors cannot abort this command.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add(
            parser, "--backend", "DHARA_BACKEND", "Examine only this alias in TASKS. Default: all.",
            default="", metavar="ALIAS",
        )  # fmt: skip
        flags.add(
            parser, "--database", "DHARA_DOCTOR_DATABASE", "Examine only this alias in DATABASES. Default: all.",
            default="", metavar="ALIAS",
        )  # fmt: skip
        flags.add(
            parser, "--format", "DHARA_DOCTOR_FORMAT", "Output format. Default: text.",
            read=flags.one_of("text", "json"), default="text", metavar="text|json",
        )  # fmt: skip
        flags.add(
            parser, "--fail-on", "DHARA_DOCTOR_FAIL_ON", "Lowest severity that causes a failure. Default: error.",
            read=flags.one_of("warning", "error"), default="error", metavar="warning|error",
        )  # fmt: skip

    def handle(self, *args: Any, **options: Any) -> None:
        self.require_posix()
        if os.environ.get("NO_COLOR"):
            self.style = no_style()
        backends = _select_backends(options["backend"], options["database"])
        findings = doctor.examine(backends)
        if options["format"] == "json":
            self.stdout.write(json.dumps(_json_report(backends, findings), indent=2, default=str))
        else:
            self._print(backends, findings)
        self.finish(_exit_code(findings, options["fail_on"]))

    def _print(self, backends: list[DharaBackend], findings: list[Finding]) -> None:
        width = min(shutil.get_terminal_size((100, 20)).columns, 120)
        for finding in findings:
            self.stdout.write(self._heading(finding))
            first_line, *other_lines = finding.do.splitlines() or [""]
            headline, *items = finding.headline.split("\n- ")
            for label, text in (
                ("", headline),
                *(("- ", item) for item in items),
                ("Why: ", finding.why),
                ("Do:  ", first_line),
                *(("     ", line) for line in other_lines),
            ):
                lines = textwrap.wrap(
                    label + text, width, initial_indent="  ", subsequent_indent="  " + " " * len(label),
                    break_long_words=False, break_on_hyphens=False,
                )  # fmt: skip
                self.stdout.write("\n".join(lines))
            self.stdout.write("")
        self.stdout.write(_summary(backends, findings))

    def _heading(self, finding: Finding) -> str:
        styles = {
            Severity.ERROR: self.style.ERROR, Severity.WARNING: self.style.WARNING, Severity.INFO: self.style.NOTICE,
        }  # fmt: skip
        location = f"database {finding.database!r}" + (f", backend {finding.backend!r}" if finding.backend else "")
        return f"{styles[finding.severity](finding.severity.name)} {finding.id} in {location}"


def _select_backends(alias: str, database: str) -> list[DharaBackend]:
    backends = flags.get_backends(alias) if alias else [flags.get_backend(each.alias) for each in dhara_backends()]
    backends = [backend for backend in backends if database in ("", backend.settings.database)]
    if not backends:
        location = f" in DATABASES[{database!r}]" if database else ""
        raise CommandError(f"TASKS has no DharaBackend{location} to examine.")
    return backends


def _exit_code(findings: list[Finding], fail_on: str) -> int:
    max_severity = max((finding.severity for finding in findings), default=Severity.INFO)
    threshold = Severity.ERROR if fail_on == "error" else Severity.WARNING
    return int(max_severity) if max_severity >= threshold else 0


def _count_by_severity(findings: list[Finding]) -> dict[str, int]:
    counts = Counter(finding.severity for finding in findings)
    return {severity.name.lower(): counts[severity] for severity in sorted(Severity, reverse=True)}


def _json_report(backends: list[DharaBackend], findings: list[Finding]) -> dict[str, Any]:
    return {
        "backends": {backend.alias: backend.settings.database for backend in backends},
        "counts": _count_by_severity(findings),
        "findings": [finding.as_json() for finding in findings],
    }


def _summary(backends: list[DharaBackend], findings: list[Finding]) -> str:
    counts = _count_by_severity(findings)
    parts = [f"{counts[level]} {level}{'' if counts[level] == 1 or level == 'info' else 's'}" for level in counts]
    aliases = ", ".join(backend.alias for backend in backends)
    return f"Examined {aliases}: {', '.join(parts)}." if findings else f"Examined {aliases}: all is well."
