"""Decorators for Dhara's views, which must cope with databases that are down or not migrated."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, ParamSpec

from django.db import DatabaseError, connections, transaction
from django.http import HttpRequest, HttpResponse
from django.utils.cache import add_never_cache_headers
from django.utils.log import log_response
from django.utils.translation import gettext as _
from psycopg.errors import UndefinedTable

from django_dhara.database.setup_errors import is_not_migrated

P = ParamSpec("P")


def asks_to_migrate(view: Callable[Concatenate[HttpRequest, P], HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view so that it asks the user to run `migrate` if a table or column is missing.

    The response is plain text, because a template may run queries, and the request's transaction has failed.
    """

    @wraps(view)
    def wrapper(request: HttpRequest, *args: P.args, **kwargs: P.kwargs) -> HttpResponse:
        try:
            return view(request, *args, **kwargs)
        except DatabaseError as error:
            is_projects_table = isinstance(error.__cause__, UndefinedTable) and "dhara_" not in str(error)
            if is_projects_table or not is_not_migrated(error):
                raise
            _roll_back_request()
            message = _("The database is not fully migrated. Run “manage.py migrate”.")
            response = HttpResponse(message, content_type="text/plain; charset=utf-8", status=503)
            add_never_cache_headers(response)
            log_response("Not migrated: %s", request.path, response=response, request=request, exception=error)
            return response

    return wrapper


def _roll_back_request() -> None:
    for connection in connections.all(initialized_only=True):
        if connection.settings_dict["ATOMIC_REQUESTS"] and connection.in_atomic_block:
            transaction.set_rollback(True, using=connection.alias)


def non_atomic_view(view: Callable[..., Any]) -> Callable[..., Any]:
    """Exempt a view from ATOMIC_REQUESTS on all databases. Django's decorator covers only one of them."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view


def login_not_required(view: Callable[..., Any]) -> Callable[..., Any]:
    """Exempt a view that authorizes its own requests from `LoginRequiredMiddleware`.

    Importing Django's decorator of this name would require `django.contrib.auth`.
    """
    view.login_required = False  # type: ignore[attr-defined]
    return view
