"""Implements the `erase` option for the in-memory backends. The rules are the same as in `pruning/retention.py`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from django_dhara.encoding import payload, private, stored_options
from django_dhara.states import ERASED, FINAL, Completed, State, StepKind
from django_dhara.testing import graph

if TYPE_CHECKING:
    from django_dhara.testing.memory import Entry


def erase_unneeded(entries: list[Entry]) -> None:
    """Erase the data of COMPLETED tasks that have the `erase` option.

    A task is skipped if an unfinished task or a call to `wait()` may still need its result.
    """
    erasable_entries = [
        entry
        for entry in entries
        if entry.state is State.COMPLETED and not entry.is_erased and getattr(entry.task, "erase", False)
    ]
    if not erasable_entries:
        return
    unfinished = [entry for entry in entries if entry.state is not State.COMPLETED]
    needed_ids = {id_ for entry in unfinished for id_ in (*entry.inputs, payload.followed(entry.claim.payload))}
    needed_ids |= {str(called.id) for entry in unfinished for called in _unread_calls(entry)}
    for entry in erasable_entries:
        if entry.is_followed and str(entry.id) not in needed_ids and _parts_have_ended(entry):
            _erase(entry)


def _unread_calls(entry: Entry) -> list[Entry]:
    """Return the tasks that this task has called, and whose results it has not stored in a step."""
    records = [step.record for step in entry.steps.values() if step.record.kind is StepKind.CALL]
    unread = [record for record in records if record.is_open or record.borrows_results]
    return [called for record in unread for called in entry.called[record.name]]


def _parts_have_ended(entry: Entry) -> bool:
    part = graph.find_incomplete_part(entry)
    return part is None or part.state in FINAL


def _erase(entry: Entry) -> None:
    entry.reason = None if entry.outcome == Completed("null") else ERASED
    metadata = getattr(entry.task, "metadata", None) or {}
    if not (metadata.get(private.KEEPS_ARGUMENTS) is True and entry.claim.function.startswith(private.MAIL_TASKS)):
        entry.args, entry.kwargs, entry.is_erased = [], {}, True
        entry.warnings = tuple(warning._replace(message="") for warning in entry.warnings)
    entry.progress, entry.outcome = None, Completed("null")
    entry.steps.clear()
    entry.history = [(error_class, "", worker) for error_class, _, worker in entry.history]
    entry.claim = replace(entry.claim, payload=stored_options.ERASED_PAYLOAD, checkpoint=None, history=None, line=None)
