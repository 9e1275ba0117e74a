"""The history of a task's corrections: who changed which arguments, and when.

The entries are kept in the task's metadata. The old and new values are kept apart from them, in the private part of the
payload, so that they are erased with the arguments. A value that `REDACT` hides is not stored at all.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import TextField
from django.db.models.functions import Cast

from django_dhara.access import redaction
from django_dhara.access.stored_call import StoredCall
from django_dhara.encoding import private, stored_options
from django_dhara.encoding.jsonb import compact
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.humanize import truncate_name
from django_dhara.models import Task
from django_dhara.steps import path
from django_dhara.tasks import registry

#: The key of the entries among the task's options; see `stored_options`.
KEY = stored_options.CORRECTIONS
#: The number of corrections that a task remembers, and the number of characters of each value.
MAX_ENTRIES, MAX_VALUE_LENGTH = 20, 200


class Correction(NamedTuple):
    """One correction, with only the parts that may be shown."""

    at: datetime
    by: str
    #: The old and the new value of each changed argument, as shortened JSON. None stands for an argument that was not
    #: passed. The pair is None if the values are redacted or erased.
    changes: dict[str, tuple[str | None, str | None] | None]
    #: The number of arguments that were removed, because the function no longer took them.
    removed: int


def add_entry(
    entries: Any, old: StoredCall, new: StoredCall, changed: list[str], by: str, now: datetime
) -> tuple[list[Any], dict[str, Any]]:
    """Return the entries for the metadata and the values for the payload, each with this correction added."""
    at, values = now.isoformat(), {}
    for name in changed:
        pair = old.arguments.get(name), new.arguments.get(name)
        if not any(argument and argument.is_redacted for argument in pair):
            values[name] = [each and truncate_name(compact(each.value), MAX_VALUE_LENGTH) for each in pair]
    entry = {"at": at, "by": by, "changed": changed, "removed": old.unmatched, "redacted": redaction.is_redacting()}
    all_values = [*read_values(old.encoded.text).items(), (at, values)]
    return [*(entries or ()), entry][-MAX_ENTRIES:], dict(all_values[-MAX_ENTRIES:])


def read_corrections(alias: str, task_id: UUID, options: Any) -> list[Correction]:
    """Return the corrections of a task, oldest first. `options` is the part of its metadata that holds the entries."""
    if not (isinstance(options, dict) and KEY in options):
        return []
    columns = "function", "enqueued_at", Cast("payload", TextField()), f"metadata__{OPTIONS_KEY}__{KEY}"
    corrections = []
    for function, enqueued_at, text, entries in Task.objects.using(alias).filter(pk=task_id).values_list(*columns):
        values, shown = read_values(text), _shown_parameters(function, text)
        for entry in entries or ():
            # A value that was stored before `REDACT` was set has never been checked, so it stays hidden.
            stored = values.get(entry["at"], {}) if shown is None or entry.get("redacted") else {}
            pairs = {name: pair for name, pair in stored.items() if shown is None or name in shown}
            changes = {name: pairs.get(name) for name in entry["changed"]}
            corrections.append(Correction(datetime.fromisoformat(entry["at"]), entry["by"], changes, entry["removed"]))
        # A copy has the metadata of its original, but not its history.
        corrections = [correction for correction in corrections if correction.at >= enqueued_at]
    return corrections


def read_values(text: str) -> dict[str, Any]:
    return {at: values for at, values in json.loads(private.read(text) or "{}").items() if at != path.KEY}


def _shown_parameters(function: str, text: str) -> set[str] | None:
    """Return the parameters that `REDACT` shows today, or None if nothing is redacted."""
    if not redaction.is_redacting():
        return None
    with suppress(ValueError):
        if task := registry.find(function):
            return {name for name, each in StoredCall(task, function, text).arguments.items() if not each.is_redacted}
    return set()
