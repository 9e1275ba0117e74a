"""Reports the waiting tasks and the schedules that this code cannot run; see `mismatches.py`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from django.core.checks import CheckMessage, Error, Info, Warning
from django.db import DatabaseError

from django_dhara import conf
from django_dhara.checks.steps import find_changed_steps
from django_dhara.database import sql, tuning
from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.mismatches import QUERY_SECONDS, REMEDIES, Mismatch, compare
from django_dhara.tasks.backends import DatabaseBackend

_IDS = {"function": "dhara.E024", "signature": "dhara.E025", "type": "dhara.E026", "backend": "dhara.E028"}
_KEEP_STEPS = "They would die when they wake. Keep their old path, depending on context.task_result.enqueued_at."


def check_waiting_calls(database: str, backends: Sequence[DatabaseBackend]) -> Iterator[CheckMessage]:
    def execute(statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
        with tuning.time_limit(database, QUERY_SECONDS, jit="off"):
            return sql.on(database)(statement, parameters)

    is_first = True
    for backend in backends:
        options, place = conf.read_with_fallbacks(backend.alias, backend.options), f"TASKS[{backend.alias!r}]"
        if options.database != database:
            continue
        try:
            report, is_first = compare(execute, backend.alias, options, backends if is_first else ()), False
            yield from _report(report.mismatches.values(), place)
            for change in find_changed_steps(execute, backend.alias):
                yield Warning(change, _KEEP_STEPS, place, "dhara.W032")
        except (DatabaseError, tuning.TooSlow) as error:
            message = f"The waiting tasks could not be compared with the code: {error.__cause__ or error}"
            advice = "; run `manage.py migrate` first." * is_not_migrated(error)
            yield Warning(message.splitlines()[0] + advice, hint="Run the check again.", obj=place, id="dhara.W024")
            continue
        if gaps := "; ".join(report.gaps):
            yield Info(f"Not all stored arguments were compared with the code: {gaps}.", obj=place, id="dhara.I001")


def _report(mismatches: Iterable[Mismatch], place: str) -> Iterator[CheckMessage]:
    for mismatch in mismatches:
        if mismatch.kind not in ("row", "payload"):  # those are faults of the data, which must not stop a deploy
            yield Error(f"This code cannot run {mismatch}.", REMEDIES[mismatch.kind], place, _IDS[mismatch.kind])
        else:
            yield Warning(f"No worker can run {mismatch}.", REMEDIES[mismatch.kind], place, "dhara.W030")
