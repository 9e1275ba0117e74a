"""The API's URLs: `path("dhara/", include("django_dhara.api.urls"))`.

The endpoints are imported by the first request, because building their schemas takes longer than starting Django. So
`check`, `reverse()` and a worker's children do not wait for them.
"""

from importlib import import_module
from typing import Any

from django.http import HttpRequest
from django.urls import include, path, re_path, register_converter
from django.urls.converters import UUIDConverter
from django.views.decorators.csrf import csrf_exempt

from django_dhara import models  # noqa: F401 - this raises a clear error if the app is not installed
from django_dhara.database.views import login_not_required, non_atomic_view

__all__ = ["urlpatterns"]

app_name = "dhara-api"

#: The endpoint for each route and method. A route that ends with a path must come after those that extend it.
ENDPOINTS = {
    "tasks": {"POST": "enqueue_task", "GET": "list_tasks"},
    "tasks/bulk": {"POST": "enqueue_tasks"},
    "tasks/<dhara_uuid:task_id>": {"GET": "get_task", "DELETE": "cancel_task"},
    "tasks/<dhara_uuid:task_id>/retry": {"POST": "retry_task"},
    "tasks/<dhara_uuid:task_id>/correct": {"POST": "correct_task"},
    "tasks/<dhara_uuid:task_id>/logs": {"GET": "list_logs"},
    "tasks/cancel": {"POST": "cancel_tasks"},
    "tasks/retry": {"POST": "retry_tasks"},
    "tasks/run-now": {"POST": "run_tasks_now"},
    "changes/<dhara_uuid:change_id>": {"GET": "get_change", "DELETE": "stop_change"},
    "changes/<dhara_uuid:change_id>/continue": {"POST": "continue_change"},
    "tasks/<dhara_uuid:task_id>/steps": {"GET": "list_steps"},
    "tasks/<dhara_uuid:task_id>/skip-sleep": {"POST": "skip_sleep"},
    "tasks/<dhara_uuid:task_id>/retry-from": {"POST": "retry_from_step"},
    "tasks/<dhara_uuid:task_id>/messages": {"POST": "send_message"},
    "messages": {"POST": "send_keyed_message"},
    "tasks/<dhara_uuid:task_id>/flow": {"GET": "get_flow", "DELETE": "delete_flow"},
    "tasks/<dhara_uuid:task_id>/flow/cancel": {"POST": "cancel_flow"},
    "tasks/<dhara_uuid:task_id>/flow/retry": {"POST": "retry_flow"},
    "limits/<path:name>/number": {"PUT": "set_limit", "DELETE": "reset_limit"},
    "limits/<path:name>/pause": {"POST": "pause_limit"},
    "limits/<path:name>/resume": {"POST": "resume_limit"},
    "limits/<path:name>/try-now": {"POST": "try_breaker"},
    "functions/<str:name>/pause": {"POST": "pause_function"},
    "functions/<str:name>/resume": {"POST": "resume_function"},
    "limits": {"GET": "list_limits"},
    "limits/<path:name>": {"GET": "get_limit"},
    "schedules/<path:name>/pause": {"POST": "pause_schedule"},
    "schedules/<path:name>/resume": {"POST": "resume_schedule"},
    "schedules/<path:name>/run": {"POST": "run_schedule"},
    "schedules": {"GET": "list_schedules"},
    "schedules/<path:name>": {"GET": "get_schedule", "PUT": "set_schedule", "DELETE": "remove_schedule"},
    "events": {"POST": "publish_event", "GET": "list_events"},
    "topics": {"GET": "list_topics"},
    "queues": {"GET": "list_queues"},
    "queues/<path:name>/pause": {"POST": "pause_queue"},
    "queues/<path:name>/resume": {"POST": "resume_queue"},
    "workers": {"GET": "list_workers"},
    "stats": {"GET": "get_stats"},
}
_FILES = ("docs/swagger-ui.css", "docs/swagger-ui-bundle.js", "docs/page.js")
_PAGES = {"openapi.json": "openapi", "docs": "docs", **dict.fromkeys(_FILES, "docs_file")}


class _AnyCaseUUIDConverter(UUIDConverter):
    regex = "[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"


def _lazy_view(route: str) -> Any:
    def view(request: HttpRequest, **arguments: Any) -> Any:
        return import_module("django_dhara.api.routes").VIEWS[route](request, **arguments)

    # `access.authenticate()` does the CSRF check for requests that use a session. Without ATOMIC_REQUESTS, a response
    # only reports changes that are already committed.
    return non_atomic_view(login_not_required(csrf_exempt(view)))


register_converter(_AnyCaseUUIDConverter, "dhara_uuid")
_NAMES = [*_PAGES.items(), *((route, name) for route, names in ENDPOINTS.items() for name in names.values())]
_patterns = [*(path(route, _lazy_view(route), name=name) for route, name in _NAMES), re_path("", _lazy_view(""))]
urlpatterns = [path("api/v1/", include(_patterns))]
