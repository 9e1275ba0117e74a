"""Stores the limit values and pauses that are set at run time. They override the values in code until removed."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from django.utils import timezone

from django_dhara.database import sql
from django_dhara.durations import to_timedelta
from django_dhara.encoding.payload import check_text
from django_dhara.limits.claim_planner import waiting_lanes
from django_dhara.models import PAUSED
from django_dhara.tasks import registry
from django_dhara.tasks.backends import wake_at_commit
from django_dhara.tasks.options import MAX_DELAY

MAX_REASON_LENGTH = 500


class Subject(NamedTuple):
    """The target of an override: a limit, one of its keys, or a function."""

    database: str
    backend: str
    name: str
    value: str = ""
    is_function: bool = False


_MATCHES_TARGET = "backend = %(backend)s AND is_function = %(is_function)s AND name = %(name)s AND value = %(value)s"
_SET = """/* dhara:override */
INSERT INTO dhara_override AS known (backend, is_function, name, value, number)
VALUES (%(backend)s, %(is_function)s, %(name)s, %(value)s, %(number)s)
ON CONFLICT (backend, is_function, name, value) DO UPDATE SET number = excluded.number
WHERE known.number IS DISTINCT FROM excluded.number RETURNING true
"""
_RESET = (
    f"/* dhara:reset */ UPDATE dhara_override SET number = NULL WHERE {_MATCHES_TARGET} AND number > 0 RETURNING true"
)
_PAUSE = f"""/* dhara:pause_limit */
INSERT INTO dhara_override AS known (backend, is_function, name, value, paused_at, paused_until, reason)
VALUES (%(backend)s, %(is_function)s, %(name)s, %(value)s, statement_timestamp(),
        coalesce(%(until)s::timestamptz, statement_timestamp() + make_interval(secs => %(seconds)s)), %(reason)s)
ON CONFLICT (backend, is_function, name, value) DO UPDATE
SET paused_at = coalesce((SELECT paused_at FROM (SELECT known.*) AS before WHERE {PAUSED}), excluded.paused_at),
    paused_until = excluded.paused_until, reason = excluded.reason
RETURNING paused_at = statement_timestamp()
"""
_IS_PAUSED_AS = f"""/* dhara:same_pause */
SELECT true FROM dhara_override
WHERE {_MATCHES_TARGET} AND {PAUSED} AND reason = %(reason)s AND paused_until IS NOT DISTINCT FROM %(until)s
"""
_RESUME = f"""/* dhara:resume_limit */
UPDATE dhara_override SET paused_at = NULL, paused_until = statement_timestamp(), reason = ''
WHERE {_MATCHES_TARGET} AND {PAUSED} RETURNING true
"""


def set_number(subject: Subject, number: int) -> bool:
    """Override the maximum of a limit or key. Returns False if the override already had this value."""
    return _write(subject, _SET, number=number)


def reset(subject: Subject) -> bool:
    """Remove the override of a limit's or key's maximum. Returns False if there was no override."""
    return _write(subject, _RESET)


def pause(subject: Subject, reason: str = "", until: datetime | timedelta | float | None = None) -> bool:
    """Pause a limit, key or function. If it is already paused, update the reason and the end time, and return False.

    Raises:
        ValueError: `reason` or `until` is not valid.
    """
    reason = reason and check_text(reason, "reason", max_length=MAX_REASON_LENGTH)
    if isinstance(until, datetime) and timezone.is_naive(until):
        until = timezone.make_aware(until)
    duration = until - datetime.now(UTC) if isinstance(until, datetime) else to_timedelta(until)
    if until is not None and not (duration and timedelta(0) < duration <= MAX_DELAY):
        label = until if isinstance(until, datetime | timedelta) else repr(until)
        raise ValueError(
            "until must be a datetime, a timedelta or a number of seconds, and must fall within the next hundred "
            f"years. Got {label}."
        )
    if isinstance(until, datetime):
        return _write(subject, _PAUSE, reason=reason or "", until=until.astimezone(UTC), seconds=None)
    return _write(subject, _PAUSE, reason=reason or "", until=None, seconds=duration and duration.total_seconds())


def is_paused_as(subject: Subject, reason: str, until: datetime | None) -> bool:
    """Whether a limit, key or function is paused with this reason and this end."""
    parameters = {**subject._asdict(), "reason": reason, "until": until}
    return bool(sql.on(subject.database)(_IS_PAUSED_AS, parameters))


def resume(subject: Subject) -> bool:
    """Resume a limit, key or function. Returns False if it was not paused."""
    names = registry.all_names(subject.name) if subject.is_function else [subject.name]
    resumed = [name for name in names if _write(subject._replace(name=name), _RESUME)]
    return bool(resumed)


def _write(subject: Subject, statement: str, **parameters: object) -> bool:
    execute = sql.on(subject.database)
    values = spellings(subject.value, is_removal=statement in (_RESET, _RESUME))
    rows = [row for value in values for row in execute(statement, {**subject._asdict(), "value": value, **parameters})]
    for queue in {lane.queue for lane in waiting_lanes(execute, subject.backend)} if rows else ():
        wake_at_commit(subject.database, subject.backend, queue)
    return any(is_changed for (is_changed,) in rows)


def spellings(value: str, *, is_removal: bool) -> list[str]:
    """Return the keys that a value stands for. A `UUID` argument has its key in lower case, but a string may not."""
    if not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", value.lower()):
        return [value]
    return sorted({value, value.lower(), value.upper() if is_removal else value})
