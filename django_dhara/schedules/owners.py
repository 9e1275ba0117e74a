"""Distinguishes schedules created through the HTTP API from those created with `schedules.set()`.

Both kinds have the source PROGRAM, so the `by_api` column records the difference.

The column is NULL in rows that were written before it was added. Such a row may have come from either the API or
`schedules.set()`, so the API is allowed to change it, and a schedule declared in code never replaces it.
"""

from __future__ import annotations

from collections.abc import Sequence

from django_dhara.database.sql import Execute
from django_dhara.schedules.delete import delete_schedules
from django_dhara.telemetry import log_lines

_MATCHES_NAMES = "backend = %(backend)s AND name = ANY (%(name)s) AND source = 'PROGRAM'"

#: `schedules.set()` can take over a schedule from the API, but not the other way around.
_RECORD = f"""/* dhara:schedule_owner */
UPDATE dhara_schedule SET by_api = %(by_api)s WHERE {_MATCHES_NAMES} AND (by_api IS NULL OR (by_api AND NOT %(by_api)s))
"""


def record_owner(execute: Execute, backend: str, names: Sequence[str], *, by_api: bool) -> None:
    """Record whether the HTTP API saved these schedules. Call this in the transaction that saved them."""
    execute(_RECORD, {"backend": backend, "name": list(names), "by_api": by_api})


_IS_PROTECTED = f"/* dhara:schedule_owner */ SELECT true FROM dhara_schedule WHERE {_MATCHES_NAMES} AND NOT by_api"


def is_protected(execute: Execute, backend: str, name: str) -> bool:
    """Return whether this schedule is known to come from `schedules.set()` or an import, rather than the HTTP API."""
    return bool(execute(_IS_PROTECTED, {"backend": backend, "name": [name]}))


def delete_conflicting_api_schedules(execute: Execute, backend: str, names: Sequence[str]) -> None:
    """Delete schedules created through the API if the code declares a schedule with the same name.

    This prevents API clients from taking a name that the code needs.
    """
    if names:
        for name in delete_schedules(execute, f"by_api AND {_MATCHES_NAMES}", {"backend": backend, "name": [*names]}):
            log_lines.SCHEDULE_REPLACED.log(schedule=name)
