"""Keeps a task whose arguments were corrected on the path of its stored steps.

Steps are matched by name, so new arguments could lead to another branch, which would run in addition to the stored one.
A corrected task must therefore reach those steps before it starts a new one, unless an operator has seen and accepted
the difference. For this, a correction leaves a note in the private part of the payload, with these keys:

    lease     the last run before the correction
    done      the first few names of the steps that had taken effect
    open      the names of the steps that had failed or not ended
    failed    the stored failures; a step whose failure is then forgotten runs at once, since stored steps may follow it
    unstored  the steps that may have taken effect without being stored, with "" for one whose name is unknown
    accepted  the messages of the errors that an operator has accepted
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection
from typing import Any
from uuid import UUID

from django_dhara.database import sql
from django_dhara.encoding import private
from django_dhara.lifecycle import Claim
from django_dhara.lifecycle.waits import has_table
from django_dhara.states import StepKind, StepState
from django_dhara.steps.failures import step_name
from django_dhara.steps.records import Record, display_name

#: The key of the note in the private part.
KEY = "steps"
#: The message of a run that a cancellation has interrupted.
STOPPED = "the run was stopped before it finished"
_CONFIRM = "correct the task again with `arguments={}`."
_MISSED = "It has not reached these steps of earlier runs, and nothing has undone them:"
_UNKNOWN = "An earlier run was cut off, so one of its steps may have taken effect without being stored."
_UNSTORED = "\nThe step '{}' was not stored, but may have taken effect."
_QUERY = "The query of {!r} has changed, but the step keeps its old position and end."
#: An error names this many steps, and then ends its list with `_MORE`.
_SHOWN, _MORE = 10, " and others"
#: The kinds of steps that take effect while they are open.
_ONGOING = StepKind.EACH, StepKind.CALL
_FAILED = StepState.FAILED, StepState.TIMED_OUT
_STORED = "SELECT name, kind, state, coalesce(lease, 0) FROM dhara_step WHERE task_id = %(task)s"
_LAST_ERROR = "SELECT message FROM dhara_attempt WHERE task_id = %(task)s AND lease = %(lease)s"
#: The errors since the last stored step. An interrupted run is only counted, and `Cancel` leaves only a reason.
_ERRORS = """SELECT right(message, 300), message = %(stopped)s OR error_class = ANY (%(classes)s::text[])
FROM dhara_attempt WHERE task_id = %(task)s AND lease >= %(lease)s
UNION SELECT right(coalesce({reason}, ''), 300), interrupted > 0 FROM dhara_task WHERE id = %(task)s"""
_ABRUPT = [f"django_dhara.errors.{name}" for name in ("WorkerLost", "ChildDied", "TaskTimeout", "TaskInterrupted")]


def with_unstored(message: str, name: str) -> str:
    """Add the name of a step that has begun and was not stored to a run's error message, where `make_note` finds it."""
    return (message + _UNSTORED.format(name)).lstrip()


def make_note(database: str, task: UUID, lease: int, old_note: dict[str, Any]) -> dict[str, Any]:
    """Return the note for a task that gets new arguments. It is empty if no step can have taken effect."""
    steps = execute(_STORED, {"task": task}) if (has_steps := has_table(execute := sql.on(database))) else ()
    rows, last_lease = [step[:3] for step in steps], max((step[3] for step in steps), default=0)
    unstored = {*old_note.get("unstored", ())} if last_lease <= old_note.get("lease", 0) else set()
    parameters = {"task": task, "lease": last_lease, "stopped": STOPPED, "classes": _ABRUPT}
    for message, is_abrupt in execute(_ERRORS.format(reason="reason" if has_steps else "NULL"), parameters):
        unstored.update(re.findall(_UNSTORED.format("(.+)") + "$", f"\n{message}") or [""] * is_abrupt)
    note = {
        "done": sorted(name for name, kind, state in rows if state == StepState.DONE or kind in _ONGOING)[: _SHOWN + 1],
        "open": [step_name(name) for name, _, state in rows if state != StepState.DONE],
        "failed": [step_name(name) for name, _, state in rows if state in _FAILED],
    }
    return note | {"lease": lease, "unstored": sorted(unstored), "accepted": ""} if rows or unstored else {}


def accept(database: str, task: UUID, lease: int, note: dict[str, Any]) -> dict[str, Any]:
    """Return a note that accepts the differences that have ended the run `lease`, and no others."""
    message = find_refusal(database, task, lease, note)
    return note | {"accepted": note["accepted"] + message} if message else note


def find_refusal(database: str, task: UUID, lease: int, note: dict[str, Any]) -> str:
    """Return the error of the run `lease` if an operator can accept it."""
    rows = sql.on(database)(_LAST_ERROR, {"task": task, "lease": lease}) if note and lease > note["lease"] else ()
    return next((message for [message] in rows if message.endswith(_CONFIRM)), "")


def read_note(task: UUID, payload: str | None) -> dict[str, Any]:
    """A copy has the payload of its original, so the note is kept under the task's id."""
    if payload and f'\\"{KEY}\\":' in payload and (text := private.read(payload) or "").startswith("{"):  # no email
        return dict(json.loads(text).get(KEY, {}).get(str(task), {}))
    return {}


def explain_return(claim: Claim) -> str | None:
    """Say what is wrong if a run returns without asking for any step. After a wait, it may have reached them before."""
    note = {} if claim.snoozed else read_note(claim.id, claim.payload)
    names = *note.get("done", ()), *note.get("unstored", ())
    missed = [name for name in names if name and not _may_miss(name, note["accepted"])]
    return _explain("returns", missed, []) if missed else None


class StoredPath:
    """What a run has to do before it starts new work or returns. Without a note, that is nothing."""

    def __init__(self, note: dict[str, Any], records: Collection[Record]) -> None:
        self._accepted = note.get("accepted", "")
        old = [record for record in records if record.lease <= note["lease"]] if note else []
        self._retried = Counter(note.get("failed", ())) - Counter(step_name(r.name) for r in old if r.state in _FAILED)
        # A new step was only started if all was well, and later deploys may change the path.
        is_over = bool(note) and bool({step_name(r.name) for r in records if r.lease > note["lease"]} - {*note["open"]})
        # A wait has no effect until it has ended.
        names = [r.name for r in old if r.state != StepState.OPEN or r.kind in _ONGOING] + note.get("unstored", [])
        #: The steps that the run has yet to reach.
        self.missed = {name for name in names if name and not (is_over or _may_miss(name, self._accepted))}
        self._is_unsure = "" in names and not (is_over or _UNKNOWN in self._accepted)
        self._compared = {record.name for record in old if not is_over or record.state is StepState.OPEN}
        #: The `each()` steps whose query has changed.
        self.changed_queries: list[str] = []

    def needs_same_query(self, name: str) -> bool:
        return name in self._compared and _QUERY.format(name) not in self._accepted

    def explain(self, action: str, name: str | None = None) -> str | None:
        """Say what is wrong if the run does this now. `name` is that of the step that it wants to start or continue."""
        is_wrong = name in self.changed_queries if name in self._retried else self.missed or self.changed_queries
        if is_wrong:
            return _explain(action, sorted(self.missed), self.changed_queries, is_unsure=self._is_unsure)
        remedy = f"Look for that effect before this run {action} with the corrected arguments. To go on, {_CONFIRM}"
        return f"{_UNKNOWN} {remedy}" if self._is_unsure else None


def _may_miss(name: str, accepted: str) -> bool:
    lists = re.findall(f"{_MISSED}(.*?) (?:The query of|Put the old arguments back)", accepted)
    return any(repr(display_name(name)) in names or names.endswith(f"{_MORE}.") for names in lists)


def _explain(action: str, missed: list[str], queries: list[str], *, is_unsure: bool = False) -> str:
    names = ", ".join(repr(display_name(name)) for name in missed[:_SHOWN]) + _MORE * (len(missed) > _SHOWN)
    facts = [_UNKNOWN] * is_unsure + [f"{_MISSED} {names}."] * bool(missed) + [*map(_QUERY.format, queries)]
    remedy = f"Put the old arguments back, or, to accept this, {_CONFIRM}"
    return f"The arguments were corrected, and this run {action} on another path. {' '.join(facts)} {remedy}"
