"""Describes why a task is waiting or was canceled, in a form that is safe to show in the admin and the API.

Limit keys and the messages of `Cancel` exceptions may contain task arguments, so both are hidden if redaction is
enabled.
"""

from __future__ import annotations

from collections.abc import Iterable
from uuid import UUID

from django_dhara.access import redaction
from django_dhara.database import sql, tuning
from django_dhara.encoding.masking import MASK
from django_dhara.flows import explain
from django_dhara.humanize import isolate_name
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.explain import Outage, find_outages
from django_dhara.limits.keys import split_key, split_line
from django_dhara.limits.rules import current_rules
from django_dhara.models import Task
from django_dhara.states import EXPIRED, REPLACED, State

#: The placeholder for text that must not be shown.
HIDDEN = MASK
#: The timeout, in seconds, for the queries that determine what a task is waiting for.
TIMEOUT_SECONDS = 1.5


def waits_for(alias: str, task: Task) -> str | None:
    """Describe what a task is waiting for, with limit keys redacted. Return None if the query times out."""
    if task.state != State.HELD:
        return None
    try:
        with tuning.time_limit(alias, TIMEOUT_SECONDS, jit="off"):
            text = explain.waits_for(alias, task.id)
    except tuning.TooSlow:
        return None
    if text and redaction.is_redacting():
        # Reload the task's limit keys (the `line` column), because a worker may have added keys since the task was
        # loaded, and those must be hidden too.
        line = Task.objects.using(alias).filter(id=task.id).values_list("line", flat=True).first()
        for _, value in map(split_key, split_line((task.line or "") + (line or ""))):
            text = text.replace(isolate_name(value), HIDDEN)
    return text


def outages(alias: str, tasks: Iterable[Task]) -> dict[UUID, tuple[str, Outage]]:
    """Return the name and the state of a breaker for each of these tasks that waits behind one of its open keys."""
    execute = sql.on(alias)
    found: dict[UUID, tuple[str, Outage]] = {}
    held = [task for task in tasks if task.state == State.HELD and task.line and not task.awaits]
    for backend in {task.backend for task in held}:
        keys = [(task.id, key) for task in held if task.backend == backend for key in split_line(task.line or "")]
        rules = {name: rule for name, rule in current_rules(execute, backend).items() if rule.give_up_after}
        if keys := [(id_, key) for id_, key in keys if split_key(key)[0] in rules]:
            opened = find_outages(execute, Capacities(execute, backend, rules, {key for _, key in keys}))
            found |= {id_: (split_key(key)[0], opened[key]) for id_, key in keys if key in opened}
    return found


def limit_keys(task: Task) -> list[tuple[str, str]]:
    """Return a (name, key) pair for each of the task's limits. The key is empty if the limit has no `per` option."""
    pairs = map(split_key, split_line(task.line or ""))
    return [(name, HIDDEN if value and redaction.hides_key(name, value) else value) for name, value in pairs]


def visible_reason(task: Task) -> str | None:
    """Return the task's `reason`, or `HIDDEN` if redaction is enabled and the task function raised `Cancel`."""
    is_from_function = task.state == State.CANCELED and task.reason not in (None, EXPIRED, REPLACED) and not task.awaits
    return HIDDEN if is_from_function and redaction.is_redacting() else task.reason
