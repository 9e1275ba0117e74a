"""Selects the database that an admin page shows.

Admin queries always specify the database alias explicitly, so database routers do not apply.
"""

from __future__ import annotations

from datetime import datetime

from django.db import connections
from django.http import HttpRequest

from django_dhara.admin_urls import PARAMETER, query_params
from django_dhara.database import sql
from django_dhara.database.tuning import TooSlow, time_limit
from django_dhara.tasks.backends import database_aliases

__all__ = [
    "PARAMETER",
    "TooSlow",
    "database_aliases",
    "now",
    "query_params",
    "selected_alias",
    "time_limit",
    "unsupported",
]


def selected_alias(request: HttpRequest) -> str:
    """Return the database alias given in the query string, or the first task database by default."""
    aliases = database_aliases()
    requested_alias = request.GET.get(PARAMETER, "")
    return requested_alias if requested_alias in aliases else aliases[0]


def unsupported(request: HttpRequest) -> dict[str, str] | None:
    """Return the alias and vendor name of the selected database if it is not PostgreSQL. Otherwise, return None."""
    connection = connections[selected_alias(request)]
    return (
        None if connection.vendor == "postgresql" else {"alias": connection.alias, "product": connection.display_name}
    )


def now(alias: str) -> datetime:
    """Return the current time according to the database server."""
    [[timestamp]] = sql.on(alias)("/* dhara:now */ SELECT statement_timestamp()", {})
    return timestamp  # type: ignore[no-any-return]
