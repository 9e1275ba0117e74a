"""Serves the API's page: the Swagger UI that comes with django-ninja.

django-ninja's own view loads Swagger UI from a CDN, unless "ninja" is in INSTALLED_APPS. So the page's files are served
from here, and need neither a setting nor `collectstatic`.
"""

from __future__ import annotations

from importlib.resources import files

from django.http import HttpRequest, HttpResponse
from django.middleware.csrf import get_token
from django.shortcuts import render
from django.views.decorators.http import require_safe

from django_dhara.api import access, openapi, problems

#: The package, the folder and the media type of each file that the page loads.
FILES = {
    "swagger-ui.css": ("ninja", "static/ninja", "text/css"),
    "swagger-ui-bundle.js": ("ninja", "static/ninja", "text/javascript"),
    "page.js": ("django_dhara", "api", "text/javascript"),
}


def page_view(request: access.Request) -> HttpResponse:
    openapi.check_access(request)
    return render(request, "dhara/api.html", {"request": request, "csrf": get_token(request)})


def error_response(request: HttpRequest, error: Exception) -> HttpResponse:
    """Ask a browser that may not read the schema for a token or a login. Other clients get a problem document."""
    response = problems.error_response(request, error)
    if response.status_code in (401, 403) and "text/html" in request.headers.get("Accept", ""):
        page = render(request, "dhara/api.html", {"request": request, "refusal": response.status_code})
        response.content, response["Content-Type"] = page.content, page["Content-Type"]
    return response


@require_safe
def file_view(request: HttpRequest, name: str) -> HttpResponse:
    package, folder, media_type = FILES[name]
    return HttpResponse(files(package).joinpath(folder, name).read_bytes(), f"{media_type}; charset=utf-8")
