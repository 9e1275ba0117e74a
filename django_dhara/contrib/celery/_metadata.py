"""Reads and writes task metadata. The metadata stores the Celery request fields that have no database column."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _values
from django_dhara.contrib.celery._request import Context, FollowerPlaceholder

if TYPE_CHECKING:
    from django_dhara.compat import TaskResult

#: The names of the metadata sections: request attributes, position in the flow, and key order of the arguments.
REQUEST, FLOW, ORDER = "celery", "celery.flow", "celery.order"
#: The request attributes that list a task's "followers", which are the tasks waiting on it. The `FLOW` section of the
#: metadata stores the length of each list.
FOLLOWERS = ("chain", "callbacks", "errbacks")
#: As in Celery, `vars(request)` has these fields even if the call has not set them. It cannot have the followers,
#: because an empty value there means that the function has dropped them.
_DEFAULTS: dict[str, Any] = dict.fromkeys(
    ("chord", "eta", "expires", "group", "headers", "origin", "parent_id", "shadow")
)
_DEFAULTS |= {"is_eager": False, "replaced_task_nesting": 0}


def build_metadata(
    request: Mapping[str, Any], flow: Mapping[str, Any] | None = None, order: list[Any] | None = None
) -> dict[str, Any] | None:
    """Build the metadata for `using()`. Empty values are omitted, so a call without options has no metadata."""
    parts = {
        REQUEST: {name: _values.encode(value, name) for name, value in request.items() if value},
        FLOW: {name: value for name, value in (flow or {}).items() if value},
        ORDER: order,
    }
    return {key: section for key, section in parts.items() if section} or None


def get_metadata(result: TaskResult) -> dict[str, Any]:
    return getattr(result.task, "metadata", None) or {}


def get_section(metadata: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return the `REQUEST` or `FLOW` section of the metadata, or {} if it is missing or is not a dict."""
    section = metadata.get(key)
    return section if isinstance(section, dict) else {}


def get_celery_id(result: TaskResult) -> str:
    """Return the task's Celery id, which may differ from the id of its row."""
    return str(get_section(get_metadata(result), REQUEST).get("id", result.id))


def build_request(result: TaskResult, metadata: Mapping[str, Any]) -> Context:
    """Build the Celery request for a task. Its arguments are left in their stored (encoded) form."""
    attributes, flow = _values.decode(get_section(metadata, REQUEST)), get_section(metadata, FLOW)
    headers = {name: value for name, value in attributes.get("headers", {}).items() if not hasattr(Context, name)}
    id_, task = attributes.get("id", result.id), result.task
    request = Context(headers, id=id_, root_id=id_, task=task.module_path, args=result.args, kwargs=result.kwargs)
    request.update(_DEFAULTS, group_index=0 if "group" in attributes else None, taskset=attributes.get("group"))
    request.update(
        attributes, delivery_info={"exchange": "", "routing_key": task.queue_name, "priority": task.priority}
    )
    request.update(build_placeholders(flow))
    request.properties = {"correlation_id": id_, **attributes.get("properties", {})}
    request.update(correlation_id=request.properties["correlation_id"], reply_to=request.properties.get("reply_to"))
    return request


def build_placeholders(flow: Mapping[str, Any]) -> dict[str, list[FollowerPlaceholder]]:
    """Return lists that are as long as the task's chain, callbacks and errbacks."""
    return {name: [FollowerPlaceholder(name)] * flow[name] for name in FOLLOWERS if name in flow}
