"""The django-ninja API object, and the decorator that declares an endpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial, wraps
from typing import Any, TypeVar
from uuid import UUID

from django.http import HttpRequest
from ninja import NinjaAPI
from ninja.renderers import JSONRenderer
from pydantic import BaseModel

from django_dhara import __version__, compat
from django_dhara.api.access import Requirement
from django_dhara.api.body import StrictParser, declare_names, read_fields, reject_misplaced
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import CancelQuery, NewTask, NewTasks, Payload, ProblemDocument, RetryQuery, Selection
from django_dhara.api.scope import reject_unknown_parameters
from django_dhara.api.urls import ENDPOINTS

F = TypeVar("F", bound=Callable[..., Any])

#: The error statuses that every endpoint can return.
COMMON_ERROR_STATUSES = (400, 401, 403, 404, 405, 413, 415, 429, 503)
#: The headers with which HTTP makes a change depend on a condition.
_PRECONDITIONS = ("If-Match", "If-None-Match", "If-Unmodified-Since")
_KEY_HEADER = "Idempotency-Key"
_PLACES = {name: (route, method) for route, names in ENDPOINTS.items() for method, name in names.items()}


class Renderer(JSONRenderer):
    json_dumps_params = {"separators": (",", ":"), "allow_nan": False}  # noqa: RUF012 - django-ninja only reads it


class Api(NinjaAPI):
    def set_default_exception_handlers(self) -> None:
        """Bypass django-ninja's exception handlers. `routes.guard_view` turns all exceptions into problem documents."""


api = Api(
    title="django_dhara",
    version=__version__,
    description="Enqueue, list, cancel and retry tasks in a Dhara queue. Everything that this API does is also "
    "available in Python.\n\nSend a token in the header `Authorization: Bearer dht_...`. Create one in the admin, or "
    "with `manage.py dhara_token create`. Without a token, a request has the permissions of the logged-in user.",
    urls_namespace="dhara-api",
    openapi_url=None,
    docs_url=None,
    renderer=Renderer(),
    parser=StrictParser(),
)


def endpoint(
    *,
    tag: str,
    needs: Requirement,
    answers: Mapping[int, Any] | None = None,
    problems: tuple[int, ...] = (),
    is_repeatable: bool = False,
) -> Callable[[F], F]:
    """Declare an endpoint. `urls.py` has its route and method, under the name of the function.

    Args:
        answers: the schemas of successful responses, by status. Defaults to 200 with the function's return type.
        problems: error statuses in addition to those in `COMMON_ERROR_STATUSES`.
        is_repeatable: sending this POST twice has the same effect as sending it once, as with PUT and DELETE.
    """
    errors = dict.fromkeys((*COMMON_ERROR_STATUSES, *problems), ProblemDocument)

    def declare(function: F) -> F:
        route, method = _PLACES[function.__name__]
        compat.evaluate_annotations(function)  # django-ninja would look up their names in the module of the wrapper
        _declare_input(function)
        successes = answers or {200: compat.signature(function).return_annotation}
        decorated_view: F = api.api_operation(
            [method],
            "/" + route.replace("<", "{").replace(">", "}"),
            auth=needs,
            response={**successes, **errors},
            operation_id=function.__name__,
            summary=(function.__doc__ or "").partition("\n")[0].rstrip("."),
            tags=[tag],
            url_name=function.__name__,
            openapi_extra={"security": [{"token": needs.scopes}, {"session": list(needs.permissions)}]},
        )(_with_input_checks(function, is_repeatable=is_repeatable or method != "POST"))
        return decorated_view

    return declare


def _declare_input(function: Callable[..., Any]) -> None:
    """Record the names that an endpoint takes, so that no other endpoint ignores them."""
    for name, parameter in compat.signature(function).parameters.items():
        if name not in ("request", "response"):
            declare_names(getattr(parameter.annotation, "model_fields", [name]))


declare_names(Payload.model_fields)  # the endpoints declare a payload as a plain object


def _with_input_checks(function: Callable[..., Any], *, is_repeatable: bool) -> Any:
    """Make an endpoint reject unknown filters, and input that it would ignore although it asks for another change."""

    @wraps(function)
    def view(request: HttpRequest, **arguments: Any) -> Any:
        query = arguments.get("query")
        body = next((each for each in arguments.values() if isinstance(each, BaseModel) and each is not query), None)
        ignores_notes = query is None or isinstance(query, CancelQuery | RetryQuery)  # such as `?reason=...`
        if query is not None and not ignores_notes:
            reject_unknown_parameters(request, type(query))
        if request.method != "GET":
            path_values = [str(each) for each in arguments.values() if isinstance(each, str | UUID)]
            has_filters = isinstance(body, Selection) or getattr(query, "key", "") is None  # all keys of a limit
            reject = partial(reject_misplaced, path_values=path_values, has_filters=has_filters)
            if ignores_notes and request.GET:
                reject(request.GET, query or body, request.GET.dict() if query else read_fields(request), "URL")
            if body is None:
                reject(read_fields(request), query, request.GET.dict(), "body")
            _reject_preconditions(request)
            if not is_repeatable and (
                key := request.headers.get(_KEY_HEADER) or request.headers.get(f"X-{_KEY_HEADER}")
            ):
                _apply_idempotency_key(key, body)
        return function(request, **arguments)

    return view


def _reject_preconditions(request: HttpRequest) -> None:
    for header in _PRECONDITIONS:
        if request.headers.get(header):
            raise Problem("invalid", f"A change cannot depend on {header}. Leave the header out.", field=header)


def _apply_idempotency_key(header: str, body: BaseModel | None) -> None:
    """Make the header the key of a new task. Reject it if the request could take effect twice."""
    key = header[1:-1] if header[0] == header[-1] == '"' else header
    if isinstance(body, NewTask):
        if body.idempotency_key is None:  # a key in the body already makes the request safe to repeat
            body.idempotency_key = key
    elif not (isinstance(body, NewTasks) and all(task.idempotency_key for task in body.tasks)):
        remedy = "Give each task an `idempotency_key`." if isinstance(body, NewTasks) else "Leave the header out."
        detail = f"This endpoint cannot recognize a repeated request by its {_KEY_HEADER}. {remedy}"
        raise Problem("invalid", detail, field=_KEY_HEADER)
