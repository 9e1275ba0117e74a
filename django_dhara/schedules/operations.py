"""Manages schedules at run time, such as one per customer. Declare fixed schedules on the task's decorator instead.

    schedules.set(f"report-{org.pk}", cron(org.report_at), report.bind(org.pk))
    schedules.remove(f"report-{org.pk}")

All changes take effect when the caller's transaction commits.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from django_dhara.database import sql
from django_dhara.database.blocking import blocking
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.database.transactions import atomic_enqueue
from django_dhara.errors import ScheduleError, ShardError
from django_dhara.schedules import contexts, owners
from django_dhara.schedules.define import build_definition, define, is_declared
from django_dhara.tasks import Call, hooks, registry, routing, shards
from django_dhara.tasks.backends import Backend, backend_of, get_dhara_backend, wake_at_commit
from django_dhara.tasks.recurrence import Times, cron, every, to_recurrence
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara import models

__all__ = ["cron", "every", "get", "pause", "remove", "resume", "run_now", "set"]


@blocking()
def set(name: str, when: Times, call: Call) -> models.Schedule:  # noqa: A001 - called as `schedules.set`
    """Create a schedule, or update the one with this name. This does not start a task.

    The schedule's tasks get the caller's tenant, language and time zone, and the metadata of its other hooks.

    A schedule with new times runs the slots that are already due, and continues with the next future slot. If the
    cron expression is a commonly misunderstood one, a warning is logged to explain what it really means.

    Args:
        name: a name of up to 255 characters that is unique within the backend and the caller's tenant.
        when: the result of `cron()` or `every()`, a cron expression, a number of seconds or a timedelta.
        call: the call to enqueue, created with `task.bind(...)`.

    Raises:
        ScheduleError: the name belongs to a schedule declared in code or created in the admin, or a value is not valid.
        ArgumentsError, PayloadError: the call's arguments are invalid; see `enqueue`.
    """
    when = to_recurrence(when)
    if not isinstance(call, Call):
        raise ScheduleError(f"schedule {name!r}: `call` must be created with task.bind(...), not {call!r}.")
    [call] = routing.route([call])
    routing.check_call_instances(call)
    backend: Backend = backend_of(call.task)
    backend.validate_task(call.task)
    definition = build_definition(name, "PROGRAM", when, call, max_bytes=backend.settings.max_payload_bytes)
    with hooks.as_captured(call._bound_in, call.task, backend.settings):  # noqa: SLF001
        context = contexts.of_caller(call.task, backend.settings)
    with atomic_enqueue(backend.settings.database):
        define(sql.on(backend.settings.database), backend.alias, [contexts.adopt(backend, definition, context)])
    for warning in when.warnings():
        # Log this instead of calling warnings.warn(). The expression often comes from a customer, and a warnings filter
        # could turn the warning into an exception.
        log_lines.SCHEDULE_MISLEADING.log_throttled(warning, schedule=name, reason=warning)
    with hooks.as_captured(call._bound_in, call.task, backend.settings):  # noqa: SLF001 - the name is that tenant's
        return get(name, backend=backend.alias)


@blocking()
def get(name: str, *, backend: str = "default") -> models.Schedule:
    """Return the schedule with this name. Its fields include `next_slot`, `last_slot` and `paused_at`.

    Raises:
        Schedule.DoesNotExist: there is no such schedule.
    """
    from django_dhara.models import Schedule

    def look(alias: str) -> Schedule | None:
        rows = contexts.find(get_dhara_backend(alias), name)
        with explain_setup_errors(rows.db):
            return rows.first()

    if schedule := shards.search(_backends_with(name, backend), look, shards.database_of):
        return schedule
    raise Schedule.DoesNotExist(f"TASKS[{backend!r}] has no schedule named {name!r}.")


@blocking()
def remove(name: str, *, backend: str = "default") -> bool:
    """Remove a schedule. Its tasks are kept. Returns False if there is no such schedule."""
    return _apply_change("remove", name, backend)


@blocking()
def pause(name: str, *, backend: str = "default") -> bool:
    """Pause a schedule until `resume()` is called. Returns False if it does not exist or is already paused."""
    return _apply_change("pause", name, backend)


@blocking()
def resume(name: str, *, backend: str = "default") -> bool:
    """Resume a schedule from its next future slot. Returns False if it does not exist or is not paused."""
    return _apply_change("resume", name, backend)


@blocking()
def run_now(name: str, *, backend: str = "default") -> str | None:
    """Run the schedule's task now. Its regular runs are not affected.

    Returns:
        The id of the task, or None if there is no such schedule. If the function is unique and an equal task is
        waiting, no task is added, and the waiting task's id is returned. A schedule in code runs in every shard,
        and the first id is returned.
    """
    return next(filter(None, shards.on_each(_backends_with(name, backend), partial(_run_now, name))), None)


def _run_now(name: str, backend: str) -> str | None:
    from django_dhara.schedules import change

    dhara_backend = get_dhara_backend(backend)
    database = dhara_backend.settings.database
    with atomic_enqueue(database):
        id_ = _get_schedule_id(name, dhara_backend)
        started = change.run_now(sql.on(database), backend, dhara_backend.settings, id_)
    if started is None:
        return None
    task, _is_new = started
    wake_at_commit(database, backend, task.queue)
    return str(task.id)


def _apply_change(verb: str, name: str, alias: str) -> bool:
    from django_dhara.schedules import change

    def apply(shard: str) -> bool:
        backend = get_dhara_backend(shard)
        execute = sql.on(backend.settings.database)
        if verb != "resume":
            owners.warn_if_not_imported(execute, name, verb)
        return bool(getattr(change, verb)(execute, _get_schedule_id(name, backend)))

    return any(shards.on_each(_backends_with(name, alias) or shards.expand(alias), apply))


def _backends_with(name: str, alias: str) -> Sequence[str]:
    """Return the backends whose schedule with this name is meant.

    A schedule in code is in every shard. Any other belongs to one shard, and another shard may use its name too.

    Raises:
        ShardError: several shards have such a schedule, and none of them is the current one.
    """
    if not shards.is_sharded(alias):
        return [alias]
    registry.discover()
    if any(is_declared(shard, name) for shard in shards.expand(alias)):
        return shards.expand(alias)
    if shard := routing.current_shard(alias):
        return [shard]
    found = [shard for shard in shards.expand(alias) if _get_schedule_id(name, get_dhara_backend(shard))]
    if len(found) > 1:
        raise ShardError(f"The shards {', '.join(found)} each have a schedule {name!r}. Name one with backend=...")
    return found


def _get_schedule_id(name: str, backend: Backend) -> int:
    """Return the schedule's id, or 0 if it does not exist. No row has the id 0."""
    rows = contexts.find(backend, name)
    with explain_setup_errors(rows.db):
        return rows.values_list("id", flat=True).first() or 0
