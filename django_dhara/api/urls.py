"""The API's URLs: `path("dhara/", include("django_dhara.api.urls"))`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.urls import include, path, re_path
from django.utils.cache import get_conditional_response, set_response_etag

from django_dhara.api import access, body, bulk, events, fleet, flows, limits, openapi, problems, schedules, tasks
from django_dhara.api.problems import Problem
from django_dhara.api.service import api

__all__ = ["urlpatterns"]

View = Callable[..., HttpResponse]
#: Modules that declare endpoints.
_DECLARED = (tasks, bulk, flows, limits, schedules, events, fleet)


def guarded(view: View, *, is_open: Callable[[], bool] = lambda: False) -> View:
    """Wrap a view: authenticate the caller, limit the body, and turn every error into a problem document.

    Args:
        is_open: whether the view can be called without authentication.
    """

    def answer(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        asked = request.method
        request.method = "GET" if asked == "HEAD" else asked  # the web server removes the body
        try:
            if not is_open():
                request.dhara_caller = access.identify(request)  # type: ignore[attr-defined]
            body.receive(request)
            response = _with_problems(view(request, *args, **kwargs))
        except Exception as error:  # noqa: BLE001 - every error becomes a problem document
            response = problems.answer(request, error)
        response = _finished(request, response)
        request.method = asked
        return response

    answer.csrf_exempt = True  # type: ignore[attr-defined]  # `access` checks the token of a session
    # Opt out of ATOMIC_REQUESTS: whatever a response reports must already be committed.
    answer._non_atomic_requests = set(connections)  # type: ignore[attr-defined]  # noqa: SLF001 - as Django's decorator
    return answer


def _with_problems(response: HttpResponse) -> HttpResponse:
    if response.status_code == 405:
        allowed = response["Allow"]
        raise Problem("method-not-allowed", f"This URL only allows {allowed}.", headers={"Allow": allowed})
    return response


def _finished(request: HttpRequest, response: HttpResponse) -> HttpResponse:
    """Add an ETag, and headers that make caches revalidate before every reuse."""
    response["Cache-Control"] = "private, no-cache"
    response["X-Content-Type-Options"] = "nosniff"
    if request.method != "GET" or response.status_code != 200:
        return response
    set_response_etag(response)
    conditional: HttpResponse | None = get_conditional_response(request, response["ETag"], None, response)
    return response if conditional is None else conditional


def _not_found(request: HttpRequest) -> HttpResponse:
    raise Problem("not-found", "There is nothing at this URL.")


def _or_name(of_verb: View, of_name: View, verb: str) -> View:
    """Return the view for an ambiguous URL: `schedules/nightly/run` may also name a schedule `nightly/run`.

    The HTTP method decides, since the two URLs have no method in common.
    """

    def view(request: HttpRequest, name: str) -> HttpResponse:
        first = of_verb(request, name=name)
        if first.status_code != 405:
            return first
        second = of_name(request, name=f"{name}/{verb}")
        if second.status_code == 405:
            second["Allow"] = f"{first['Allow']}, {second['Allow']}"
        return second

    return view


def _patterns() -> list[Any]:
    patterns: list[Any] = api.urls[0]
    views = {str(pattern.pattern): pattern.callback for pattern in patterns}
    for pattern in patterns:
        route, _, verb = str(pattern.pattern).rpartition("/")
        is_ambiguous = route.endswith("<path:name>") and route in views
        pattern.callback = guarded(_or_name(pattern.callback, views[route], verb) if is_ambiguous else pattern.callback)
    own = [
        path("openapi.json", guarded(openapi.document_view, is_open=openapi.is_open), name="openapi"),
        path("docs", guarded(openapi.page_view, is_open=openapi.is_open), name="docs"),
    ]
    return [*own, *patterns, re_path("", guarded(_not_found))]


app_name = "dhara-api"
urlpatterns = [path("api/v1/", include(_patterns()))]
