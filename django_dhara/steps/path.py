"""Remembers which steps a task had stored when its arguments were corrected.

Steps are matched by name, so new arguments could lead to another branch, which would run in addition to the stored one.
A corrected task must therefore come to those steps before it starts a new one. They are listed, as checksums and in the
order in which they ran, in the private part of the payload.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from itertools import takewhile
from uuid import UUID
from zlib import crc32

from django_dhara.database import sql
from django_dhara.encoding import private
from django_dhara.lifecycle.waits import has_table
from django_dhara.states import StepState
from django_dhara.steps.records import Record

#: The key of the list in the private part.
KEY = "steps"
#: A sleep or a wait for a message has no effect until it has ended.
_STORED = """SELECT name, state FROM dhara_step WHERE task_id = %(task)s
AND NOT (kind IN ('SLEEP', 'MESSAGE') AND state IN ('OPEN', 'SENT')) ORDER BY lease, started_at"""


def describe(database: str, task: UUID) -> list[int]:
    """Return the list for a task that is being corrected."""
    rows = execute(_STORED, {"task": task}) if has_table(execute := sql.on(database)) else ()
    return [_checksum(task, name, state) for name, state in rows]


def expected_rows(task: UUID, payload: str, records: Iterable[Record]) -> list[str]:
    """Return the names of the listed rows. If a failure has been forgotten, those that followed it no longer count."""
    if not private.is_in(payload):
        return []
    names = {_checksum(task, record.name, record.state): record.name for record in records}
    return [names[each] for each in takewhile(names.get, json.loads(private.read(payload) or "{}").get(KEY, ()))]


def _checksum(task: UUID, name: str, state: str) -> int:
    """A copy has the payload of its original, so the task's id is included."""
    return crc32(f"{task} {state in (StepState.FAILED, StepState.TIMED_OUT)} {name}".encode())
