"""Sends `before_task_publish` and `after_task_publish`.

Celery publishes a later step of a flow only when its turn has come, and beat publishes its entries. Here, a step is
enqueued in advance and an entry is enqueued by SQL, so the worker sends both signals for them just before the run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _metadata, _notes, _options, signals

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.run.context import Context as RunContext

#: The headers of Celery's own messages, with their defaults. Receivers can read them, but they are not stored.
_STANDARD_HEADERS = {
    **dict.fromkeys(("id", "shadow", "eta", "expires", "group", "group_index", "root_id", "parent_id", "origin")),
    "lang": "py",
    "retries": 0,
    "ignore_result": False,
}


def has_receivers() -> bool:
    return bool(signals.before_task_publish.receivers or signals.after_task_publish.receivers)


class Message:
    """The arguments of both signals. `request` has the values of the standard headers, and the call's own `headers`."""

    def __init__(self, task: Task, args: Any, kwargs: Any, queue: str, request: Mapping[str, Any]) -> None:
        self._name, self._own_headers = task.name, request.get("headers") or {}
        self._standard = {name: request.get(name) or default for name, default in _STANDARD_HEADERS.items()}
        self._standard |= {"argsrepr": repr(args), "kwargsrepr": repr(kwargs)}
        self._standard["timelimit"] = [request.get("time_limit"), request.get("soft_time_limit")]
        self._headers = {**self._standard, **self._own_headers, "task": task.name, "id": request.get("id")}
        self._arguments = {"body": (args, kwargs, {}), "headers": self._headers, "exchange": "", "routing_key": queue}

    def send_before(self) -> dict[str, Any]:
        """Return the call's own headers, as the receivers have changed them."""
        signals.before_task_publish.send(self._name, **self._arguments, properties={}, declare=[], retry_policy=None)
        return {
            name: value
            for name, value in _options.without_keys(self._headers, "id", "task").items()
            if name in self._own_headers or (name, value) not in self._standard.items()
        }

    def send_after(self, task_id: str) -> None:
        self._headers["id"] = task_id
        signals.after_task_publish.send(self._name, **self._arguments)


def publish_before_run(task: Task, request: Context, context: RunContext) -> None:
    """Send the signals for a task that has not had them. The stored headers come from the caller, so they are kept."""
    if not (has_receivers() and _is_unpublished(context)):
        return
    message = Message(task, request.args, request.kwargs, request.delivery_info["routing_key"], vars(request))
    request.headers = message.send_before() | (request.headers or {}) or None
    request.update({name: value for name, value in (request.headers or {}).items() if not hasattr(request, name)})
    message.send_after(request.id)


def _is_unpublished(context: RunContext) -> bool:
    from django_dhara.lifecycle.resolve import BY_HAND, COPY_OF  # imported here because the module loads models

    if (_notes.get_run(context).claim.idempotency_key or "").startswith((BY_HAND, COPY_OF)):
        return "id" not in _metadata.get_section(context.metadata, _metadata.REQUEST)
    return context.slot is not None or "unpublished" in _metadata.get_section(context.metadata, _metadata.FLOW)
