"""Builds the view of each route from its endpoints, and guards it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django.http import Http404, HttpRequest, HttpResponse
from django.utils.cache import get_conditional_response, set_response_etag

from django_dhara.api import (
    access,
    body,
    bulk,
    correct,
    events,
    fleet,
    flows,
    limits,
    logs,
    openapi,
    page,
    problems,
    schedules,
    steps,
    tasks,
)
from django_dhara.api.problems import Problem
from django_dhara.api.service import api

View = Callable[..., HttpResponse]
#: The modules that declare endpoints. Importing them registers the endpoints with the API.
_ENDPOINT_MODULES = (tasks, correct, logs, bulk, steps, flows, limits, schedules, events, fleet)


def guard_view(
    view: View, *, is_open: Callable[[], bool] = lambda: False, error_response: View = problems.error_response
) -> View:
    """Wrap a view to authenticate the caller, limit the body size, and turn every error into a problem document.

    Args:
        is_open: returns whether the view can be called without authentication.
        error_response: returns the response for a request and its exception.
    """

    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        original_method = request.method
        # Handle HEAD as GET. The web server removes the body from the response.
        request.method = "GET" if original_method == "HEAD" else original_method
        try:
            if not is_open():
                request.auth = access.authenticate(request)  # type: ignore[attr-defined]
            body.read_body(request)
            response = _raise_for_405(view(request, *args, **kwargs))
        except Exception as error:  # noqa: BLE001 - every error becomes a problem document
            response = error_response(request, error)
        response = _add_cache_headers(request, response)
        request.method = original_method
        return response

    return wrapper


def _raise_for_405(response: HttpResponse) -> HttpResponse:
    if response.status_code == 405:
        allowed_methods = response["Allow"]
        raise Problem(
            "method-not-allowed", f"This URL only allows {allowed_methods}.", headers={"Allow": allowed_methods}
        )
    return response


def _add_cache_headers(request: HttpRequest, response: HttpResponse) -> HttpResponse:
    """Add an ETag, and headers that make caches revalidate before every reuse."""
    response["Cache-Control"] = "private, no-cache"
    response["X-Content-Type-Options"] = "nosniff"
    if request.method != "GET" or response.status_code != 200:
        return response
    set_response_etag(response)
    return get_conditional_response(request, response["ETag"], None, response) or response


def _not_found(request: HttpRequest) -> HttpResponse:
    raise Http404


def _dispatch_ambiguous_url(action_view: View, detail_view: View, verb: str) -> View:
    """Return a view that dispatches an ambiguous URL to one of two views.

    In `schedules/nightly/run`, for example, "run" may be an action or part of the schedule's name. The two views accept
    different HTTP methods, so the request's method determines which one is called.
    """

    def view(request: HttpRequest, name: str) -> HttpResponse:
        action_response = action_view(request, name=name)
        if action_response.status_code != 405:
            return action_response
        detail_response = detail_view(request, name=f"{name}/{verb}")
        if detail_response.status_code == 405:
            detail_response["Allow"] = f"{action_response['Allow']}, {detail_response['Allow']}"
        return detail_response

    return view


def _build_views() -> dict[str, View]:
    patterns: list[Any] = api.urls[0]
    views = {str(pattern.pattern): pattern.callback for pattern in patterns}
    guarded = {}
    for route, view in views.items():
        parent, _, verb = route.rpartition("/")
        is_ambiguous = parent.endswith("<path:name>") and parent in views
        guarded[route] = guard_view(_dispatch_ambiguous_url(view, views[parent], verb) if is_ambiguous else view)
    return guarded | {
        "openapi.json": guard_view(openapi.document_view, is_open=openapi.docs_are_public),
        "docs": guard_view(page.page_view, is_open=openapi.docs_are_public, error_response=page.error_response),
        # The page needs its files to ask for a token.
        **{f"docs/{name}": guard_view(partial(page.file_view, name=name), is_open=lambda: True) for name in page.FILES},
        "": guard_view(_not_found),
    }


#: The view for each route of `urls.py`.
VIEWS = _build_views()
