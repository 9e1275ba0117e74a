"""Remembers which steps a task had stored when its arguments were corrected.

Steps are matched by name, so new arguments could lead to another branch, which would run in addition to the stored one.
A corrected task must therefore come to those steps before it starts a new one. They are listed, as checksums and in the
order in which they ran, in the private part of the payload.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from itertools import takewhile
from typing import Any
from uuid import UUID
from zlib import crc32

from django_dhara.database import sql
from django_dhara.encoding import private
from django_dhara.lifecycle.waits import has_table
from django_dhara.states import StepState
from django_dhara.steps.failures import step_name
from django_dhara.steps.records import Record

#: The key of the list in the private part.
KEY = "steps"
_MARKER = f'\\"{KEY}\\":'
CONFIRM = "Put the old arguments back, or, to go on all the same, correct the task once more with no new values."
_FAILED = (StepState.FAILED, StepState.TIMED_OUT)
#: A sleep or a wait for a message has no effect until it has ended.
_STORED = """SELECT name, state FROM dhara_step WHERE task_id = %(task)s
AND NOT (kind IN ('SLEEP', 'MESSAGE') AND state IN ('OPEN', 'SENT')) ORDER BY lease, started_at"""


def describe(database: str, task: UUID) -> dict[str, Any]:
    """Return what to add to the private part of a task that is being corrected."""
    rows = execute(_STORED, {"task": task}) if has_table(execute := sql.on(database)) else ()
    first = next((name for name, state in rows if state not in _FAILED), None)
    return {KEY: {str(task): {"first": first, "rows": [_checksum(*row) for row in rows]}}} if rows else {}


def expected_rows(task: UUID, payload: str | None, records: Iterable[Record]) -> list[str]:
    """Return the names of the listed rows. If a failure has been forgotten, those that followed it no longer count."""
    listed = _read(task, payload).get("rows", ())
    names = {_checksum(record.name, record.state): record.name for record in records} if listed else {}
    return [names[checksum] for checksum in takewhile(names.get, listed)]


def first_step(task: UUID, payload: str | None) -> str | None:
    """Return a listed step that cannot have been forgotten. This is for a run that has not loaded its steps."""
    return _read(task, payload).get("first")


def explain(row_name: str, action: str) -> str:
    name = step_name(row_name)
    return f"The task stored {name!r} before its arguments were corrected, and this run {action} without it. {CONFIRM}"


def _read(task: UUID, payload: str | None) -> dict[str, Any]:
    """A copy has the payload of its original, so the list is kept under the task's id."""
    if payload and _MARKER in payload and (text := private.read(payload) or "").startswith("{"):  # not an email's body
        return dict(json.loads(text).get(KEY, {}).get(str(task), {}))
    return {}


def _checksum(name: str, state: str) -> int:
    return crc32(f"{state in _FAILED} {name}".encode())
