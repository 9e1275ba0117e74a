"""Serves the OpenAPI 3.1 schema."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.http import HttpResponse

from django_dhara.api import access
from django_dhara.api.problems import KINDS, MEDIA_TYPE
from django_dhara.api.service import api
from django_dhara.conf import project

_HEADERS = {
    "Location": "The URL of the task.",
    "ETag": "The version of this response. Send it in If-None-Match to revalidate.",
    "Retry-After": "Seconds to wait before trying again.",
    "WWW-Authenticate": "How to authenticate.",
    "Allow": "The methods that this URL allows.",
}
_STATUS_HEADERS = {"401": ("WWW-Authenticate",), "405": ("Allow",), "429": ("Retry-After",), "503": ("Retry-After",)}
#: The order of the tags in the document.
_TAGS = ("tasks", "changes", "steps", "flows", "limits", "schedules", "events", "queues", "workers", "stats")
#: The OpenAPI `links` of the enqueue response. They point to the endpoints that accept the new task's id.
_LINKS = {
    name: {"operationId": name, "parameters": {"task_id": "$response.body#/id"}}
    for name in ("get_task", "cancel_task", "retry_task")
}
_SECURITY: dict[str, dict[str, str]] = {
    "token": {
        "type": "http",
        "scheme": "bearer",
        "description": "An API token (`dht_...`) with the scope that the endpoint requires. It is sent in the header "
        "`Authorization: Bearer dht_...`.",
    },
    "session": {
        "type": "apiKey",
        "in": "cookie",
        "name": "",  # filled in from SESSION_COOKIE_NAME
        "description": "The session of a user with the permissions that the endpoint requires. Requests that change "
        "data also need a CSRF token.",
    },
}


def docs_are_public() -> bool:
    return project.read_with_fallbacks().api_docs_open


def document_view(request: access.Request) -> HttpResponse:
    check_access(request)
    text = json.dumps(document(request.path.removesuffix("openapi.json")))
    return HttpResponse(text, content_type="application/json")


def check_access(request: access.Request) -> None:
    """Allow any token, because its holder needs the schema whatever the scopes are."""
    if not docs_are_public() and request.auth.is_user:
        access.VIEW_TASKS(request)


def document(prefix: str) -> dict[str, Any]:
    """Return the OpenAPI document.

    Args:
        prefix: the base URL of the API, such as `/dhara/api/v1/`.
    """
    spec: dict[str, Any] = json.loads(_generate_schema_json(prefix))
    session = _SECURITY["session"] | {"name": settings.SESSION_COOKIE_NAME}
    spec["components"]["securitySchemes"] = _SECURITY | {"session": session}
    models = spec["components"]["schemas"]
    for name in [name for name in models if name.endswith("Query")]:  # these only define query parameters
        del models[name]
    for model in models.values():
        _add_example(model)
    for path in spec["paths"].values():
        for method, operation in path.items():
            _complete_operation(method, operation)
    tags = {path: next(iter(methods.values()))["tags"][0] for path, methods in spec["paths"].items()}
    spec["paths"] = dict(sorted(spec["paths"].items(), key=lambda item: _TAGS.index(tags[item[0]])))
    return spec


@lru_cache(maxsize=16)
def _generate_schema_json(prefix: str) -> str:
    """Return django-ninja's OpenAPI schema as JSON. It is cached because generating it takes half a second."""
    return json.dumps(dict(api.get_openapi_schema(path_prefix=prefix)))


def _add_example(model: dict[str, Any]) -> None:
    """Combine the examples of a schema's fields. Otherwise Swagger UI invents a value for each optional field."""
    example = {name: field["examples"][0] for name, field in model.get("properties", {}).items() if "examples" in field}
    if example and example.keys() >= {*model.get("required", ())}:
        model["examples"] = [example]


def _complete_operation(method: str, operation: dict[str, Any]) -> None:
    """Add the parts that django-ninja omits: the required access, the media type of errors, headers, and 304."""
    details = operation.get("description", "").partition("\n")[2]  # the first line is the summary
    operation["description"] = f"{details}\n\n{_describe_requirement(*operation['security'])}".strip()
    for parameter in operation["parameters"]:
        parameter["schema"] = _without_null(parameter["schema"])
    responses = operation["responses"]
    if method == "get":
        responses["200"].setdefault("headers", {})["ETag"] = _header_schema("ETag")
        responses["304"] = {"description": "Not Modified", "headers": {"ETag": _header_schema("ETag")}}
    if operation["operationId"] == "enqueue_task":
        for status in ("200", "201"):
            responses[status] |= {"headers": {"Location": _header_schema("Location")}, "links": _LINKS}
    for status, response in responses.items():
        if int(status) >= 400:
            response["content"] = {MEDIA_TYPE: response["content"]["application/json"]}
            response["description"] = " or ".join(kind.title for kind in KINDS.values() if kind.status == int(status))
        for name in _STATUS_HEADERS.get(status, ()):
            response.setdefault("headers", {})[name] = _header_schema(name)
    operation["responses"] = dict(sorted(responses.items()))


def _describe_requirement(token: dict[str, list[str]], session: dict[str, list[str]]) -> str:
    return f"Needs the scope {' and '.join(token['token'])}, or a user's {' and '.join(session['session'])}."


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove null from a parameter's schema, since a query parameter is either omitted or has a value."""
    kinds = [kind for kind in schema.pop("anyOf", []) if kind != {"type": "null"}]
    return {**schema, **kinds[0]} if kinds else schema


def _header_schema(name: str) -> dict[str, Any]:
    return {"description": _HEADERS[name], "schema": {"type": "string"}}
