"""Moves the rows of a table into our queue.

A single transaction locks each row, copies it to Dhara's tables and hides it from the old queue's workers. The row
therefore belongs to exactly one queue at any time. A second import skips the row, regardless of what has happened to
the imported task or schedule.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from django.db.models import QuerySet
from django.db.models.functions import Now
from django.utils import timezone

from django_dhara.backend import DharaBackend
from django_dhara.compat import InvalidTask
from django_dhara.database import sql
from django_dhara.database.times import to_utc
from django_dhara.enqueue import rows as enqueue_rows
from django_dhara.errors import DharaError
from django_dhara.lifecycle.insert import NewTask, insert
from django_dhara.management.importers.report import Report
from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.translation import RowNotMovable, RowNotNeeded, ScheduleSpec, Translation
from django_dhara.models import Schedule
from django_dhara.schedules.define import Definition, build_definition, define
from django_dhara.tasks import Task
from django_dhara.tasks.backends import wake_at_commit
from django_dhara.tasks.recurrence import get_time_zone
from django_dhara.tasks.routing import route
from django_dhara.tasks.rows import new_task

#: The metadata key under which an imported task records its original row.
ORIGIN_KEY = "imported_from"
NOT_MERGED = "Its function is unique, but imported tasks are not merged, so all of them will run."
_OUTDATED = (
    "The old row was changed or deleted after the import. Make the same change in Dhara. If the row of a task was "
    "enabled again, it is imported as a new task, so cancel this one."
)

_MARK_MOVED_SQL = """/* dhara:import */
UPDATE {table.name} AS theirs SET {table.take}
FROM unnest(%(id)s::{table.id_type}[], %(schedule)s::bigint[]) AS moved (id, schedule) WHERE theirs.id = moved.id
"""


@dataclass
class Importer:
    """Imports rows into one backend. It must be used inside a transaction."""

    backend: DharaBackend
    report: Report
    #: Whether to apply the changes. If False, this is a dry run that only writes the report.
    applies: bool
    #: The source recorded for the new schedules, which determines where they can be edited; see `Schedule.Source`.
    owner: str
    _notified_queues: set[str] = field(default_factory=set)

    def table(self, table: Table) -> None:
        database = self.backend.settings.database
        for [name] in sql.on(database)(table.outdated, {"backend": self.backend.alias}) if table.outdated else ():
            self.report.add("stays", name, _OUTDATED)
        for rows in table.read(database, lock=self.applies):
            imported_ids = self._import_batch(table, rows)
            if imported_ids and table.take:
                params = {"id": sql.array([*imported_ids]), "schedule": sql.array([*imported_ids.values()])}
                sql.on(database)(_MARK_MOVED_SQL.format(table=table), params)

    def _import_batch(self, table: Table, rows: Sequence[Any]) -> dict[Any, int | None]:
        """Import a batch of rows. Return a mapping of imported row ids to new schedule ids (None for tasks)."""
        imported_ids: dict[Any, int | None] = {}
        tasks = []
        for row in rows:
            prepared_row = self._prepare_row(table, row)
            if prepared_row is None or not self.applies:
                continue
            if isinstance(prepared_row, NewTask):
                tasks.append(prepared_row)
                imported_ids[row.id] = None
            else:
                imported_ids[row.id] = self._create_schedule(*prepared_row)
        if tasks:
            self._insert(tasks)
        return imported_ids

    def _prepare_row(self, table: Table, row: Any) -> NewTask | tuple[Definition, ScheduleSpec] | None:
        """Translate a row and add it to the report. Returns None if the row is not moved."""
        label = f"{row.id} ({row.name})" if getattr(row, "name", None) else row.id
        try:
            translation = self._for_own_backend(table.translate(row))
            if translation.repeat:
                return self._prepare_schedule(row, translation, translation.repeat)
            return self._prepare_task(table, row, translation)
        except RowNotNeeded as error:
            self.report.add("needless", label, str(error))
        except (RowNotMovable, DharaError, InvalidTask) as error:
            self.report.add("stays", label, str(error))
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            reason = (
                f"It cannot be read ({type(error).__name__}: {error}). Correct the row, or let the old queue run it."
            )
            self.report.add("stays", label, reason)
        return None

    def _for_own_backend(self, translation: Translation) -> Translation:
        """Check that the row belongs in this backend. A sharded function belongs here unless its router disagrees."""
        task: Any = route([translation.call], shard=self.backend.alias)[0].task
        if task.backend != self.backend.alias:
            raise RowNotMovable(
                f"{task.module_path} belongs to another backend. Import it with --backend {task.backend}."
            )
        return replace(translation, task=task)

    def _prepare_task(self, table: Table, row: Any, translation: Translation) -> NewTask:
        origin = {ORIGIN_KEY: {"table": table.name, "id": str(row.id)}}
        task = replace(translation.task, metadata={**(translation.task.metadata or {}), **origin}, unique=None)
        task_row = enqueue_rows.build_row(self.backend, replace(translation, task=task).call, has_caller=False)
        is_deferred = task.run_after is not None and to_utc(task.run_after) > to_utc(timezone.now())
        notes = [*translation.notes, *[NOT_MERGED] * (translation.task.unique is not None)]
        self.report.add("task", row.id, _describe_task(task) + (", deferred" if is_deferred else ""), notes)
        return new_task(task_row)

    def _prepare_schedule(
        self, row: Any, translation: Translation, spec: ScheduleSpec
    ) -> tuple[Definition, ScheduleSpec]:
        max_bytes = self.backend.settings.max_payload_bytes
        definition = build_definition(spec.name, self.owner, spec.when, translation.call, max_bytes=max_bytes)
        if self._schedules_named(spec.name).exists():
            raise RowNotMovable("Dhara already has a schedule with this name. If they differ, rename one of them.")
        notes = [_describe_timing(spec), *translation.notes]
        self.report.add("schedule", row.id, f"{spec.name}: {_describe_task(translation.task)}", notes)
        return definition, spec

    def _schedules_named(self, name: str) -> QuerySet[Schedule]:
        return Schedule.objects.using(self.backend.settings.database).filter(backend=self.backend.alias, name=name)

    def _create_schedule(self, definition: Definition, spec: ScheduleSpec) -> int:
        define(sql.on(self.backend.settings.database), self.backend.alias, [definition])
        schedule = self._schedules_named(definition.name)
        if spec.is_paused:
            schedule.update(paused_at=Now())
        elif spec.first:
            schedule.update(next_slot=spec.first, due_at=spec.first)
        return schedule.values_list("id", flat=True).get()

    def _insert(self, tasks: Sequence[NewTask]) -> None:
        """Insert the tasks directly, without calling `enqueue`.

        `enqueue` would keep every task in memory until the commit, and would merge duplicate calls of a `Unique` task.
        """
        database, alias = self.backend.settings.database, self.backend.alias
        insert(sql.on(database), alias, None, tasks)
        for queue in {task.queue for task in tasks} - self._notified_queues:
            wake_at_commit(database, alias, queue)
            self._notified_queues.add(queue)


def _describe_task(task: Task) -> str:
    return f"{task.module_path}, queue {task.queue_name}" + (f", priority {task.priority}" if task.priority else "")


def _describe_timing(spec: ScheduleSpec) -> str:
    recurrence, tz, now = spec.when, get_time_zone(spec.when.tz), to_utc(timezone.now())
    rule = (
        f"cron {recurrence.line} in {tz}"
        if recurrence.line
        else f"every {recurrence.interval}".removesuffix(", 0:00:00")
    )
    first_slot = spec.first or recurrence.after(now)
    if spec.is_paused or first_slot is None:
        return f"{rule}, {'paused' if first_slot else 'ended'}"
    return f"{rule}, {'next at' if first_slot > now else 'due since'} {first_slot.astimezone(tz):%Y-%m-%d %H:%M %Z}"
