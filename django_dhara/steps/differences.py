"""Compares a stored wait or call with the one that a replay asks for. `path.py` decides what a difference means."""

from __future__ import annotations

import json
from collections.abc import Sequence

from django.utils import timezone

from django_dhara.conf import Options
from django_dhara.encoding import payload
from django_dhara.encoding.jsonb import compact
from django_dhara.encoding.objects import find_references, object_name
from django_dhara.errors import PayloadError
from django_dhara.flows import inputs
from django_dhara.steps.changes import Difference
from django_dhara.steps.records import CalledTask, Record
from django_dhara.tasks import Call, registry

#: Two times count as equal if they differ by less than this many seconds.
TOLERANCE = 1.0


def describe_time(seconds: float | None) -> str:
    """Return the length and the end of a new wait, as JSON. Its deadline will not do, as a sleep can be skipped."""
    return compact(None if seconds is None else [seconds, timezone.now().timestamp() + seconds])


def has_other_time(record: Record, seconds: float | None) -> bool:
    """Whether a wait had another length and end. One of table format 3 stores neither, so counts as unchanged."""
    if record.types is None:
        return False
    stored = json.loads(record.types)
    if stored is None or seconds is None:
        return stored is not seconds
    length, left = stored[0], max(stored[1] - timezone.now().timestamp(), 0.0)
    return all(abs(seconds - old) >= TOLERANCE for old in (length, left))


def compare_calls(
    tasks: Sequence[CalledTask | None], calls: Sequence[Call], options: Options, *, is_corrected: bool
) -> list[Difference]:
    """Return the ways in which the calls differ from their tasks. `is_corrected` refers to the caller."""
    found, moved_from, moved_to = set(), set(), set()
    for task, call in zip(tasks, calls, strict=True):
        old, new = (None, None) if task is None else _identify(task, call, options)
        if task is not None and old != new:
            moved_from.add(old)
            moved_to.add(new)
            if task.is_corrected:
                found.add(Difference.CORRECTED)
            elif is_corrected or not getattr(call.task, "unique", None):  # a unique call may have met another task
                found.add(Difference.CALLS)
    others = [] if moved_from == moved_to else [each for each in Difference if each in found]
    return [Difference.ORDER] * bool(moved_from & moved_to) + others


def _identify(task: CalledTask, call: Call, options: Options) -> tuple[object, object]:
    """Return what identifies the called task, and what identifies the call. They are equal if the call is the same."""
    function = getattr(registry.find(task.function), "module_path", task.function)  # it may have been renamed
    stored = payload.read(task.payload)
    old = function, payload.canonical_hash(stored)
    try:
        given = inputs.encode(call, options)
    except PayloadError:  # then it differs from every task
        return old, None
    new = call.task.module_path, payload.canonical_hash(given)
    # An instance equals its primary key, but not an instance of another model that has the same key.
    old_models, new_models = _models_by_path(stored), _models_by_path(given)
    if old == new and any(new_models.get(place, model) != model for place, model in old_models.items()):
        return (old, frozenset(old_models.items())), (new, frozenset(new_models.items()))
    return old, new


def _models_by_path(encoded: payload.Encoded) -> dict[object, str]:
    references = find_references(encoded.args, encoded.kwargs, encoded.types) if encoded.types else ()
    return {reference.path: object_name(reference.model, "") for reference in references}
