"""The endpoint that corrects the arguments of a task and retries it."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.db import Error
from django.utils import translation

from django_dhara.access.stored_call import InvalidEdit
from django_dhara.api import decision, enqueue, schemas, scope
from django_dhara.api.access import CORRECT, RETRY, VIEW_TASKS, Caller, Request
from django_dhara.api.problems import Problem, as_problem
from django_dhara.api.service import endpoint
from django_dhara.api.tasks import find_task_database, log_changes, require_parts, task_not_found
from django_dhara.api.warnings import later_step_warnings, retry_warnings
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import UnknownFunction
from django_dhara.operate.correct import LockedTask, correct, lock_task
from django_dhara.operate.jobs import preview_revive
from django_dhara.operate.transitions import ChangeResult


@endpoint(tag="tasks", needs=CORRECT, problems=(409,))
def correct_task(request: Request, task_id: UUID, item: schemas.CorrectedArguments) -> schemas.Retried:
    """Correct the arguments of a DEAD or CANCELED task, and retry it.

    Unlike a new task, it keeps its id, steps, messages, idempotency key and place in its flow. The function must be
    among the `ADMIN_FUNCTIONS`. With `from_step`, a user also needs `revive_task`.
    """
    caller = request.auth if item.from_step is None else RETRY(request)
    alias = find_task_database(task_id, caller)
    with scope.time_limited_transaction(alias), translation.override("en"):
        locked = _lock(alias, task_id, item)
        decision.require(caller, locked.row, task_not_found(task_id))
        require_parts(caller, alias, preview_revive(alias, [task_id]))
        _check_function(request, locked.stored.task, caller)
        with as_problem(ValueError, field="from_step"):
            warnings = [] if item.from_step is None else later_step_warnings(alias, task_id, item.from_step)
        _correct(request, locked, item, caller)
        warnings += retry_warnings(alias, [task_id], caller)
    if count := locked.stored.unmatched:
        warnings.append(f"Arguments that the function no longer takes were removed: {count}.")
    log_changes("correct", caller, ChangeResult({"revived": [task_id]}))
    return schemas.Retried(id=task_id, answer="retried", warnings=warnings)


def _lock(alias: str, task_id: UUID, item: schemas.CorrectedArguments) -> LockedTask:
    try:
        locked = lock_task(alias, task_id, item.finished_at)
    except TaskResultDoesNotExist:
        raise task_not_found(task_id) from None
    except (UnknownFunction, InvalidEdit) as error:
        raise Problem("invalid", str(error)) from None
    if locked is None:
        raise Problem(
            "wrong-status",
            "The task is not DEAD or CANCELED, cannot get its canceled subtasks back, or has another `finished_at`.",
        )
    return locked


def _check_function(request: Request, task: Any, caller: Caller) -> None:
    """Apply the admin's guards, since a correction can send a redacted value elsewhere, which a new task cannot."""
    decision.require_function(request, task)
    if getattr(task, "unique", None):
        enqueue.check_keys(task, caller, "arguments")


def _correct(request: Request, locked: LockedTask, item: schemas.CorrectedArguments, caller: Caller) -> None:
    stored = locked.stored
    given = {name: value for name, value in item.arguments.items() if not stored.is_as_shown(name, value)}
    try:
        stored.check_names(given)
        changes = {name: stored.convert(name, value) for name, value in given.items()}
        for name, value in changes.items():
            decision.require_rows(request, value, stored, f"arguments.{name}")
        correct(locked, changes, by=caller.name, is_input=True, from_step=item.from_step)
    except InvalidEdit as error:
        raise Problem("invalid", error.detail, field=f"arguments.{error.parameter}".rstrip(".")) from None
    except (Error, Problem):
        raise
    except Exception as error:  # noqa: BLE001 - routers, and the keys of limits, are user code
        detail = stored.describe_error(
            error, stored.arguments.keys() - given, hides_all=not caller.has_access(VIEW_TASKS)
        )
        raise Problem("invalid", detail, field="arguments") from None
