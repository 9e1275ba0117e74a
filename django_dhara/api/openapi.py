"""Serves the OpenAPI 3.1 schema, and a documentation page (plain HTML, no scripts) that is generated from it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.template.loader import render_to_string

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
#: Matches text in backticks, so that it can be rendered as code. The pattern is applied after HTML escaping.
_INLINE_CODE_RE = re.compile(r"`([^`<>]+)`")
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
        "description": "An API token (`dht_...`) with the scope that the endpoint requires.",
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


def document_view(request: HttpRequest) -> HttpResponse:
    _check_docs_access(request)
    text = json.dumps(document(request.path.removesuffix("openapi.json")))
    return HttpResponse(text, content_type="application/json")


def page_view(request: HttpRequest) -> HttpResponse:
    _check_docs_access(request)
    spec = document(request.path.removesuffix("docs"))
    context = {"api": spec, "operations": list(operations(spec)), "schemas": list(schemas(spec))}
    text = render_to_string("dhara/api.html", context, request)
    return HttpResponse(_INLINE_CODE_RE.sub(r"<code>\1</code>", text))


def _check_docs_access(request: HttpRequest) -> None:
    """Allow any token, because its holder needs the schema whatever the scopes are."""
    if not docs_are_public() and access.get_caller(request).is_user:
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


def _complete_operation(method: str, operation: dict[str, Any]) -> None:
    """Add the parts that django-ninja omits: the media type of errors, response headers, and the 304 response."""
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


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove null from a parameter's schema, since a query parameter is either omitted or has a value."""
    kinds = [kind for kind in schema.pop("anyOf", []) if kind != {"type": "null"}]
    return {**schema, **kinds[0]} if kinds else schema


def _header_schema(name: str) -> dict[str, Any]:
    return {"description": _HEADERS[name], "schema": {"type": "string"}}


# ------------------------------------------------------------------- text for the documentation page and the reference


class Value(NamedTuple):
    """A parameter, or a field of a schema."""

    name: str
    kind: str
    is_required: bool
    description: str


class Operation(NamedTuple):
    """An endpoint, as it is shown in the documentation."""

    id: str
    method: str
    path: str
    summary: str
    description: str
    parameters: list[Value]
    #: The name of the request body's schema.
    body: str
    #: The scope or the permissions that the endpoint requires.
    needs: str
    #: The status code and the schema name of each successful response.
    answers: list[tuple[str, str]]
    #: The status codes of the error responses.
    problems: list[str]


def operations(described: dict[str, Any]) -> Iterator[Operation]:
    """Yield the endpoints of the OpenAPI document `described`, in the order in which they are listed."""
    for path, methods in described["paths"].items():
        for method, operation in methods.items():
            responses = operation["responses"]
            yield Operation(
                id=operation["operationId"],
                method=method.upper(),
                path=path,
                summary=operation["summary"],
                description=operation.get("description", "").partition("\n")[2].strip(),
                parameters=[_describe_parameter(parameter) for parameter in operation.get("parameters", [])],
                body=_describe_content(operation["requestBody"]) if "requestBody" in operation else "",
                needs=_describe_requirement(*operation["security"]),
                answers=[(status, _describe_content(responses[status])) for status in responses if int(status) < 300],
                problems=[status for status in responses if int(status) >= 400],
            )


def schemas(described: dict[str, Any]) -> Iterator[tuple[str, str, list[Value]]]:
    """Yield the name, description and fields of each schema in the OpenAPI document `described`."""
    for name, schema in sorted(described["components"]["schemas"].items()):
        required = schema.get("required", [])
        fields = [
            Value(field, _describe_schema(definition), field in required, definition.get("description", ""))
            for field, definition in schema.get("properties", {}).items()
        ]
        yield name, schema.get("description", ""), fields


def _describe_requirement(token: dict[str, list[str]], session: dict[str, list[str]]) -> str:
    return f"the scope {' and '.join(token['token'])}, or a user's {' and '.join(session['session'])}"


def _describe_parameter(parameter: dict[str, Any]) -> Value:
    schema = parameter["schema"]
    return Value(parameter["name"], _describe_schema(schema), parameter["required"], parameter.get("description", ""))


def _describe_content(message: dict[str, Any]) -> str:
    return _describe_schema(message["content"]["application/json"]["schema"])


def _describe_schema(schema: dict[str, Any]) -> str:
    """Describe the type of a schema in a few words."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    for keyword in ("anyOf", "allOf", "oneOf"):
        if keyword in schema:
            return " or ".join(dict.fromkeys(map(_describe_schema, schema[keyword])))
    if "enum" in schema:
        return " or ".join(map(str, schema["enum"]))
    if schema.get("type") == "array":
        return f"list of {_describe_schema(schema.get('items', {}))}"
    if "const" in schema:
        return str(schema["const"])
    return {"date-time": "time", "uuid": "UUID"}.get(schema.get("format", ""), str(schema.get("type", "any")))
