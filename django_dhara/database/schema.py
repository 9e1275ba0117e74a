"""Deals with tables that are older than this version needs.

Statements assume that `REQUIRED_MIGRATION` is applied, and workers wait until it is. In other processes, a statement
fails if it needs a missing table or column. `sql.is_not_migrated()` recognizes that error, so that the user can be told
to run `migrate`.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from functools import wraps
from typing import Concatenate, ParamSpec

import psycopg
from django.db import DatabaseError, connections, transaction
from django.http import HttpRequest, HttpResponse
from django.utils.cache import add_never_cache_headers
from django.utils.log import log_response
from django.utils.translation import gettext as _

from django_dhara import migrations
from django_dhara.database.sql import Execute, is_not_migrated

P = ParamSpec("P")

#: The newest migration that this version needs. It is never newer than the last one of the previous release.
#: This lets a deploy start the new code either before or after it applies the new migrations. See the "Release" section
#: of CONTRIBUTING.md.
REQUIRED_MIGRATION = "0022_enqueue_permission"


_APPLIED_MIGRATIONS = "/* dhara:migrations */ SELECT name FROM django_migrations WHERE app = 'dhara'"


def missing_migrations(execute: Execute) -> list[str]:
    """Return the required migrations that are not applied yet, in order. Newer migrations are ignored."""
    required_names = [
        module.name for module in pkgutil.iter_modules(migrations.__path__) if module.name <= REQUIRED_MIGRATION
    ]
    try:
        applied_names = {name for (name,) in execute(_APPLIED_MIGRATIONS, {})}
    except psycopg.errors.UndefinedTable:
        applied_names = set()
    return sorted(set(required_names) - applied_names)


def asks_to_migrate(view: Callable[Concatenate[HttpRequest, P], HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view so that it asks the user to run `migrate` if a table or column is missing.

    The response is plain text, because a template may run queries, and the request's transaction has failed.
    """

    @wraps(view)
    def wrapper(request: HttpRequest, *args: P.args, **kwargs: P.kwargs) -> HttpResponse:
        try:
            return view(request, *args, **kwargs)
        except DatabaseError as error:
            if not is_not_migrated(error):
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
