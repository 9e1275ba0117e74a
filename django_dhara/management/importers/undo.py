"""Undoes an import: restores the original rows of imported schedules and of imported tasks that are still waiting."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from django_dhara.backend import DharaBackend
from django_dhara.database import sql
from django_dhara.database.times import to_utc
from django_dhara.management.importers.django_q2 import MAX_REPEATS
from django_dhara.management.importers.move import ORIGIN_KEY
from django_dhara.management.importers.report import Report
from django_dhara.management.importers.tables import Table, fetch_batches
from django_dhara.models import Schedule
from django_dhara.operate.transitions import cancel_all
from django_dhara.schedules import change
from django_dhara.schedules.define import load_recurrence

_OUTDATED = (
    "The old row was changed or deleted after the import. If it was disabled, disable it again after the undo. If it "
    "was deleted, delete or cancel this one in Dhara."
)
_SHARED = "The old queue runs this entry again, so the undo deletes its schedule and that schedule's history in Dhara."
_TASKS = f"""/* dhara:imported_tasks */
SELECT id, function, metadata -> '{ORIGIN_KEY}' ->> 'id' AS source_id FROM dhara_task AS ours
WHERE backend = %(backend)s AND state IN ('PENDING', 'HELD') AND metadata -> '{ORIGIN_KEY}' ->> 'table' = %(table)s
"""
_SCHEDULES = """/* dhara:imported_schedules */
SELECT ours.*, source_id FROM dhara_schedule AS ours
JOIN (SELECT id AS source_id, {table.schedule_id} AS schedule_id
      FROM {table.name} AS theirs WHERE {table.taken}) AS taken
  ON schedule_id = ours.id::text
WHERE backend = %(backend)s
"""
_RESTORABLE_SQL = """/* dhara:returnable */
SELECT id::text FROM {table.name} AS theirs WHERE id = ANY (%(id)s::{table.id_type}[]) AND {table.taken}
"""
_RESTORE_SQL = (
    "/* dhara:undo_import */ UPDATE {table.name} SET {assignments} WHERE id = ANY (%(id)s::{table.id_type}[])"
)


@dataclass
class Undo:
    """Undoes the import into one backend. It must be used inside a transaction."""

    backend: DharaBackend
    report: Report
    #: Whether to apply the changes. If False, this is a dry run that only writes the report.
    applies: bool

    def table(self, table: Table) -> None:
        database, params = self.backend.settings.database, {"backend": self.backend.alias, "table": table.name}
        for [name] in self._execute(table.outdated, params) if table.outdated else ():
            self.report.add("stays", name, _OUTDATED)
        if table.resume:
            query = self._with_row_lock(_SCHEDULES.format(table=table), "ours")
            for schedule in chain.from_iterable(fetch_batches(database, query, params)):
                self._restore_schedule(table, schedule)
        for tasks in fetch_batches(database, self._with_row_lock(_TASKS, "ours"), params):
            self._restore_tasks(table, tasks)
        if self.applies and table.after_undo:
            self._execute(table.after_undo, table.undo_parameters())
        self._delete_shared_schedules(table)

    def _delete_shared_schedules(self, table: Table) -> None:
        """At the next switch, these schedules would otherwise make up for slots that the other queue has run."""
        ours = Schedule.objects.using(self.backend.settings.database).filter(backend=self.backend.alias)
        for schedule in ours.filter(source=Schedule.Source.CODE, name__in=table.shared_schedules()):
            self.report.add("needless", schedule.name, _SHARED)
            if self.applies:
                change.remove(self._execute, schedule.id)

    @property
    def _execute(self) -> sql.Execute:
        return sql.on(self.backend.settings.database)

    def _with_row_lock(self, query: str, table_alias: str) -> str:
        return f"{query} FOR UPDATE OF {table_alias}" if self.applies else query

    def _restore_schedule(self, table: Table, schedule: Any) -> None:
        self.report.add("schedule", schedule.id, schedule.name)
        if self.applies:
            progress = {
                "id": sql.array([schedule.source_id]),
                "is_on": schedule.paused_at is None and schedule.next_slot is not None,
                "last_slot": schedule.last_slot,
                "next_slot": schedule.next_slot,
                "slots_left": _slots_left(schedule) if "slots_left" in table.resume else None,
            }
            self._execute(
                _RESTORE_SQL.format(table=table, assignments=table.resume), progress | table.undo_parameters()
            )
            change.remove(self._execute, schedule.id)

    def _restore_tasks(self, table: Table, tasks: Sequence[Any]) -> None:
        query = self._with_row_lock(_RESTORABLE_SQL.format(table=table), "theirs")
        restorable_ids = {id_ for [id_] in self._execute(query, {"id": sql.array([task.source_id for task in tasks])})}
        for task in tasks:
            if task.source_id in restorable_ids:
                self.report.add("task", task.id, task.function)
            else:
                self.report.add("stays", task.id, "Its old row was deleted or cannot be requeued. Let Dhara run it.")
        if self.applies:
            self._execute(
                _RESTORE_SQL.format(table=table, assignments=table.give_back), {"id": sql.array([*restorable_ids])}
            )
            cancel_all(self._execute, [task.id for task in tasks if task.source_id in restorable_ids], wait=True)


def _slots_left(schedule: Any) -> int | None:
    """Count the schedule's remaining runs. Return None if it has no end time or no next run."""
    if schedule.ends_at is None or schedule.next_slot is None:
        return None
    return 1 + sum(1 for _ in islice(load_recurrence(schedule).upcoming(to_utc(schedule.next_slot)), MAX_REPEATS))
