"""Reads and writes a row's metadata, which holds the parts of a Celery request that have no column."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _values
from django_dhara.contrib.celery._request import Context, FollowerPlaceholder

if TYPE_CHECKING:
    from django_dhara.compat import TaskResult

#: The metadata keys for the request's attributes, the task's position in its flow, and the `_order` note.
REQUEST, FLOW, ORDER = "celery", "celery.flow", "celery.order"
#: The request attributes that list the tasks waiting for this one. `FLOW` stores the length of each list.
FOLLOWERS = ("chain", "callbacks", "errbacks")


def build_metadata(
    request: Mapping[str, Any], flow: Mapping[str, Any] | None = None, order: list[Any] | None = None
) -> dict[str, Any] | None:
    """The metadata for `using()`. Empty values are left out, so a plain call has none."""
    parts = {
        REQUEST: {name: _values.encode(value, name) for name, value in request.items() if value},
        FLOW: {name: value for name, value in (flow or {}).items() if value},
        ORDER: order,
    }
    return {key: each for key, each in parts.items() if each} or None


def get_metadata(result: TaskResult) -> dict[str, Any]:
    return getattr(result.task, "metadata", None) or {}


def get_section(metadata: Mapping[str, Any], key: str) -> dict[str, Any]:
    """The `REQUEST` or `FLOW` part of the metadata, or {} if it is missing or other code has reused the key."""
    found = metadata.get(key)
    return found if isinstance(found, dict) else {}


def get_celery_id(result: TaskResult) -> str:
    """The task's Celery id, which may differ from the id of its row."""
    return str(get_section(get_metadata(result), REQUEST).get("id", result.id))


def build_request(result: TaskResult, metadata: Mapping[str, Any]) -> Context:
    """The request of a task, with its arguments as they are stored."""
    facts, flow = _values.decode(get_section(metadata, REQUEST)), get_section(metadata, FLOW)
    headers = {name: value for name, value in facts.get("headers", {}).items() if not hasattr(Context, name)}
    id_, task = facts.get("id", result.id), result.task
    request = Context(headers, id=id_, root_id=id_, task=task.module_path, args=result.args, kwargs=result.kwargs)
    request.update(group_index=0 if "group" in facts else None, taskset=facts.get("group"))
    request.update(facts, delivery_info={"exchange": "", "routing_key": task.queue_name, "priority": task.priority})
    request.update({name: [FollowerPlaceholder(name)] * flow[name] for name in FOLLOWERS if name in flow})
    request.properties = {"correlation_id": id_, **facts.get("properties", {})}
    request.update(correlation_id=request.properties["correlation_id"], reply_to=request.properties.get("reply_to"))
    return request
