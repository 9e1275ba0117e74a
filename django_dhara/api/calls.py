"""Turns a request into a call of a registered function, and enqueues it as user code would."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from uuid import UUID

from django_dhara import enqueue_many, project, registry
from django_dhara.api import scope, shown
from django_dhara.api.access import SEE, Caller
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import NewTask
from django_dhara.backend import DharaBackend
from django_dhara.compat import DjangoTask, InvalidTask, TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.dependencies.links import chunks
from django_dhara.encoding import payload
from django_dhara.enqueue import check
from django_dhara.errors import ArgumentsError, IdempotencyConflict, PayloadError, PayloadTooLarge
from django_dhara.models import Task as Row
from django_dhara.results import TaskResult
from django_dhara.tasks import Call, Task, backend_of

_GONE = "A task of `after` has just been deleted."
_EXPLICIT = {"args", "kwargs"}
#: The path of the value, with which messages of `payload.encode` begin.
_PATH = re.compile(r"(args|kwargs)(\S*): (.*)", re.DOTALL)


def call_of(item: NewTask, caller: Caller) -> Call:
    """The call that a request describes.

    Raises:
        Problem: a field is invalid, or the caller may not do this.
    """
    task = _function(item.type)
    # One option at a time, so that an error can name its field.
    for field, option, value in (
        ("queue", "queue_name", item.queue),
        ("priority", "priority", item.priority),
        ("run_at", "run_after", item.run_at),
        ("max_attempts", "max_attempts", item.max_attempts),
        ("idempotency_key", "idempotency_key", item.idempotency_key),
        ("after", "after", item.after),
        ("when", "when", item.when),
        ("expires", "expires", item.expires),
    ):
        if value is not None:
            task = _with(task, field, option, value)
    if not caller.has(task.queue_name):
        raise Problem("forbidden", f"This token is not valid for the queue {task.queue_name!r}.", field="queue")
    args, kwargs = _arguments(item.payload)
    call = Call(task, args, kwargs)
    if item.after is not None or item.when or any(callable(limit.per) for limit in task.limits):
        _check(call, item)
    return call


def _function(path: str) -> Task:
    """The registered task at a path. A path from a request is never imported."""
    registry.discover()
    task = registry.known(path)
    if not isinstance(task, Task):
        raise Problem("invalid", f"There is no task function {payload.plain(path)!r} here.", field="type")
    if not isinstance(task.get_backend(), DharaBackend):
        detail = f"{task.module_path} belongs to TASKS[{task.backend!r}], which is not a Dhara backend."
        raise Problem("invalid", detail, field="type")
    return task


def _with(task: Task, field: str, option: str, value: Any) -> Task:
    queues = task.get_backend().queues
    if option == "queue_name" and queues and value not in queues:  # the backend's error lists queues that may be hidden
        raise Problem("invalid", f"Queue {value!r} is not valid for backend.", field=field)
    try:
        return task.using(**{option: value})
    except InvalidTask as error:
        raise Problem("invalid", str(error), field=field) from None


def _arguments(given: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments by name, or from `args` and `kwargs` if there are no other keys."""
    if not given or not given.keys() <= _EXPLICIT:
        return (), given
    args, kwargs = given.get("args", []), given.get("kwargs", {})
    if not isinstance(args, list):
        raise Problem("invalid", "args must be a list.", field="payload.args")
    if not isinstance(kwargs, dict):
        raise Problem("invalid", "kwargs must be an object.", field="payload.kwargs")
    return tuple(args), kwargs


def enqueue(item: NewTask, caller: Caller) -> TaskResult:
    """Enqueue a task.

    Raises:
        Problem
    """
    call = call_of(item, caller)
    _check_after(item, _upstreams([item], call, caller))
    try:
        with _limited(call.task, is_keyed=item.idempotency_key is not None):
            return enqueue_many([call])[0]
    except (ArgumentsError, PayloadError) as error:
        raise unfit(error, item.payload) from None
    except TaskResultDoesNotExist:
        raise Problem("invalid", _GONE, field="after") from None
    except IdempotencyConflict as error:
        raise _conflict(error, call, caller) from None


def enqueue_all(items: Sequence[NewTask], caller: Caller) -> Sequence[TaskResult]:
    """Enqueue all tasks, or none.

    Raises:
        Problem: it names the element of `tasks` that is wrong.
    """
    most = project.usable().api_max_bulk
    if len(items) > most:
        raise Problem("too-large", f"A bulk may have at most {most:,} tasks, not {len(items):,}.", field="tasks")
    calls = [_at(position, call_of, item, caller) for position, item in enumerate(items)]
    upstreams = _upstreams(items, calls[0], caller)
    for position, call in enumerate(calls):
        if call.task.backend != calls[0].task.backend:
            detail = f"All tasks of a bulk must have the same backend: the first has {calls[0].task.backend!r}."
            raise Problem("invalid", detail, field=f"tasks[{position}].type")
        _at(position, _check_after, items[position], upstreams)
    try:
        with _limited(calls[0].task, is_keyed=any(item.idempotency_key is not None for item in items)):
            return enqueue_many(calls)
    except (ArgumentsError, PayloadError):
        for position, (call, item) in enumerate(zip(calls, items, strict=True)):
            _at(position, _check, call, item)
        raise
    except TaskResultDoesNotExist:
        raise Problem("invalid", _GONE, field="tasks") from None
    except IdempotencyConflict as error:
        position = _culprit(error, calls)
        raise _conflict(error, calls[position], caller).under(f"tasks[{position}]") from None


def _at(position: int, function: Any, *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except Problem as problem:
        raise problem.under(f"tasks[{position}]") from None


def _check(call: Call, item: NewTask) -> None:
    try:
        check(backend_of(call.task), call)
    except (ArgumentsError, PayloadError) as error:
        raise unfit(error, item.payload) from None
    except InvalidTask as error:
        raise Problem("invalid", str(error), field="after") from None
    except Exception as error:  # noqa: BLE001 - the `per` of a limit is the project's code
        detail = f"The key of a limit cannot be made from these arguments ({type(error).__name__}). Check their types."
        raise Problem("invalid", detail, field="payload") from None


def _upstreams(items: Sequence[NewTask], call: Call, caller: Caller) -> set[UUID]:
    """Those tasks of `after` that are in the database of `call`, and in the caller's queues."""
    if not (ids := {id_ for item in items for id_ in item.after or ()}):
        return set()
    alias = backend_of(call.task).settings.database
    rows = Row.objects.using(alias).on_queues(caller.queues).values_list("id", flat=True)
    with scope.limited(alias):
        return {id_ for chunk in chunks(list(ids)) for id_ in rows.filter(id__in=chunk)}


def _check_after(item: NewTask, upstreams: set[UUID]) -> None:
    for position, id_ in enumerate(item.after or ()):
        if id_ not in upstreams:
            detail = f"There is no task {id_} (any more) to wait for, or you may not see it."
            raise Problem("invalid", detail, field=f"after[{position}]")


def _limited(task: DjangoTask, *, is_keyed: bool) -> AbstractContextManager[None]:
    """A time limit for enqueues with a key. Only they can wait, for another transaction that has the same key."""
    if not is_keyed:
        return nullcontext()
    return sql.time_limit(backend_of(task).settings.database, project.usable().api_statement_seconds)


def unfit(error: ArgumentsError | PayloadError, given: dict[str, Any]) -> Problem:
    """The problem of a `payload` that the function or the database does not take."""
    kind = "too-large" if isinstance(error, PayloadTooLarge) else "invalid"
    found = _PATH.fullmatch(str(error))
    if found is None:
        return Problem(kind, str(error), field="payload")
    is_explicit = bool(given) and given.keys() <= _EXPLICIT
    path = f".{found[1]}{found[2]}" if is_explicit else found[2]
    return Problem(kind, found[3], field=f"payload{path}")


def _culprit(error: IdempotencyConflict, calls: Sequence[Call]) -> int:
    """The position of the call whose arguments differ from those of the task, or the earlier call, with its key."""
    positions = [
        position
        for position, call in enumerate(calls)
        if (call.task.module_path, getattr(call.task, "idempotency_key", None)) == (error.function, error.key)
    ]
    backend = backend_of(calls[0].task)
    hashes = {position: check(backend, calls[position]).hash for position in positions}
    stored = _stored_hash(error, backend.settings.database)
    reference = stored or hashes[positions[0]]
    return next((position for position in positions if hashes[position] != reference), positions[-1])


def _stored_hash(error: IdempotencyConflict, alias: str) -> bytes | None:
    rows = Row.objects.using(alias).filter(id=error.task_id)
    found = rows.values_list("payload_hash", flat=True).first()
    return bytes(found) if found else None


#: For a key that is in a bulk twice.
_SAME = "is the same as that of tasks[{}],"


def _conflict(error: IdempotencyConflict, call: Call, caller: Caller) -> Problem:
    """Names both calls. It shows their arguments only to callers who may see the task that has the key."""
    whose = f"belongs to task {error.task_id}, which has" if error.position is None else f"{_SAME} with"
    detail = (
        f"idempotency_key {error.key!r} of {error.function} {whose.format(error.position)} other arguments than this "
        f"call. Use another key, or the same payload in the same form: positional and named arguments differ."
    )
    alias = backend_of(call.task).settings.database
    row = shown.row_of(alias, error.task_id)
    both: dict[str, Any] = {}
    if row is not None and caller.may(SEE) and caller.has(row.queue):
        given = json.dumps({"args": call.args, "kwargs": call.kwargs})
        both["existing"] = {"id": str(row.id), "payload": shown.payload(row.function, row.payload_text)}
        both["given"] = {"payload": shown.payload(row.function, given)}
    return Problem("idempotency-conflict", detail, field="idempotency_key", **both)
