"""The description of the API (OpenAPI 3.1), and a page made from it, in plain HTML without scripts."""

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
    "ETag": "The version of this response, for If-None-Match.",
    "Retry-After": "Seconds to wait before trying again.",
    "WWW-Authenticate": "How to authenticate.",
    "Allow": "The methods that this URL allows.",
}
_STATUS_HEADERS = {"401": ("WWW-Authenticate",), "405": ("Allow",), "429": ("Retry-After",), "503": ("Retry-After",)}
#: Matches `code` in descriptions. The text has already been escaped.
_CODE = re.compile(r"`([^`<>]+)`")
#: Models whose fields are parameters. They are not schemas of their own.
_QUERY_MODELS = ("Listing", "OfBackend", "OfRange", "OfSchedules", "OfTopic")
#: The order of the tags in the document.
_TAGS = ("tasks", "changes", "flows", "limits", "schedules", "events", "queues", "workers", "stats")
#: OpenAPI links from an enqueued task to the operations on it.
_LINKS = {
    name: {"operationId": name, "parameters": {"task_id": "$response.body#/id"}}
    for name in ("get_task", "cancel_task", "retry_task")
}
_SECURITY: dict[str, dict[str, str]] = {
    "token": {
        "type": "http",
        "scheme": "bearer",
        "description": "A token `dht_...` with the scope that the call needs.",
    },
    "session": {
        "type": "apiKey",
        "in": "cookie",
        "name": "",  # filled in from SESSION_COOKIE_NAME
        "description": "A login with the permissions that the call needs. Changes also need its CSRF token.",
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
    described = document(request.path.removesuffix("docs"))
    context = {"api": described, "operations": list(operations(described)), "schemas": list(schemas(described))}
    text = render_to_string("dhara/api.html", context, request)
    return HttpResponse(_CODE.sub(r"<code>\1</code>", text))


def _check_docs_access(request: HttpRequest) -> None:
    if not docs_are_public():
        access.VIEW_TASKS(request)


def document(prefix: str) -> dict[str, Any]:
    """The description of the API.

    Args:
        prefix: the base URL of the API, such as `/dhara/api/v1/`.
    """
    described: dict[str, Any] = json.loads(_generate_schema_json(prefix))
    session = _SECURITY["session"] | {"name": settings.SESSION_COOKIE_NAME}
    described["components"]["securitySchemes"] = _SECURITY | {"session": session}
    for name in _QUERY_MODELS:
        described["components"]["schemas"].pop(name, None)
    for path in described["paths"].values():
        for method, operation in path.items():
            _complete_operation(method, operation)
    described["paths"] = dict(sorted(described["paths"].items(), key=lambda item: _TAGS.index(_path_tag(item[1]))))
    return described


@lru_cache(maxsize=16)
def _generate_schema_json(prefix: str) -> str:
    """Return django-ninja's OpenAPI schema as JSON. It is cached because it takes half a second and never changes."""
    return json.dumps(dict(api.get_openapi_schema(path_prefix=prefix)))


def _path_tag(methods: dict[str, Any]) -> str:
    tag: str = next(iter(methods.values()))["tags"][0]
    return tag


def _complete_operation(method: str, operation: dict[str, Any]) -> None:
    """Add what django-ninja leaves out: the type of problems, headers, and 304."""
    for parameter in operation["parameters"]:
        parameter["schema"] = _without_null(parameter["schema"])
    answers = operation["responses"]
    if method == "get":
        answers["200"].setdefault("headers", {})["ETag"] = _header_schema("ETag")
        answers["304"] = {"description": "Not Modified", "headers": {"ETag": _header_schema("ETag")}}
    if operation["operationId"] == "enqueue_task":
        for status in ("200", "201"):
            answers[status] |= {"headers": {"Location": _header_schema("Location")}, "links": _LINKS}
    for status, answer in answers.items():
        if int(status) >= 400:
            answer["content"] = {MEDIA_TYPE: answer["content"]["application/json"]}
            answer["description"] = " or ".join(kind.title for kind in KINDS.values() if kind.status == int(status))
        for name in _STATUS_HEADERS.get(status, ()):
            answer.setdefault("headers", {})[name] = _header_schema(name)
    operation["responses"] = dict(sorted(answers.items()))


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """The schema of a parameter without null, since a parameter is either left out or has a value."""
    kinds = [kind for kind in schema.pop("anyOf", []) if kind != {"type": "null"}]
    return {**schema, **kinds[0]} if kinds else schema


def _header_schema(name: str) -> dict[str, Any]:
    return {"description": _HEADERS[name], "schema": {"type": "string"}}


# -------------------------------------------------------------------------------- in words, for the page and the docs


class Value(NamedTuple):
    """A parameter, or a field of a schema."""

    name: str
    kind: str
    is_required: bool
    description: str


class Operation(NamedTuple):
    """An endpoint, as text."""

    id: str
    method: str
    path: str
    summary: str
    description: str
    parameters: list[Value]
    #: The name of the request body's schema.
    body: str
    #: The rights that it needs.
    needs: str
    answers: list[tuple[str, str]]
    problems: list[str]


def operations(described: dict[str, Any]) -> Iterator[Operation]:
    """The endpoints of a description, in its order."""
    for path, methods in described["paths"].items():
        for method, operation in methods.items():
            body = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
            answers = operation["responses"]
            yield Operation(
                id=operation["operationId"],
                method=method.upper(),
                path=path,
                summary=operation["summary"],
                description=operation.get("description", "").partition("\n")[2].strip(),
                parameters=[_describe_parameter(each) for each in operation.get("parameters", [])],
                body=_describe_schema(body) if body else "",
                needs=_describe_requirement(*operation["security"]),
                answers=[
                    (status, _describe_response(answer)) for status, answer in answers.items() if int(status) < 300
                ],
                problems=[status for status in answers if int(status) >= 400],
            )


def schemas(described: dict[str, Any]) -> Iterator[tuple[str, str, list[Value]]]:
    """The schemas: name, description, fields."""
    for name, schema in sorted(described["components"]["schemas"].items()):
        required = schema.get("required", [])
        fields = [
            Value(field, _describe_schema(each), field in required, each.get("description", ""))
            for field, each in schema.get("properties", {}).items()
        ]
        yield name, schema.get("description", ""), fields


def _describe_requirement(token: dict[str, list[str]], session: dict[str, list[str]]) -> str:
    return f"the scope {token['token'][0]}, or a user's {' and '.join(session['session'])}"


def _describe_parameter(parameter: dict[str, Any]) -> Value:
    schema = parameter["schema"]
    return Value(parameter["name"], _describe_schema(schema), parameter["required"], parameter.get("description", ""))


def _describe_response(answer: dict[str, Any]) -> str:
    return _describe_schema(answer["content"]["application/json"]["schema"])


def _describe_schema(schema: dict[str, Any]) -> str:
    """Describe the type of a schema in a few words."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    for one_of in ("anyOf", "allOf", "oneOf"):
        if one_of in schema:
            return " or ".join(dict.fromkeys(map(_describe_schema, schema[one_of])))
    if "enum" in schema:
        return " or ".join(map(str, schema["enum"]))
    if schema.get("type") == "array":
        return f"list of {_describe_schema(schema.get('items', {}))}"
    if "const" in schema:
        return str(schema["const"])
    return {"date-time": "time", "uuid": "UUID"}.get(schema.get("format", ""), str(schema.get("type", "any")))
