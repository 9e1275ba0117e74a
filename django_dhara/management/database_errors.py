"""Turns database errors into one-line messages that say what to do.

`flags.Command` applies this conversion to all commands. `dhara_top` shows the message and keeps running.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, Error, InterfaceError, OperationalError, connections

from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.telemetry.log_events import one_line

#: SQLSTATE for missing privileges.
NOT_ALLOWED = "42501"
#: SQLSTATE prefixes of errors from a server that is reachable but cannot run the query. The cause is a lack of
#: resources, a lock, an operator's intervention or a system error.
_BUSY_SQLSTATES = ("40", "53", "54", "55", "57014", "58")


@contextmanager
def as_command_errors(alias: str = "") -> Iterator[None]:
    """Turn database errors into one-line command errors. `alias` is the database in use, if it is known.

    Raises:
        CommandError: raised in place of the database error. `--traceback` still shows the original exception.
    """
    try:
        yield
    except Error as error:
        raise CommandError(_format_error(error, alias)) from error


def _format_error(error: Error, alias: str) -> str:
    state = getattr(error.__cause__, "sqlstate", None) or ""
    database, reason = f"DATABASES[{alias or _failed_alias()!r}]", _error_reason(error)
    if is_not_migrated(error):
        return f"{database} is not fully migrated ({reason}): run `manage.py migrate` or `dhara_migrate`."
    if state == NOT_ALLOWED:
        return f"{database} denied access: {reason}. Grant the missing privilege, or connect as a different USER."
    if isinstance(error, (OperationalError, InterfaceError)) and not state.startswith(_BUSY_SQLSTATES):
        return f"{database} cannot be reached: {reason}. Is the server up, and are HOST, PORT and USER right?"
    return f"{database} reported an error: {reason}. The command was aborted; use --traceback to see the statement."


def _error_reason(error: Error) -> str:
    """Return the error message without the SQL statement, and without libpq's hints ("Is the server running...?")."""
    message = getattr(getattr(error.__cause__, "diag", None), "message_primary", None)
    lines = [line for line in str(message or error).splitlines() if not line.rstrip().endswith("?")]
    return one_line(" ".join(lines) or error).rstrip(".")


def _failed_alias() -> str:
    """Return the alias of the connection that had the error. Database exceptions do not include the alias."""
    failed_connections = [
        connection for connection in connections.all(initialized_only=True) if connection.errors_occurred
    ]
    return failed_connections[-1].alias if failed_connections else DEFAULT_DB_ALIAS
