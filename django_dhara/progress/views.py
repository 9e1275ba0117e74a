"""Serves the progress of a task as JSON, as an HTML fragment for htmx and `progress.js`, or as a page."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from secrets import token_hex
from typing import Any
from urllib.parse import urlencode

from django.core import signing
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect, JsonResponse
from django.shortcuts import render
from django.template.loader import render_to_string
from django.utils import translation
from django.utils.cache import add_never_cache_headers, patch_vary_headers

from django_dhara.database.views import asks_to_migrate
from django_dhara.progress.links import read_grant
from django_dhara.progress.reports import Report

#: The name of the DOM event that announces the end. `progress.js` has the same name.
END_EVENT = "dhara:finished"
#: The HTTP status that tells htmx to stop polling.
STOP_POLLING = 286
_ERROR_STATUSES = {"expired": HTTPStatus.GONE, "invalid": HTTPStatus.NOT_FOUND}

#: Renders a whole page, given the context of `dhara/progress.html`.
PageRenderer = Callable[[HttpRequest, dict[str, Any]], HttpResponse]


def _render_page(request: HttpRequest, context: dict[str, Any]) -> HttpResponse:
    return render(request, "dhara/progress_page.html", context)


@asks_to_migrate
def serve(request: HttpRequest, token: str, render_page: PageRenderer = _render_page) -> HttpResponse:
    """Return the progress that a token grants access to, in the format that the request asks for."""
    with translation.override(_language(request)):
        response = _respond(request, *_read(token), render_page)
    add_never_cache_headers(response)
    patch_vary_headers(response, ("Accept", "HX-Request"))
    response["X-Robots-Tag"] = "noindex"
    return response


def _read(token: str) -> tuple[Report, str]:
    """Return the report for a token, and the URL to go to after a success."""
    try:
        grant = read_grant(token)
    except signing.SignatureExpired:
        return Report("expired"), ""
    except signing.BadSignature:
        return Report("invalid"), ""
    return grant.read_report(), grant.success_url


def _respond(request: HttpRequest, report: Report, success_url: str, render_page: PageRenderer) -> HttpResponse:
    format_ = _format(request)
    if format_ == "fragment":
        return _fragment(request, report, success_url)
    if format_ == "json":
        response: HttpResponse = JsonResponse(report.as_json())
    elif success_url and report.status == "succeeded":
        return HttpResponseRedirect(success_url)
    else:
        response = render_page(request, {**template_context(report, request.path, success_url), "is_page": True})
    response.status_code = _ERROR_STATUSES.get(report.status, HTTPStatus.OK)
    return response


def _fragment(request: HttpRequest, report: Report, success_url: str) -> HttpResponse:
    """Render the bar. An expired link is not an HTTP error here, because htmx would ignore it and keep polling."""
    element = request.GET.get("element", "")
    context = template_context(report, request.path, success_url, element if re.fullmatch(r"\w{1,32}", element) else "")
    # The live region is only updated when the status changes, so that screen readers do not repeat it.
    context |= {"is_update": True, "has_new_status": request.GET.get("seen", report.status) != report.status}
    # The request is not passed on, because the project's context processors would run for each poll.
    response = HttpResponse(render_to_string("dhara/progress_bar.html", context | {"htmx": _is_htmx(request)}))
    if report.finished and _is_htmx(request):
        response.status_code = STOP_POLLING
        response["HX-Trigger"] = json.dumps({END_EVENT: report.as_json()})
        if context["success_url"]:
            response["HX-Redirect"] = context["success_url"]
    return response


def template_context(report: Report, url: str, success_url: str, element: str = "") -> dict[str, Any]:
    """Return the context of the progress templates. `element` tells apart the progress bars of a page."""
    element = element or token_hex(4)
    query = {"format": "fragment", "element": element, "seen": report.status, "language": translation.get_language()}
    return {
        "progress": report,
        "progress_json": json.dumps(report.as_json()),
        "url": url,
        "poll_url": f"{url}?{urlencode({name: value for name, value in query.items() if value})}",
        "status_id": f"dhara-progress-{element}",
        "success_url": success_url if report.status == "succeeded" else "",
    }


def _format(request: HttpRequest) -> str:
    if (requested := request.GET.get("format")) in ("json", "fragment", "page"):
        return str(requested)
    if _is_htmx(request):
        return "page" if "HX-Boosted" in request.headers else "fragment"
    return "page" if request.get_preferred_type(["application/json", "text/html"]) == "text/html" else "json"


def _is_htmx(request: HttpRequest) -> bool:
    return "HX-Request" in request.headers


def _language(request: HttpRequest) -> str | None:
    """Return the language of the page that polls, which may differ from this request's, as with `i18n_patterns()`."""
    with suppress(LookupError):
        return translation.get_supported_language_variant(request.GET["language"])
    return translation.get_language()
