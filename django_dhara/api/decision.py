"""The access decision: whether a caller may read or change a row.

`access.Requirement` checks the scope or the permissions before a request is read. A token can also be limited to some
queues, and only the rows tell which queues a request touches: a unique call, for example, can change a task in any of
them. So every endpoint passes its rows to `allows` or `require`. For a change it does so in the transaction of that
change, after locking or writing the rows, and a refusal rolls everything back.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple, assert_never
from uuid import UUID

from django_dhara import models
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.database.sql import chunks
from django_dhara.search.flow import is_within_queues
from django_dhara.tasks import Task, registry


class TaskFlow(NamedTuple):
    """The whole flow of a task."""

    database: str
    task_id: UUID


class CallKeys(NamedTuple):
    """The unique key or the idempotency key of a call. A function has the same keys in all queues."""

    task: Task


class AllQueues:
    """Something that applies to every queue, such as a limit."""


#: A string is the name of a queue. A schedule needs the annotation `queue_option`; see `schedule_queue`.
Subject = str | models.Task | models.Schedule | models.Worker | models.BulkChange | TaskFlow | CallKeys | AllQueues


def require(caller: Caller, subject: Subject, refusal: Problem) -> None:
    """Raise `refusal` unless the caller may use the subject."""
    if not allows(caller, subject):
        raise refusal


def require_tasks(caller: Caller, database: str, ids: Iterable[UUID], refusal: Problem) -> None:
    """Raise `refusal` unless the caller may use all these tasks.

    Call it after changing them, in the same transaction. They are locked then, so nobody can move them to another queue
    between this decision and the commit.
    """
    for chunk in chunks(list(ids)) if caller.queues else ():
        for row in models.Task.objects.using(database).filter(id__in=chunk).only("queue"):
            require(caller, row, refusal)


def allows(caller: Caller, subject: Subject) -> bool:
    """Whether the queues of this caller cover the subject."""
    if not caller.queues:
        return True
    match subject:
        case TaskFlow():
            return is_within_queues(subject.database, subject.task_id, caller.queues)
        case models.BulkChange():  # its search is limited to the queues of the caller who began it
            return subject.user_name == caller.name
        case models.Worker():
            return any(_serves(subject, queue) for queue in caller.queues)
        case AllQueues():
            return False
        case _:
            queue = _subject_queue(subject)
            return queue is not None and caller.has(queue)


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
    """Return the queue of a schedule's tasks; None if it is the function's own queue and the function is unknown here.

    Args:
        schedule: a row whose annotation `queue_option` holds the `queue_name` in its options.
    """
    chosen: str | None = schedule.queue_option
    return chosen or _function_queue(schedule.function)


def _queue_for_keys(task: Task) -> str | None:
    """Return the queue that a caller must have access to in order to use this call's unique or idempotency key.

    That is the function's own queue, because calls there could be merged with this call or lose their key to it. The
    default queue does not count as a function's own, so any token that may enqueue such a function may also give it an
    idempotency key.
    """
    own = _function_queue(task.module_path)
    is_shared = task.unique or (task.idempotency_key and own != "default")
    return own if is_shared else task.queue_name


def _function_queue(function: str) -> str | None:
    with suppress(Exception):  # functions in a module that cannot be imported stay unknown, and so are refused
        registry.discover()
    task = registry.known(function)
    return task.queue_name if task else None


def _serves(worker: models.Worker, queue: str) -> bool:
    include = queue_names(worker.queues)
    return queue not in queue_names(worker.exclude_queues) and (not include or queue in include)


def queue_names(column: Any) -> list[str]:
    """The names in a JSON column, whose content may be anything."""
    return [name for name in column if isinstance(name, str)] if isinstance(column, list) else []
