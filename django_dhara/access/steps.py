"""Reads a task's steps for display in the admin and the API.

A step's value or a message can contain any argument of the task, in a form that `REDACT` would not recognize. So all
values are hidden if `REDACT` is set. Otherwise, only secrets are masked.
"""

from __future__ import annotations

import json
import re
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.postgres.fields import ArrayField
from django.db.models import Func, IntegerField, TextField
from django.db.models.functions import Left, Length

from django_dhara.access import logs, redaction
from django_dhara.access.stored_secrets import load_secrets
from django_dhara.commands.definition import is_command
from django_dhara.models import Step
from django_dhara.states import StepKind, StepState
from django_dhara.tasks.sensitive import hide_named

_QUOTED_ID = re.compile(r'"([0-9a-f-]{36})"')
#: The characters that one id takes in the column `tasks`, with its quotes and its comma.
_ID_LENGTH = 39
_TASK_COUNT = Func("tasks", template="json_array_length(%(expressions)s::json)", output_field=IntegerField())
_CALLED_FUNCTIONS = Func(
    "tasks",
    template="ARRAY(SELECT DISTINCT function::text FROM dhara_task"
    " WHERE id = ANY (ARRAY(SELECT json_array_elements_text(%(expressions)s::json)::uuid)))",
    output_field=ArrayField(TextField()),
)
#: The characters to load of the position of an `each` step. It includes two primary keys.
_POSITION_LENGTH = 20_000


class Progress(NamedTuple):
    """The rows that an `each` step has processed, and their total if it is known."""

    done: int
    of: int | None


class DisplayedStep(NamedTuple):
    """A step, with only the parts that may be shown."""

    kind: str
    name: str
    state: str
    started_at: datetime
    ended_at: datetime | None
    deadline: datetime | None
    #: The beginning of the value as JSON text, and the length of the whole text.
    value: str | None
    size: int
    is_hidden: bool
    progress: Progress | None
    #: The first of the called tasks, and the number of all of them.
    tasks: list[UUID]
    task_count: int

    @property
    def error(self) -> str:
        """For a failure, the text of its error, which is stored as a JSON string."""
        if self.state != StepState.FAILED or not self.value:
            return ""
        return self.value[1:] + "…" if self.is_cut else str(json.loads(self.value))

    @property
    def is_cut(self) -> bool:
        return self.value is not None and len(self.value) < self.size


def count_steps(alias: str, task: UUID) -> int:
    """Return the number of a task's steps."""
    return Step.objects.using(alias).filter(task_id=task).count()


def read_steps(
    alias: str, task: UUID, *, offset: int, limit: int, length: int, calls: int, may_see_logs: bool = False
) -> list[DisplayedStep]:
    """Return some of a task's steps, in the order in which they began.

    Args:
        length: the maximum number of characters of each value.
        calls: the maximum number of called tasks of each step.
        may_see_logs: whether the user may see the output of a command that a step has called.
    """
    steps = Step.objects.using(alias).filter(task_id=task).order_by("started_at", "kind", "name")
    rows = steps.defer("value", "types", "tasks").annotate(
        text=Left("value", max(length, _POSITION_LENGTH)),
        size=Length("value"),
        first_tasks=Left("tasks", calls * _ID_LENGTH + 1),
        task_count=_TASK_COUNT,
    )
    is_redacting, hides_output = redaction.is_redacting(), not may_see_logs or logs.is_redacting()
    page: list[Any] = [*(rows.annotate(functions=_CALLED_FUNCTIONS) if hides_output else rows)[offset : offset + limit]]
    for row in page:
        if hides_output and row.text and row.state == StepState.DONE and any(map(is_command, row.functions)):
            row.text, row.size = json.dumps("(The output of a command is shown only with its own task.)"), 0
    _mask_values(alias, task, [row for row in page if row.text and row.kind != StepKind.EACH and not is_redacting])
    return [_to_displayed(row, length, is_redacting=is_redacting) for row in page]


def _mask_values(alias: str, task: UUID, rows: list[Any]) -> None:
    """Mask the secrets of the task, and those of the tasks that each step has called."""
    owners = [[task, *map(UUID, _QUOTED_ID.findall(row.first_tasks or ""))] for row in rows]
    secrets = load_secrets(alias, {id_ for ids in owners for id_ in ids})
    for row, ids in zip(rows, owners, strict=True):
        masked = row.text
        for id_ in ids:
            masked = secrets[id_].mask_json(masked)
        masked = hide_named(masked)
        row.text, row.size = masked, row.size and row.size - len(row.text) + len(masked)


def _to_displayed(row: Any, length: int, *, is_redacting: bool) -> DisplayedStep:
    is_each = row.kind == StepKind.EACH
    has_value = not is_each and row.text not in (None, "null") and row.state != StepState.OPEN
    return DisplayedStep(
        *(row.kind, row.name, row.state, row.started_at, row.ended_at, row.deadline),
        value=row.text[:length] if has_value and not is_redacting else None,
        size=row.size or 0,
        is_hidden=has_value and is_redacting,
        progress=_parse_position(row.text) if is_each else None,
        tasks=[UUID(id_) for id_ in _QUOTED_ID.findall(row.first_tasks or "")],
        task_count=row.task_count or 0,
    )


def _parse_position(text: str | None) -> Progress | None:
    try:
        position = json.loads(text or "")
    except ValueError:  # the keys are so long that the text was cut
        return None
    return Progress(position["done"], position["of"])
