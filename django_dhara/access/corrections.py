"""The history of a task's corrections: who changed which arguments, and when.

The entries are kept in the task's metadata. The old and new values are kept apart from them, in the private part of the
payload, so that they are erased with the arguments. A hidden value is not stored at all.
"""

from __future__ import annotations

import json
from collections.abc import Callable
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
from django_dhara.encoding.masking import SECRET_NAME
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.humanize import truncate_name
from django_dhara.models import Task
from django_dhara.steps import path
from django_dhara.tasks import registry, sensitive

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
        values, may_show = read_values(text), _may_show(function, text)
        for entry in entries or ():
            pairs = {name: pair for name, pair in values.get(entry["at"], {}).items() if may_show(name, pair, entry)}
            changes = {name: pairs.get(name) for name in entry["changed"]}
            corrections.append(Correction(datetime.fromisoformat(entry["at"]), entry["by"], changes, entry["removed"]))
        # A copy has the metadata of its original, but not its history.
        corrections = [correction for correction in corrections if correction.at >= enqueued_at]
    return corrections


def read_values(text: str) -> dict[str, Any]:
    return {at: values for at, values in json.loads(private.read(text) or "{}").items() if at != path.KEY}


def _may_show(function: str, text: str) -> Callable[[str, Any, Any], bool]:
    """Return a function that checks the values of an entry by today's rules. Table format 6 has stored secrets."""
    task, is_redacting, arguments = registry.find(function), redaction.is_redacting(), {}
    with suppress(ValueError):
        arguments = StoredCall(task, function, text).arguments if task else {}

    def may_show(name: str, pair: Any, entry: Any) -> bool:
        argument = arguments.get(name)
        if is_redacting and not (argument and entry.get("redacted")):  # `REDACT` has not checked these values
            return False
        has_secret_key = any(value and '":' in value and SECRET_NAME.search(value) for value in pair)
        return not (has_secret_key or (argument and argument.is_redacted) or sensitive.is_secret_parameter(task, name))

    return may_show
