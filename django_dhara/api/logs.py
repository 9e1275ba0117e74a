"""The endpoint that returns the logs of a task's runs, and its schemas."""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID

from ninja import Query
from pydantic import BaseModel, ConfigDict, Field

from django_dhara import models
from django_dhara.access import logs
from django_dhara.access.stored_secrets import secrets_of
from django_dhara.api import decision, scope, tasks
from django_dhara.api.access import VIEW_LOGS, Request
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import Timestamp
from django_dhara.api.serializers import make_cut
from django_dhara.api.service import endpoint


class LogQuery(BaseModel):
    """The query parameters for reading a task's logs."""

    model_config = ConfigDict(extra="forbid")

    run: int | None = Field(None, ge=1, description="Return only the log of this run.")
    after: int = Field(0, ge=0, description="Return only the lines after this line number. Requires `run`.")


class LogLine(BaseModel):
    """A log record, or a line that a management command has printed."""

    number: int = Field(description="The line's position, starting at 1. A gap shows where lines were left out.")
    time: Timestamp = Field(description="When the line was logged, by the worker's clock.")
    level: str = Field(description="Empty for the output of a command.", examples=["WARNING"])
    logger: str = Field(description="Empty for the output of a command.", examples=["shop.tasks"])
    message: str = Field(description="The text, with its traceback if it has one. Invisible characters are escaped.")


class Log(BaseModel):
    """The log of one run."""

    run: int = Field(description="The run's lease number, which increases with each run of the task.")
    attempt: int
    claimed_at: Timestamp
    is_complete: bool = Field(description="False while the run lasts. It stays false if the run's worker has died.")
    total: int = Field(description="The number of lines that the run has logged.")
    left_out: int = Field(description="The number of lines in the middle that were not stored, to limit the size.")
    hidden: logs.HiddenReason | None = Field(
        description='Why `lines` is empty. no_redactor: DHARA["REDACT"] is set, but DHARA["REDACT_LOGS"] is not. '
        'redactor_failed: DHARA["REDACT_LOGS"] is invalid or has raised an exception.'
    )
    lines: list[LogLine]


class Logs(BaseModel):
    """The stored logs of a task."""

    logs: list[Log] = Field(description="The logs, starting with the earliest run.")


@endpoint(tag="tasks", needs=VIEW_LOGS)
def list_logs(request: Request, task_id: UUID, query: Query[LogQuery]) -> Logs:
    """Read the logs of a task's runs.

    By default, only failed and long runs have a log. To follow a running task, repeat the request with `run` and with
    the number of the last line as `after`.
    """
    if query.after and query.run is None:
        raise Problem("invalid", "Each run numbers its lines separately, so `after` requires `run`.", field="after")
    caller, not_found = request.auth, tasks.task_not_found(task_id)
    alias = tasks.find_task_database(task_id, caller)
    with scope.time_limited_transaction(alias):
        function = models.Task.objects.using(alias).filter(id=task_id).values_list("function", flat=True).first()
        rows = logs.list_logs(alias, task_id, with_lines=True)
        cut = make_cut(alias, caller, secrets_of(alias, task_id))
        decision.require_tasks(caller, alias, [task_id], not_found)
    if function is None:
        raise not_found
    found = [_serialize(function, row, query.after, cut) for row in rows if query.run in (None, row.lease)]
    return Logs(logs=found)


def _serialize(function: str, row: models.RunLog, after: int, cut: Callable[[str], str]) -> Log:
    lines, hidden = logs.display_lines(function, row, after=after, cut=cut)
    return Log(
        run=row.lease,
        attempt=row.attempt,
        claimed_at=row.claimed_at,
        is_complete=row.is_complete,
        total=row.total,
        left_out=row.total - len(row.lines),
        hidden=hidden,
        lines=[LogLine(**line._asdict()) for line in lines],
    )
