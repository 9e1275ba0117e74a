from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import transaction

from django_dhara.database import sql
from django_dhara.management import flags
from django_dhara.management.importers import SOURCES
from django_dhara.management.importers.move import Importer
from django_dhara.management.importers.report import MOVED, Report, format_count
from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.undo import Undo
from django_dhara.tasks import registry

#: How long the import waits for a row lock. Workers hold these locks only briefly. The wait must be limited, because a
#: waiting import keeps the locks that it already has, and those block the workers.
LOCK_TIMEOUT = "10s"
_ADMIN_OWNS = (
    "Imported schedules belong to the admin, so schedules.set() raises an error for their names. If your code manages "
    "them, {remedy} --owner program."
)


class Command(flags.Command):
    help = "Move waiting tasks and schedules from another task queue to Dhara. Without --apply, this is a dry run."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("source", type=flags.one_of(*SOURCES), help=f"One of {', '.join(SOURCES)}.")
        flags.add_backend(parser)
        parser.add_argument("--apply", action="store_true", help="Perform the move, in one transaction.")
        parser.add_argument("--undo", action="store_true", help="Move imported schedules and waiting tasks back.")
        parser.add_argument(
            "--owner", type=flags.one_of("admin", "program"), default="admin",
            help="Where the imported schedules can be edited: in the admin (admin, the default) or with "
            "schedules.set() (program).",
        )  # fmt: skip
        parser.add_argument(
            "--beat-stopped",
            action="store_true",
            help="Confirm that Celery beat is stopped. Required to use --apply with celery-beat.",
        )

    def handle(self, *args: Any, source: str, apply: bool, undo: bool, **options: Any) -> None:
        if source == "celery-beat" and apply and not undo and not options["beat_stopped"]:
            raise CommandError(
                "If Celery beat is still running, a scheduled task could run twice, because beat takes no locks and "
                "does not save its last-run times immediately. Stop beat, then rerun this command with --beat-stopped. "
                "Celery's workers can keep running."
            )
        backend = flags.get_backend(options["backend"])
        database = backend.settings.database
        registry.discover_all()
        report = Report(self.stdout.write, names_all=options["verbosity"] > 1)
        action = Undo(backend, report, apply) if undo else Importer(backend, report, apply, options["owner"].upper())
        with transaction.atomic(using=database):
            sql.on(database)(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'", {})
            for table in _existing_tables(source, database):
                self.stdout.write(self.style.MIGRATE_HEADING(table.name))
                action.table(table)
                report.flush()
        self.stdout.write(f"\n{_summary(report, f'back to {source}' if undo else 'to Dhara', applied=apply)}")
        if not undo and report.totals["schedule"] and options["owner"] == "admin":
            self.stdout.write(_ADMIN_OWNS.format(remedy="undo this import and repeat it with" if apply else "add"))
        if undo and (deleted := report.totals["needless"]):
            verb = "Deleted" if apply else "With --apply this deletes"
            self.stdout.write(f"{verb} {format_count(deleted, 'schedule')} from Dhara, because {source} takes over.")


def _existing_tables(source: str, database: str) -> list[Table]:
    tables = [table for table in SOURCES[source] if table.exists(database)]
    if not tables:
        raise CommandError(
            f"DATABASES[{database!r}] has no table {SOURCES[source][0].name}. The import runs in a single transaction, "
            f"so both queues must be in the same database. If {source} uses a different database, let its workers "
            "finish the remaining tasks instead."
        )
    return tables


def _summary(report: Report, destination: str, *, applied: bool) -> str:
    moved_summary = " and ".join(format_count(report.totals[kind], kind) for kind in MOVED if report.totals[kind])
    remainder = f"; {format_count(report.totals['stays'], 'stays')}" if report.totals["stays"] else ""
    if not moved_summary:
        return f"Nothing to move{remainder}."
    action = "Moved" if applied else "With --apply this moves"
    return f"{action} {moved_summary} {destination}{remainder}."
