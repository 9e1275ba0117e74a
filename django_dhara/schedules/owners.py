"""Distinguishes schedules created through the HTTP API from those created with `schedules.set()`.

Both kinds have the source PROGRAM, so the `by_api` column records the difference.

The column is NULL in rows of table format 2. Such a row may have come from either the API or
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


#: The tables from which `dhara_import` reads schedules, and the condition under which a row is still active.
_OLD_TABLES = {"django_q_schedule": "repeats <> 0", "django_celery_beat_periodictask": "enabled"}
_READABLE = """/* dhara:old_schedules */
SELECT name FROM unnest(%(name)s::text[]) AS name WHERE has_table_privilege(to_regclass(name), 'SELECT')
"""
_ACTIVE = "/* dhara:old_schedules */ SELECT id FROM {table} WHERE name = %(name)s AND {condition}"


def warn_if_not_imported(execute: Execute, name: str, verb: str) -> None:
    """Warn if another queue still has an active schedule with this name, because an import would bring it back."""
    for [table] in execute(_READABLE, {"name": [*_OLD_TABLES]}):
        for [row] in execute(_ACTIVE.format(table=table, condition=_OLD_TABLES[table]), {"name": name}):
            log_lines.SCHEDULE_NOT_IMPORTED.log(schedule=name, action=verb, table=table, row=row)
