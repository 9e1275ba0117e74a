"""Chooses the database that a page shows. Every admin query names it explicitly, so routers are not used."""

from __future__ import annotations

from datetime import datetime

from django.http import HttpRequest

from django_dhara.database import sql
from django_dhara.database.sql import TooSlow, time_limit
from django_dhara.tasks.backends import database_aliases

__all__ = ["PARAMETER", "TooSlow", "database_aliases", "now", "query_params", "selected_alias", "time_limit"]

#: The query parameter for the database.
PARAMETER = "database"


def selected_alias(request: HttpRequest) -> str:
    """Return the database that the request asks for, or the first one by default."""
    known = database_aliases()
    asked = request.GET.get(PARAMETER, "")
    return asked if asked in known else known[0]


def query_params(alias: str) -> dict[str, str]:
    """The query parameter for a database; empty if there is only one."""
    return {PARAMETER: alias} if len(database_aliases()) > 1 else {}


def now(alias: str) -> datetime:
    """Return the current time by the database's clock."""
    [[found]] = sql.on(alias)("/* dhara:now */ SELECT statement_timestamp()", {})
    return found  # type: ignore[no-any-return]
