"""Corrects the arguments of a dead or canceled task, and revives it, in one transaction.

Everything that is derived from the arguments follows them: the type notes, the limit keys, the unique key and the links
to other tasks' results. The exception is `payload_hash`, so that the original call still counts as a duplicate.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import transaction
from django.db.models import JSONField, TextField, Value
from django.db.models.functions import Cast
from django.utils.translation import gettext as _

from django_dhara.access import corrections
from django_dhara.access.stored_call import OMITTED, InvalidEdit, StoredCall, arrange
from django_dhara.commands.definition import check_input
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.encoding import payload, private, stored_options
from django_dhara.encoding.jsonb import compact
from django_dhara.encoding.notes import MARK
from django_dhara.encoding.objects import list_objects
from django_dhara.enqueue.rows import build_row
from django_dhara.errors import PayloadError, UnknownFunction
from django_dhara.flows import inputs
from django_dhara.models import Link, Task, UniqueKey
from django_dhara.operate import jobs, tasks
from django_dhara.states import REVIVABLE
from django_dhara.steps import path
from django_dhara.tasks import Call, celery_hints, parameters, registry, routing, scopes
from django_dhara.tasks.backends import get_dhara_backend
from django_dhara.tasks.definition import copy_task
from django_dhara.tasks.rows import Row


class LockedTask(NamedTuple):
    """A dead or canceled task whose row is locked until the end of the transaction."""

    database: str
    row: Any
    stored: StoredCall


def lock_task(database: str, task_id: UUID, finished_at: datetime | None = None) -> LockedTask | None:
    """Lock a task, and read its arguments. Return None if it cannot be revived.

    Args:
        finished_at: also return None if the task has not ended at this time, because it has been retried since.

    Raises:
        TaskResultDoesNotExist, UnknownFunction: the task or its function does not exist.
        InvalidEdit: the task's arguments do not come from a caller.
    """
    rows = Task.objects.using(database).annotate(text=Cast("payload", TextField())).select_for_update(no_key=True)
    columns = "function", "backend", "queue", "state", "lease", "finished_at", "metadata"
    row: Any = rows.only(*columns).filter(pk=task_id).first()
    if row is None:
        raise TaskResultDoesNotExist(str(task_id))
    if (
        row.state not in REVIVABLE
        or finished_at not in (None, row.finished_at)
        or jobs.is_left_alone(database, task_id)
    ):
        return None
    if (task := registry.find(row.function)) is None:
        raise UnknownFunction(f"{row.function} is not among the tasks that this process has imported.")
    try:
        stored = StoredCall(task, row.function, row.text, keeps_results=True, metadata=row.metadata)
    except PayloadError:
        stored = StoredCall(task, row.function, stored_options.ERASED_PAYLOAD)
    if task.module_path in (*registry.internal, *celery_hints.BUILT_IN_TASKS) or payload.followed(stored.encoded.text):
        raise InvalidEdit(f"Dhara supplies the arguments of {row.function}, so they cannot be corrected. Retry it.")
    return LockedTask(database, row, stored)


def correct(
    locked: LockedTask, changes: Mapping[str, Any], *, by: str, is_input: bool = False, from_step: str | None = None
) -> list[str]:
    """Change some arguments, revive the task, and return the names of the changed arguments.

    Args:
        changes: the new values by parameter name. `OMITTED` stands for a parameter's default. Without any, this accepts
            the differences from the stored steps that have ended the last run; see `steps/path.py`.
        by: who makes the change, for the task's history.
        is_input: the values come from a form or a request, whose sender has seen only the redacted arguments.
        from_step: as in `revive()`.

    Raises:
        ArgumentsError, PayloadError, ShardError: the corrected call is invalid. Nothing was changed.
    """
    database, row, old = locked
    new_row = _build_row(locked, changes, is_input=is_input)
    new = StoredCall(old.task, row.function, new_row.encoded.text, keeps_results=True)
    if is_input:
        old.check_hidden_values(new, old.arguments.keys() - changes.keys())
        kept_args = () if "args" in changes else old.encoded.args
        check_input(Call(old.task, tuple(new_row.encoded.args), new_row.encoded.kwargs), kept_args)
    # A redacted argument always counts as changed. Otherwise, the history would confirm a guess of its value.
    changed = [
        name
        for name in changes
        if repr(before := old.arguments.get(name)) != repr(new.arguments.get(name)) or (before and before.is_redacted)
    ]
    accepts = all(value is OMITTED and name not in old.arguments for name, value in changes.items())
    _save(locked, new_row, new, changed, by, accepts=accepts)
    if from_step is None:
        tasks.change("revive", [row.pk], database=database, wait=True)
    else:
        tasks.change("retry_from", [row.pk], database=database, wait=True, step=from_step)
    return changed


def _build_row(locked: LockedTask, changes: Mapping[str, Any], *, is_input: bool) -> Row:
    stored, alias = locked.stored, locked.row.backend
    stored.check_names(changes)
    if missing := [name for name in stored.unplaced if name not in changes]:
        raise InvalidEdit(f"The positional arguments no longer match the parameters. Give {', '.join(missing)} again.")
    values = {name: stored.restore(name) for name in stored.arguments if name not in changes} | dict(changes)
    for parameter in parameters.parameters_of(stored.task):
        is_required = parameter.default is OMITTED and parameter.kind not in parameters.VARIADIC
        if is_required and values.get(parameter.name, OMITTED) is OMITTED:
            raise InvalidEdit(_("The task has no value for this parameter. Give it one."), parameter.name)
    backend = get_dhara_backend(alias)
    metadata = scopes.inherited_entries(locked.row.metadata, backend.settings)
    task = copy_task(stored.task, backend=alias, metadata=metadata)
    call = Call(task, *arrange(stored.task, values, stored.positional_count))
    row = build_row(backend, call, has_caller=False)
    if row.inputs:
        raise InvalidEdit("A correction cannot make a task wait for another result. Pass that result's value.")
    routing.check_same_shard(stored.to_call(), call)
    routing.check_call_instances(call, is_input=is_input)
    if (form := inputs.form_of(stored.encoded.text)) and f'"{MARK}"' in row.encoded.text:
        row.encoded = replace(row.encoded, text=f'{row.encoded.text[:-1]},"inputs":{compact(form)}}}')
    return row


def _save(task: LockedTask, new_row: Row, new: StoredCall, changed: list[str], by: str, *, accepts: bool) -> None:
    database, row, old = task
    metadata = row.metadata if isinstance(row.metadata, dict) else {}
    options, values = dict(metadata.get(payload.OPTIONS_KEY) or {}), corrections.read_values(old.encoded.text)
    old_note, run = path.read_note(row.pk, old.encoded.text), (database, row.pk, row.lease)
    note = path.accept(*run, old_note) if accepts else path.make_note(*run, old_note) if changed else old_note
    if changed or old.unmatched or note != old_note:
        [[now]] = sql.on(database)("SELECT statement_timestamp()", {})
        entries = options.get(corrections.KEY)
        options[corrections.KEY], values = corrections.add_entry(entries, old, new, changed, by, now)
    if changed and options.pop(stored_options.REPLACE_KEY, None) and new_row.replaces and new_row.twin_key:
        options[stored_options.REPLACE_KEY] = new_row.twin_key.hex()
    if stored_options.collected_argument(metadata) in changed:
        options.pop(stored_options.LEFT_OUT, None)
    derived = {
        stored_options.OBJECTS: list_objects(new_row.encoded),
        stored_options.LAYOUT: stored_options.layout(new_row.metadata),
    }
    options = {name: value for name, value in (options | derived).items() if value or name not in derived}
    values |= {path.KEY: {str(row.pk): note}} if note else {}
    text = (private.add(new_row.encoded, compact(values)) if values else new_row.encoded).text
    columns: dict[str, Any] = {"payload": Cast(Value(text), JSONField()), "line": new_row.line}
    if options or payload.OPTIONS_KEY in metadata:
        columns["metadata"] = {**metadata, payload.OPTIONS_KEY: options}
    _release_results(database, row.pk, new_row.encoded.text)
    if changed:  # a new call with the old arguments must not count as a duplicate of this task
        UniqueKey.objects.using(database).filter(task_id=row.pk).exclude(key=new_row.twin_key or b"").delete()
    Task.objects.using(database).filter(pk=row.pk).update(**columns)


def _release_results(database: str, task_id: UUID, text: str) -> None:
    """Stop loading the results that are no longer arguments. The task still waits for their tasks."""
    links = Link.objects.using(database).filter(status__in=Link.Status.values, owner_id=task_id, kind=Link.Kind.AFTER)
    arguments = links.filter(argument__isnull=False).values_list("argument", flat=True)
    links.filter(argument__in=[id_ for id_ in arguments if compact({MARK: str(id_)}) not in text]).update(argument=None)


def revive_with(database: str, task_id: UUID, arguments: Mapping[str, Any], by: str, from_step: str | None) -> bool:
    """Implement `revive(arguments=...)`."""
    if not isinstance(arguments, Mapping):
        raise TypeError(f"arguments must map the names of parameters to values, not be a {type(arguments).__name__}.")
    with transaction.atomic(using=database), explain_setup_errors(database):
        if locked := lock_task(database, task_id):
            correct(locked, arguments, by=payload.check_text(by, "by", max_length=200), from_step=from_step)
    return bool(locked)
