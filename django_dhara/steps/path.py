"""Remembers which steps a task had stored when its arguments were corrected.

Steps are matched by name, so new arguments could lead to another branch, which would run in addition to the stored one.
A corrected task must therefore come to those steps before it starts a new one. They are listed, as checksums and in the
order in which they ran, in the private part of the payload. The list has done its job once a new step is stored.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import Any
from uuid import UUID
from zlib import crc32

from django_dhara.database import sql
from django_dhara.encoding import private
from django_dhara.lifecycle import Claim
from django_dhara.lifecycle.waits import has_table
from django_dhara.states import StepKind, StepState
from django_dhara.steps.records import Record, display_name

#: The key of the list in the private part, and how it looks in the text of a payload.
KEY = "steps"
MARKER = f'\\"{KEY}\\":'
CONFIRM = "Put the old arguments back, or, to accept all of this, correct the task again with `arguments={}`."
_FAILED = (StepState.FAILED, StepState.TIMED_OUT)
#: A sleep or a wait for a message has no effect until it has ended.
_STORED = """SELECT name, state, kind IN ('SLEEP', 'MESSAGE') AND state IN ('OPEN', 'SENT') FROM dhara_step
WHERE task_id = %(task)s ORDER BY lease, started_at"""


def describe(database: str, task: UUID, lease: int) -> dict[str, Any]:
    """Return what to add to the private part of a task that is being corrected."""
    rows = execute(_STORED, {"task": task}) if has_table(execute := sql.on(database)) else ()
    listed = [(name, state) for name, state, is_waiting in rows if not is_waiting]
    path = {"lease": lease, "first": next((name for name, state in listed if state not in _FAILED), None)}
    unfinished = [name for name, state, _ in rows if state != StepState.DONE]
    return {KEY: {str(task): path | {"rows": [_checksum(*row) for row in listed], "open": unfinished}}} if rows else {}


def expectations(claim: Claim, records: Collection[Record]) -> tuple[list[str], set[str]]:
    """Return the rows that a run must come to, and the `each()` steps whose query must be the same, by name.

    If a failure has been forgotten, the run need not come to the rows that followed it.
    """
    if not (path := _read(claim)):
        return [], set()
    newer = [record for record in records if record.lease > path["lease"]]
    is_over = any(record.kind is StepKind.STEP or record.name not in path["open"] for record in newer)
    names = {} if is_over else {_checksum(record.name, record.state): record.name for record in records}
    queries = (each for each in records if each.kind is StepKind.EACH and each.lease <= path["lease"])
    rows = [names[checksum] for checksum in takewhile(names.get, path["rows"])]
    return rows, {each.name for each in queries if not is_over or each.state is StepState.OPEN}


def first_step(claim: Claim) -> str | None:
    """Return a step that a run has missed if it has asked for none. After a wait, the list may have done its job."""
    return None if claim.snoozed else _read(claim).get("first")


def explain(action: str, missed: list[str], queries: Iterable[str] = ()) -> str:
    """Name everything that differs, because one confirmation accepts it all."""
    names = ", ".join(repr(display_name(name)) for name in missed[:20]) + ", …" * (len(missed) > 20)
    facts = [f"It has not come to these stored steps, and nothing has undone them: {names}."] if missed else []
    facts += [f"The query of {name!r} has changed, but the step keeps its old position and end." for name in queries]
    return f"The arguments were corrected, and this run {action} on another path. {' '.join(facts)} {CONFIRM}"


def _read(claim: Claim) -> dict[str, Any]:
    """A copy has the payload of its original, so the list is kept under the task's id."""
    if MARKER in (claim.payload or "") and (text := private.read(claim.payload) or "").startswith("{"):  # not an email
        return dict(json.loads(text).get(KEY, {}).get(str(claim.id), {}))
    return {}


def _checksum(name: str, state: str) -> int:
    return crc32(f"{state in _FAILED} {name}".encode())
