"""Finds the database error behind an exception, and tests whether a new connection to that database works."""

from __future__ import annotations

import re
from traceback import walk_tb
from typing import NamedTuple

import psycopg
from django import db
from django.db.utils import DatabaseErrorWrapper

from django_dhara.database.session import Disconnected, Session
from django_dhara.database.sql import Execute
from django_dhara.errors import NoFreeConnection, exception_chain
from django_dhara.telemetry.log_events import one_line

#: The time limit for a probe's connection attempt, and for each of its statements.
TIMEOUT_SECONDS = 5.0
#: The classes of SQLSTATE that can mean a useless connection: connection, transaction state, login, resources and
#: shutdown. With any other, a working connection has rejected one statement.
_CONNECTION_STATES = ("08", "25", "28", "53", "57P")
#: How PostgreSQL, PgBouncer and Supavisor refuse a connection at a limit. A refusal has no SQLSTATE.
LIMIT_MESSAGE = re.compile(
    "too many (connections|clients)|remaining connection slots|no more connections allowed|client connections exceeded"
    "|max client(s| connections) reached",
    re.IGNORECASE,
)


def find_failed_databases(error: BaseException) -> frozenset[str]:
    """Return the aliases of the databases whose errors this exception is, or wraps. An unknown alias is ""."""
    return frozenset(map(_alias_of, filter(_may_come_from_connection, exception_chain(error))))


def is_at_limit(error: BaseException) -> bool:
    """Return whether this exception is, or wraps, the refusal of a connection because of a connection limit."""
    return any(LIMIT_MESSAGE.search(str(e)) for e in exception_chain(error) if type(e) is psycopg.OperationalError)


def _may_come_from_connection(error: BaseException) -> bool:
    kind = type(error)
    if not issubclass(kind, (db.Error, psycopg.Error)):
        return kind is NoFreeConnection  # the functions that have the connections may be waiting for a silent server
    if state := getattr(error.__cause__ if issubclass(kind, db.Error) else error, "sqlstate", None):
        return str(state).startswith(_CONNECTION_STATES)
    return not issubclass(kind, (db.IntegrityError, db.DataError, psycopg.DataError))


def _alias_of(error: BaseException) -> str:
    """Django's errors do not name their connection, but the object that has raised them does."""
    for frame, _ in walk_tb(vars(BaseException)["__traceback__"].__get__(error)):
        if frame.f_code.co_name == "__exit__" and type(raiser := frame.f_locals.get("self")) is DatabaseErrorWrapper:
            return str(raiser.wrapper.alias)  # type: ignore[attr-defined]
    return ""


class Refusal(NamedTuple):
    """Why a new connection is of no use."""

    reason: str
    #: Whether the server asked for a password before it refused the connection.
    asked_for_password: bool = False


def probe(alias: str, name: str) -> Refusal | None:
    """Connect under the application name `name`, without pools or spares. Return None if the connection can write."""
    session = Session(alias, name, deadline_seconds=TIMEOUT_SECONDS)
    try:
        session.open()
        [(read_only,)] = session.execute("/* dhara:probe */ SHOW transaction_read_only")
    except Exception as error:  # noqa: BLE001 - a custom database engine may raise any exception
        return Refusal(one_line(error), isinstance(error, Disconnected) and error.is_rejected_login)
    finally:
        session.close()
    return Refusal("new connections are read-only") if read_only == "on" else None


#: Sessions come and go, so nine tenths of a limit count as full. A limit of -1 means that there is none.
_IS_FULL = """/* dhara:is_full */
SELECT count(*) >= 0.9 * (current_setting('max_connections')::int
                          - current_setting('superuser_reserved_connections')::int
                          - coalesce(current_setting('reserved_connections', true)::int, 0))
    OR count(*) FILTER (WHERE usename = session_user)
       >= 0.9 * (SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = session_user)
    OR count(*) FILTER (WHERE datname = current_database())
       >= 0.9 * (SELECT nullif(datconnlimit, -1) FROM pg_database WHERE datname = current_database())
FROM pg_stat_activity WHERE datname IS NOT NULL
"""


def is_full(execute: Execute) -> bool:
    """Return whether the server, the role or the database has used up its connections. A refusal has no SQLSTATE."""
    return bool(execute(_IS_FULL, {})[0][0])
