"""Row-level authorization: decides whether a caller may read or change a row.

`access.Requirement` checks the scope or the permissions before a request is parsed. However, a token can also be
limited to certain queues, and only the rows show which queues a request affects. For example, enqueuing a unique task
can change an existing task in any queue. Every endpoint therefore passes its rows to `allows` or `require`. An endpoint
that changes rows runs this check in the same transaction, after locking or writing the rows, so that everything is
rolled back if access is denied.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple, assert_never
from uuid import UUID

from django.core.exceptions import ValidationError
from django.utils import translation

from django_dhara import models
from django_dhara.access import redaction
from django_dhara.access.chosen_rows import Chooser, check_rows
from django_dhara.access.starts import follower_names, may_run, may_start
from django_dhara.access.stored_call import StoredCall
from django_dhara.api.access import Caller, Request
from django_dhara.api.problems import Problem
from django_dhara.database.sql import chunks
from django_dhara.operate.fleet import serves_queue
from django_dhara.search.flow import is_within_queues
from django_dhara.tasks import Task, registry


class TaskFlow(NamedTuple):
    """Passed to `allows()` to check access to every task in a flow."""

    database: str
    task_id: UUID


class CallKeys(NamedTuple):
    """Passed to `allows()` to check access to a call's unique or idempotency key. Keys apply across all queues."""

    task: Task


class AllQueues:
    """Passed to `allows()` to check access to an operation that affects every queue, such as changing a limit."""


#: Anything that `allows` can check. A string is the name of a queue. A schedule must have the `queue_option`
#: annotation; see `schedule_queue`.
Subject = str | models.Task | models.Schedule | models.Worker | models.BulkChange | TaskFlow | CallKeys | AllQueues


def require(caller: Caller, subject: Subject, error: Problem) -> None:
    """Raise `error` unless the caller has access to `subject`."""
    if not allows(caller, subject):
        raise error


def require_function(request: Request, task: Any) -> None:
    """Raise `Problem` unless the admin's guards let the caller choose the arguments of this function."""
    if not may_start(request if request.auth.is_user else None, task):
        if task.module_path in redaction.mail_functions():
            raise Problem("forbidden", f"{task.module_path} sends hidden emails, and cannot be run by hand.")
        if task.module_path in follower_names():
            raise Problem("forbidden", f"{task.module_path} follows another task, and cannot be run by hand.")
        if request.auth.is_user and not may_run(request, None, None):
            raise Problem("forbidden", f"You do not have permission to run {task.module_path} by hand.")
        raise Problem("forbidden", f"ADMIN_FUNCTIONS or may_run() does not allow running {task.module_path} by hand.")


def require_rows(request: Request, value: Any, stored: StoredCall | None, field: str) -> None:
    """Raise `Problem` unless the admin would let a user choose the model instances in this value."""
    if request.auth.is_user:
        try:
            with translation.override("en"):
                check_rows(value, Chooser(request), stored)
        except ValidationError as error:
            raise Problem("invalid", error.messages[0], field=field) from None


def require_tasks(caller: Caller, database: str, ids: Iterable[UUID], error: Problem) -> None:
    """Raise `error` unless the caller has access to all these tasks.

    Call this function after changing the tasks, in the same transaction. Their rows are then locked, so they cannot be
    moved to another queue between this check and the commit.
    """
    for chunk in chunks(list(ids)) if caller.queues else ():
        for row in models.Task.objects.using(database).filter(id__in=chunk).only("queue"):
            require(caller, row, error)


def allows(caller: Caller, subject: Subject) -> bool:
    """Return whether the caller has access to `subject`, given the queues that the caller is limited to."""
    if not caller.queues:
        return True
    match subject:
        case TaskFlow():
            return is_within_queues(subject.database, subject.task_id, caller.queues)
        case models.BulkChange():  # a bulk change only affects the queues of the caller who started it
            return subject.user_name == caller.name
        case models.Worker():
            return any(serves_queue(queue, subject.queues, subject.exclude_queues) for queue in caller.queues)
        case AllQueues():
            return False
        case _:
            return _subject_queue(subject) in caller.queues


def _subject_queue(subject: str | models.Task | models.Schedule | CallKeys) -> str | None:
    match subject:
        case str():
            return subject
        case models.Task():
            return subject.queue
        case models.Schedule():
            return schedule_queue(subject)
        case CallKeys():
            return _queue_for_keys(subject.task)
        case _:
            assert_never(subject)


def schedule_queue(schedule: Any) -> str | None:
    """Return the queue of a schedule's tasks, or None if the schedule sets no queue and its function is unknown.

    Args:
        schedule: a schedule row annotated with `queue_option`, the value of its `queue_name` option.
    """
    queue: str | None = schedule.queue_option
    return queue or _function_queue(schedule.function)


def _queue_for_keys(task: Task) -> str | None:
    """Return the queue that a caller needs access to in order to use this call's unique or idempotency key.

    This is normally the function's own queue, because the key could match an existing task in that queue. There is one
    exception: if the function belongs to the "default" queue, any token that may enqueue it may also set an idempotency
    key.
    """
    function_queue = _function_queue(task.module_path)
    is_shared = task.unique or (task.idempotency_key and function_queue != "default")
    return function_queue if is_shared else task.queue_name


def _function_queue(function: str) -> str | None:
    registry.try_discover()  # if a module cannot be imported, its functions stay unknown and access is denied
    task = registry.known(function)
    return task.queue_name if task else None
