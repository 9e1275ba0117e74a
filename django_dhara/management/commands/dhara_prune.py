from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import transaction

from django_dhara.backend import DharaBackend
from django_dhara.conf import Options
from django_dhara.database import environment, sql, tuning
from django_dhara.maintenance import pruner
from django_dhara.management import flags
from django_dhara.pruning import old_tasks, retention
from django_dhara.states import State

_RETENTION = ("completed", "canceled", "dead", "keyed")


class Command(flags.Command):
    help = (
        "Delete finished tasks, events, keys and other records whose retention period has ended, and erase the tasks "
        "that have erase=True. Workers do this by default."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add_backend(parser)
        for category in _RETENTION:
            description = (
                "tasks with an idempotency key, at least" if category == "keyed" else f"{category.upper()} tasks"
            )
            flags.add(
                parser, f"--{category}-days", f"DHARA_{category.upper()}_DAYS",
                f"Keep {description} for this many days. Default: RETAIN_{category.upper()}_SECONDS.",
                read=flags.duration_parser("days", 36_500), metavar="DAYS",
            )  # fmt: skip
        flags.add_switch(parser, "--dry-run", "DHARA_DRY_RUN", "Count the tasks without deleting anything.")

    def handle(self, *args: Any, **options: Any) -> None:
        action = self._count if options["dry_run"] else self._prune
        self.for_each_backend(options["backend"], lambda backend: action(backend, _with_retention(backend, options)))

    def _count(self, backend: DharaBackend, backend_options: Options) -> None:
        database, keyed_seconds = backend_options.database, backend_options.retain_keyed_seconds
        execute = partial(tuning.run_without_jit, database)
        if mismatch := environment.find_mismatch(execute, database):
            self.stderr.write(f"Without --dry-run, this command would fail: {mismatch}.")
        for state, seconds in pruner.get_retention_periods(backend_options):
            count = old_tasks.count_expired(
                execute, database, backend.alias, state, older_than=seconds, keyed_older_than=keyed_seconds
            )
            self.stdout.write(f"{state}: {count} would be deleted")
        if count := retention.count_unneeded(execute, retention.Section(backend.alias, State.COMPLETED, "erase")):
            self.stdout.write(f"{count} would be erased")

    def _prune(self, backend: DharaBackend, backend_options: Options) -> None:
        execute = partial(tuning.run_without_jit, backend_options.database)
        if mismatch := environment.find_mismatch(execute, backend_options.database):
            raise CommandError(f"{mismatch}.")
        erased_count = retention.erase_all(execute, backend.alias)
        for state, count in _delete_expired(execute, backend_options, backend.alias).items():
            self.stdout.write(f"{state}: {count} deleted")
        erased_count += retention.erase_all(execute, backend.alias)  # deleting tasks may have made more tasks erasable
        if erased_count:
            self.stdout.write(f"{erased_count} erased")
        for prune_job in pruner.get_record_pruning_jobs(backend_options, is_thorough=True):
            while prune_job(execute):
                pass


def _with_retention(backend: DharaBackend, options: dict[str, Any]) -> Options:
    days = {category: options[f"{category}_days"] for category in _RETENTION}
    seconds = {f"retain_{category}_seconds": value * 86_400 for category, value in days.items() if value is not None}
    return dataclasses.replace(backend.settings, **seconds)


def _delete_expired(execute: sql.Execute, options: Options, backend: str) -> dict[State, int]:
    """Delete expired tasks in all states, repeating until a pass deletes nothing.

    Several passes may be needed, because deleting a task can allow its dependencies to be deleted.
    """
    jobs = pruner.get_task_jobs(options.database, backend, options, is_worker=False)
    previous_total = None
    while (total := sum(job.deleted + job.discarded for job in jobs.values())) != previous_total:
        previous_total = total
        for job in jobs.values():
            has_more = True
            while has_more:
                with transaction.atomic(using=options.database):
                    has_more = bool(job(execute))
    return {state: job.deleted for state, job in jobs.items()}
