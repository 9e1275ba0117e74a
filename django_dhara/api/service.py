"""The django-ninja API object, and the decorator that declares an endpoint."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import wraps
from typing import Any, TypeVar
from uuid import UUID

from django.http import HttpRequest
from ninja import NinjaAPI
from ninja.renderers import BaseRenderer
from pydantic import BaseModel

from django_dhara import __version__, compat
from django_dhara.api.access import Requirement
from django_dhara.api.body import StrictParser, read_fields, reject_misplaced
from django_dhara.api.schemas import ProblemDocument
from django_dhara.api.scope import reject_unknown_parameters

F = TypeVar("F", bound=Callable[..., Any])

#: The error statuses that every endpoint can return.
COMMON_ERROR_STATUSES = (400, 401, 403, 404, 405, 413, 415, 429, 503)


class Renderer(BaseRenderer):
    media_type = "application/json"

    def render(self, request: HttpRequest, data: Any, *, response_status: int) -> Any:
        return json.dumps(data, default=_json_default, separators=(",", ":"), allow_nan=False)


def _json_default(value: object) -> str:
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, UUID):
        return str(value)
    raise TypeError(f"Cannot serialize a value of type {type(value).__name__} in a response")


class Api(NinjaAPI):
    def set_default_exception_handlers(self) -> None:
        """Bypass django-ninja's exception handlers. `urls.guard_view` turns all exceptions into problem documents."""


api = Api(
    title="django_dhara",
    version=__version__,
    description="Enqueue, list, cancel and retry tasks in a Dhara queue. Everything that this API does is also "
    "available in Python.",
    urls_namespace="dhara-api",
    openapi_url=None,
    docs_url=None,
    renderer=Renderer(),
    parser=StrictParser(),
)


def endpoint(
    method: str,
    path: str,
    *,
    tag: str,
    needs: Requirement,
    answers: Mapping[int, Any] | None = None,
    problems: tuple[int, ...] = (),
) -> Callable[[F], F]:
    """Declare an endpoint.

    Args:
        answers: the schemas of successful responses, by status. Defaults to 200 with the function's return type.
        problems: error statuses in addition to those in `COMMON_ERROR_STATUSES`.
    """
    errors = dict.fromkeys((*COMMON_ERROR_STATUSES, *problems), ProblemDocument)

    def declare(function: F) -> F:
        compat.evaluate_annotations(function)  # django-ninja would look up their names in the module of the wrapper
        successes = answers or {200: compat.signature(function).return_annotation}
        decorated_view: F = api.api_operation(
            [method],
            path,
            auth=needs,
            response={**successes, **errors},
            operation_id=function.__name__,
            summary=(function.__doc__ or "").partition("\n")[0].rstrip("."),
            tags=[tag],
            url_name=function.__name__,
            openapi_extra={"security": [{"token": needs.scopes}, {"session": list(needs.permissions)}]},
        )(_with_input_checks(function))
        return decorated_view

    return declare


def _with_input_checks(function: Callable[..., Any]) -> Any:
    """Make an endpoint reject unknown filters, and input that it would ignore although it asks for another change."""

    @wraps(function)
    def view(request: HttpRequest, **arguments: Any) -> Any:
        query = arguments.get("query")
        body = next((each for each in arguments.values() if isinstance(each, BaseModel) and each is not query), None)
        if query is not None:
            reject_unknown_parameters(request, type(query))
        elif request.method != "GET" and request.GET:
            reject_misplaced(request.GET.dict(), body, read_fields(request), "URL")
        if body is None and request.method != "GET":
            reject_misplaced(read_fields(request), query, request.GET.dict(), "body")
        return function(request, **arguments)

    return view
