"""Turns rows into responses. Large columns are read as text, since they may hold JSON that Python cannot parse."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

from django.db.models import TextField
from django.db.models.fields.json import KeyTransform
from django.db.models.functions import Cast
from django.utils import translation

from django_dhara import humanize, models
from django_dhara.access import corrections, logs, reasons, redaction
from django_dhara.access.columns import displayed_text
from django_dhara.access.stored_secrets import LAYOUT, load_secrets
from django_dhara.api import decision, schemas
from django_dhara.api.access import VIEW_LOGS, Caller
from django_dhara.database import sql
from django_dhara.encoding import stored_options
from django_dhara.encoding.calls import plain_text
from django_dhara.encoding.masking import Secrets
from django_dhara.encoding.payload import OPTIONS_KEY, is_too_deep
from django_dhara.encoding.tracebacks import QUOTED_FAILURE
from django_dhara.results import TaskResult, with_warnings
from django_dhara.states import EXPIRED, NOT_NEEDED, QUEUED, State
from django_dhara.steps.explain import describe_wait
from django_dhara.steps.waiting import waits_of
from django_dhara.tasks import registry
from django_dhara.tasks.scopes import without_scope
from django_dhara.tasks.sensitive import find_secrets, hide_named

#: The task columns that can hold large values.
LARGE_COLUMNS = ("payload", "payload_hash", "result", "progress", "checkpoint", "metadata")
_TEXT_COLUMNS = ("payload", "result", "progress", "metadata")
#: The maximum number of failed and lost runs that a response shows for a task. Older runs are left out.
_MAX_RUNS = 20


def serialize_summaries(rows: Iterable[models.Task], alias: str, caller: Caller) -> list[schemas.Summary]:
    """Serialize those of the tasks that the caller may see."""
    rows = [row for row in rows if decision.allows(caller, row)]
    secrets = load_secrets(alias, [row.id for row in rows if row.idempotency_key or row.reason])
    return [schemas.Summary(**_common_fields(row, caller, secrets.get(row.id, Secrets()))) for row in rows]


def _common_fields(row: models.Task, caller: Caller, secrets: Secrets) -> dict[str, Any]:
    failed_runs = row.failures + row.lost
    is_running, is_queued = row.state == State.RUNNING, row.state in QUEUED
    return {
        "id": row.id,
        "type": row.function,
        "status": str(row.state),
        "queue": row.queue,
        "priority": row.priority,
        "backend": row.backend,
        "attempts": failed_runs + (row.state in (State.RUNNING, State.COMPLETED)),
        "max_attempts": row.max_attempts,
        "retrying": is_queued and failed_runs > 0,
        "cancel_requested": is_running and row.cancel_requested_at is not None,
        "idempotency_key": secrets.mask_value(without_scope(row.idempotency_key)),
        "error": row.error_class,
        "enqueued_at": row.enqueued_at,
        "run_at": row.run_at,
        "started_at": row.started_at,
        "attempted_at": row.attempted_at,
        "finished_at": row.finished_at,
        "expires_at": row.expires_at,
        "when": row.awaits,
        "reason": secrets.mask_value(_visible_reason(row, caller)),
    }


def _visible_reason(row: models.Task, caller: Caller) -> str | None:
    """A caller who is restricted to certain queues gets no details about the task's dependencies."""
    if caller.queues and row.awaits and row.reason not in (None, EXPIRED, NOT_NEEDED):
        return "A task that this task depended on was canceled or deleted."
    reason = reasons.visible_reason(row)
    return reason and hide_other_queues(reason, str(row._state.db), caller)  # noqa: SLF001 - documented by Django


def _waits_for(row: models.Task, alias: str, caller: Caller) -> str | None:
    wait = waits_of(sql.on(alias), [row]).get(row.id)
    if wait is None and caller.queues and row.state == State.HELD:
        return "other tasks" if row.awaits else "its turn"
    with translation.override("en"):
        text = describe_wait(wait.record) if wait else reasons.waits_for(alias, row)
    return text and humanize.strip_isolates(text)


def fetch_task_row(alias: str, id_: Any, *, warnings: bool = True) -> Any:
    """Fetch a row for `serialize_task`, or None if it does not exist. Its `warnings` may wait for a lock."""
    texts = {f"{name}_text": displayed_text(name) for name in _TEXT_COLUMNS}
    options = Cast(KeyTransform(OPTIONS_KEY, "metadata"), TextField())
    rows: Any = models.Task.objects.using(alias).filter(id=id_).defer(*LARGE_COLUMNS)
    rows = rows.annotate(**texts, options_text=options, layout=LAYOUT)
    return (with_warnings(rows) if warnings else rows).first()


def serialize_task(row: Any, alias: str, caller: Caller) -> schemas.Task:
    """Serialize a row that `fetch_task_row()` has loaded from the database `alias`."""
    options = parse_json_column(row.options_text)
    task_retention = stored_options.retention({OPTIONS_KEY: options})
    secrets = find_secrets(registry.find(row.function), row.payload_text, row.layout)
    may_see_logs, cut = caller.has_access(VIEW_LOGS), make_cut(alias, caller, secrets)
    result, progress, metadata = (
        text and secrets.mask_json(text) for text in (row.result_text, row.progress_text, row.metadata_text)
    )
    metadata = metadata and hide_named(metadata)  # clients may need a token from a result, but not a header from here
    return schemas.Task(
        **_common_fields(row, caller, secrets),
        **task_retention._asdict(),
        payload={"args": [], "kwargs": {}}
        if task_retention.erased
        else redacted_payload(row.function, row.payload_text, row.layout),
        result=parse_json_column(result and logs.display_result(row.function, result, may_see_logs=may_see_logs)),
        progress=parse_json_column(progress),
        metadata=parse_json_object(metadata),
        timeout=row.timeout,
        parent_id=row.parent_id,
        worker_id=row.worker_id,
        errors=_serialize_runs(row, alias, cut, may_see_logs=may_see_logs),
        warnings=[schemas.TaskWarning(**each._asdict()) for each in logs.display_warnings(row, cut=cut)],
        corrections=[
            schemas.Correction(**each._asdict()) for each in corrections.read_corrections(alias, row.id, options)
        ],
        limits=dict(reasons.limit_keys(row)),
        waits_for=_waits_for(row, alias, caller),
    )


def serialize_enqueued(
    result: TaskResult, max_attempts: int, caller: Caller, stored: models.Task | None
) -> schemas.Enqueued:
    """Serialize a task that has just been enqueued. `stored` is its database row, if that has been fetched."""
    task: Any = result.task
    enqueued_at: Any = result.enqueued_at
    row = stored or models.Task(
        id=result.id,
        backend=result.backend,
        function=task.module_path,
        queue=task.queue_name,
        priority=task.priority,
        max_attempts=max_attempts,
        idempotency_key=task.idempotency_key,
        state=State.PENDING,
        failures=0,
        lost=0,
        enqueued_at=enqueued_at,
        run_at=task.run_after or enqueued_at,
    )
    text = plain_text(task, result.args, result.kwargs)
    return schemas.Enqueued(
        **_common_fields(row, caller, find_secrets(task, text)),
        payload=redacted_payload(row.function, text),
        result=None,
        progress=None,
        metadata=None,
        timeout=task.timeout,
        keep=task.keep,
        erase=task.erase,
        erased=result.erased,
        parent_id=None,
        worker_id=None,
        errors=[],
        limits=dict(reasons.limit_keys(row)),
        waits_for=None,
        duplicate=False,
    )


def redacted_payload(function: str, text: str, layout: str | None = None) -> Any:
    """Return the redacted arguments, or None if they must not be shown."""
    return parse_arguments(redaction.redact_arguments(function, text, layout))


def parse_arguments(found: redaction.DisplayedArguments) -> Any:
    """Parse redacted arguments. Returns None if they must not be shown or cannot be read."""
    return None if found.is_hidden else parse_json_object(found.text)


def parse_json_column(text: str | None) -> Any:
    """Parse a JSON column. Returns None for JSON that PostgreSQL accepts but Python cannot handle."""
    try:
        value = None if text is None else json.loads(text)
    except (ValueError, RecursionError):
        return None
    return None if text and is_too_deep(text, [value]) else value


def parse_json_object(text: str | None) -> dict[str, Any] | None:
    """Like `parse_json_column`, but also returns None if the value is not a JSON object."""
    value = parse_json_column(text)
    return value if isinstance(value, dict) else None


def hide_other_queues(text: str, alias: str, caller: Caller) -> str:
    """Cut off an error's text where it starts to quote the failure of a task that the caller may not see."""
    if not (caller.queues and (quotes := [*QUOTED_FAILURE.finditer(text)])):
        return text
    rows = models.Task.objects.using(alias).filter(id__in={quote[1] for quote in quotes})
    visible_ids = {str(id_) for id_, queue in rows.values_list("id", "queue") if decision.allows(caller, queue)}
    for quote in quotes:
        if quote[1] not in visible_ids:
            return f"{text[: quote.start()]}A task has failed that was deleted, or that this token cannot see."
    return text


def make_cut(alias: str, caller: Caller, secrets: Secrets) -> Callable[[str], str]:
    """Return a function that removes a task's secrets, and the failures of hidden tasks, from a text."""
    return lambda text: secrets.mask(hide_other_queues(text, alias, caller))


def _serialize_runs(row: Any, alias: str, cut: Callable[[str], str], *, may_see_logs: bool) -> list[schemas.Run]:
    recent_runs: Any = models.Attempt.objects.using(alias).filter(task_id=row.id).order_by("-id")[:_MAX_RUNS]
    return [
        schemas.Run(
            attempt=run.number,
            ended=run.ended,
            error=run.error_class,
            message=cut(run.message),
            traceback=logs.display_traceback(row.function, cut(run.traceback), may_see_logs=may_see_logs),
            worker_id=run.worker_id,
            started_at=run.started_at,
            ended_at=run.ended_at,
        )
        for run in reversed(list(recent_runs))
    ]
