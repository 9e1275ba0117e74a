"""Moves the rows of a table into our queue.

A row is locked, written here and hidden from its old workers in one transaction. So exactly one queue has it at any
time, and a second import does not see it, whatever has happened to the imported task or schedule.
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
from django_dhara.management.importers.translation import Needless, ScheduleSpec, Stays, Translation
from django_dhara.models import Schedule
from django_dhara.schedules.define import Definition, build_definition, define
from django_dhara.schedules.options import get_time_zone
from django_dhara.tasks import Call, Task
from django_dhara.tasks.backends import wake_at_commit
from django_dhara.tasks.rows import new_task

#: The key in a task's metadata that names the row it came from.
ORIGIN_KEY = "imported_from"
NOT_MERGED = "Its function is unique, but imported tasks are not merged: each of them runs."

_MARK_MOVED_SQL = """/* dhara:import */
UPDATE {table.name} AS theirs SET {table.take}
FROM unnest(%(id)s::{table.id_type}[], %(schedule)s::bigint[]) AS moved (id, schedule) WHERE theirs.id = moved.id
"""


@dataclass
class Importer:
    """The import into one backend. It needs a transaction."""

    backend: DharaBackend
    report: Report
    #: If False, this is a dry run that only reports.
    applies: bool
    #: Who may change the new schedules; see `Schedule.Source`.
    owner: str
    _woken: set[str] = field(default_factory=set)

    def table(self, table: Table) -> None:
        database = self.backend.settings.database
        for rows in table.read(database, lock=self.applies):
            taken = self._import_batch(table, rows)
            if taken and table.take:
                moved = {"id": sql.array([*taken]), "schedule": sql.array([*taken.values()])}
                sql.on(database)(_MARK_MOVED_SQL.format(table=table), moved)

    def _import_batch(self, table: Table, rows: Sequence[Any]) -> dict[Any, int | None]:
        """Import a batch of rows. Returns a map from each imported row's id to its new schedule's id, or to None."""
        taken: dict[Any, int | None] = {}
        tasks = []
        for row in rows:
            checked = self._prepare_row(table, row)
            if checked is None or not self.applies:
                continue
            if isinstance(checked, NewTask):
                tasks.append(checked)
                taken[row.id] = None
            else:
                taken[row.id] = self._create_schedule(*checked)
        if tasks:
            self._insert(tasks)
        return taken

    def _prepare_row(self, table: Table, row: Any) -> NewTask | tuple[Definition, ScheduleSpec] | None:
        """Translate a row and add it to the report. Returns None if the row is not moved."""
        label = f"{row.id} ({row.name})" if getattr(row, "name", None) else row.id
        try:
            found = table.translate(row)
            self._check_backend(found.task)
            return (
                self._prepare_schedule(row, found, found.repeat)
                if found.repeat
                else self._prepare_task(table, row, found)
            )
        except Needless as error:
            self.report.add("needless", label, str(error))
        except (Stays, DharaError, InvalidTask) as error:
            self.report.add("stays", label, str(error))
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            reason = f"It cannot be read ({type(error).__name__}: {error}). Correct the row, or leave it to its queue."
            self.report.add("stays", label, reason)
        return None

    def _check_backend(self, task: Task) -> None:
        if task.backend != self.backend.alias:
            raise Stays(f"{task.module_path} belongs to another backend. Import it with --backend {task.backend}.")

    def _prepare_task(self, table: Table, row: Any, found: Translation) -> NewTask:
        origin = {ORIGIN_KEY: {"table": table.name, "id": str(row.id)}}
        task = replace(found.task, metadata={**(found.task.metadata or {}), **origin}, unique=None)
        checked = enqueue_rows.build_row(self.backend, Call(task, tuple(found.args), found.kwargs), has_caller=False)
        is_later = task.run_after is not None and to_utc(task.run_after) > to_utc(timezone.now())
        notes = [*found.notes, *[NOT_MERGED] * (found.task.unique is not None)]
        self.report.add("task", row.id, _describe_task(task) + (", for later" if is_later else ""), notes)
        return new_task(checked)

    def _prepare_schedule(self, row: Any, found: Translation, repeat: ScheduleSpec) -> tuple[Definition, ScheduleSpec]:
        call, most = Call(found.task, tuple(found.args), found.kwargs), self.backend.settings.max_payload_bytes
        wanted = build_definition(repeat.name, self.owner, repeat.when, call, max_bytes=most)
        if self._schedules_named(repeat.name).exists():
            raise Stays("Dhara already has a schedule with this name. If they differ, rename one of them.")
        self.report.add(
            "schedule", row.id, f"{repeat.name}: {_describe_task(found.task)}", [_describe_timing(repeat), *found.notes]
        )
        return wanted, repeat

    def _schedules_named(self, name: str) -> QuerySet[Schedule]:
        return Schedule.objects.using(self.backend.settings.database).filter(backend=self.backend.alias, name=name)

    def _create_schedule(self, wanted: Definition, repeat: ScheduleSpec) -> int:
        define(sql.on(self.backend.settings.database), self.backend.alias, [wanted])
        schedule = self._schedules_named(wanted.name)
        if repeat.is_paused:
            schedule.update(paused_at=Now())
        elif repeat.first:
            schedule.update(next_slot=repeat.first, due_at=repeat.first)
        return schedule.values_list("id", flat=True).get()

    def _insert(self, tasks: Sequence[NewTask]) -> None:
        """Insert the tasks directly.

        `enqueue` would keep every task in memory until the commit, and would merge the calls of a unique function.
        """
        database, alias = self.backend.settings.database, self.backend.alias
        insert(sql.on(database), alias, None, tasks)
        for queue in {task.queue for task in tasks} - self._woken:
            wake_at_commit(database, alias, queue)
            self._woken.add(queue)


def _describe_task(task: Task) -> str:
    return f"{task.module_path}, queue {task.queue_name}" + (f", priority {task.priority}" if task.priority else "")


def _describe_timing(repeat: ScheduleSpec) -> str:
    when, where, now = repeat.when, get_time_zone(repeat.when.tz), to_utc(timezone.now())
    rule = f"cron {when.line} in {where}" if when.line else f"every {when.interval}".removesuffix(", 0:00:00")
    first = repeat.first or when.after(now)
    if repeat.is_paused or first is None:
        return f"{rule}, {'paused' if first else 'ended'}"
    return f"{rule}, {'next at' if first > now else 'due since'} {first.astimezone(where):%Y-%m-%d %H:%M %Z}"
