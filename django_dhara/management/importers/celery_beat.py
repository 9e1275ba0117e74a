"""Imports schedules from django-celery-beat's tables and from the `beat_schedule` setting.

After a row is imported, it is disabled and a marker is added to its description.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta, tzinfo
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from django.conf import settings
from django.utils import timezone

from django_dhara.contrib.celery import _arguments, _options, _sending, _state, _values
from django_dhara.contrib.celery.schedules import crontab, recurrence_of, running_entries
from django_dhara.database import sql
from django_dhara.database.times import to_utc
from django_dhara.management.importers.move import ORIGIN_KEY
from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.translation import (
    RowNotMovable,
    RowNotNeeded,
    ScheduleSpec,
    Translation,
    find_task,
)
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Recurrence

_RUNS_FROM_CODE_MESSAGE = "Workers run this beat_schedule entry automatically."
_OPTIONS = ("queue", "priority", "exchange", "routing_key", "expire_seconds")
#: The Celery options that are imported for `contrib.celery` tasks. For other tasks, only the queue is imported.
_SUPPORTED_OPTIONS = {"queue", "priority", "headers", "expires", "expire_seconds", "time_limit", "soft_time_limit"}


def _translate_row(row: Any) -> Translation:
    _fix_naive_times(row)
    _check_is_needed(row)
    headers = _decode_json(row.headers or "{}") or {}
    if task := _state.declared.tasks.get(find_task(row.task).module_path):
        headers["periodic_task_name"] = row.name  # as django-celery-beat does
        if task.expires and not (row.expire_seconds or row.expires):
            row.expire_seconds = _options.to_timedelta(task.expires, "expires").total_seconds()
    options = {name: getattr(row, name) for name in _OPTIONS} | {"headers": headers}
    if row.one_off:
        # A one-off row becomes a task. Drop its relative expiry, which would be counted from the time of the import.
        options["expire_seconds"] = None
    translation = _translate_call(row.task, _decode_json(row.args or "[]"), _decode_json(row.kwargs or "{}"), options)
    if row.clocked_time:
        return _as_one_off_task(row, translation, to_utc(max(row.clocked_time, row.start_time or row.clocked_time)))
    recurrence, first_slot = _recurrence_and_first_slot(row, translation.notes)
    if first_slot is None or (row.expires and to_utc(row.expires) <= first_slot):
        raise RowNotNeeded("It expires before its next run.")
    if row.one_off:
        return _as_one_off_task(row, translation, first_slot)
    if row.expires:
        translation.notes.append("The schedule ends at its expiry, but tasks that are already queued then still run.")
    recurrence = replace(recurrence, end=row.expires, overlaps=not _sending.has_lock(task))
    return replace(translation, repeat=ScheduleSpec(row.name, recurrence, first_slot, is_paused=not row.enabled))


def _is_tz_aware() -> bool:
    return bool(getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True))


def _fix_naive_times(row: Any) -> None:
    """Correct the row's naive datetimes. Beat wrote them in UTC, but Django interpreted them in TIME_ZONE."""
    names = [] if _is_tz_aware() else ["last_run_at"]
    if not settings.USE_TZ:
        names += ["clocked_time"] if _is_tz_aware() else ["clocked_time", "start_time", "expires"]
    default_timezone = timezone.get_default_timezone()
    for name in names:
        if stored_time := getattr(row, name):
            corrected_time = to_utc(stored_time).astimezone(default_timezone).replace(tzinfo=UTC)
            setattr(
                row, name, corrected_time if settings.USE_TZ else timezone.make_naive(corrected_time, default_timezone)
            )


def _crontab_timezone(row: Any) -> str | tzinfo:
    """Return the crontab's time zone, or the Celery app's time zone if DJANGO_CELERY_BEAT_TZ_AWARE is off."""
    if _is_tz_aware():
        return str(row.timezone)
    apps = [app for app in _state.apps() if not app.is_implicit]
    return apps[0].timezone if apps else getattr(settings, "CELERY_TIMEZONE", None) or settings.TIME_ZONE


def _check_is_needed(row: Any) -> None:
    if row.task == "celery.backend_cleanup":
        raise RowNotNeeded("Workers prune results automatically.")
    if row.name in running_entries():
        if not row.enabled:
            raise RowNotMovable(f"{_RUNS_FROM_CODE_MESSAGE} Its row is disabled, so remove it from beat_schedule.")
        if row.one_off or row.expires or (row.start_time and row.start_time > timezone.now()):
            raise RowNotMovable(f"{_RUNS_FROM_CODE_MESSAGE} The row's start_time, expires and one_off have no effect.")
        is_long = row.interval_id and timedelta(**{row.period: row.every}) > timedelta(hours=1)
        note = " Its interval is aligned to the clock, so its first run may come early." if is_long else ""
        raise RowNotNeeded(_RUNS_FROM_CODE_MESSAGE + note)
    if (row.one_off and row.total_run_count) or (row.expires and row.expires <= timezone.now()):
        raise RowNotNeeded("It has no runs left.")
    if row.solar_id:
        raise RowNotMovable(
            "It is a solar schedule. Replace it with a daily task that computes the time and sets run_after."
        )


def _decode_json(text: str) -> Any:
    return _values.decode(json.loads(text, object_hook=_decode_kombu_value))


def _decode_kombu_value(json_object: dict[str, Any]) -> Any:
    """Decode UUIDs and bytes, the two types that Celery serializes differently from `contrib.celery`."""
    match json_object:
        case {"__type__": "uuid", "__value__": {"hex": digits}}:
            return UUID(digits)
        case {"__type__": "bytes", "__value__": text}:
            return text.encode()
    return json_object


def _translate_call(name: str, args: Any, kwargs: Any, raw_options: Mapping[str, Any]) -> Translation:
    translation = Translation(find_task(name), args, kwargs)
    options = {option: value for option, value in raw_options.items() if value not in (None, "", {})}
    task = _state.declared.tasks.get(translation.task.module_path)
    for option in sorted(options.keys() - ({"queue"} if task is None else _SUPPORTED_OPTIONS)):
        translation.notes.append(f"Its {option} option is not imported.")
    if task is None:
        queue = options.get("queue")
        return replace(translation, task=translation.task.using(queue_name="default" if queue == "celery" else queue))
    encoded_arguments = _arguments.encode(task, args, kwargs)
    route = _options.find_route(task, (args, kwargs, options))
    options = _options.route_options(route) | options
    expires = options.get("expire_seconds") or options.get("expires")
    order = _arguments.build_order_note(task, *encoded_arguments)
    metadata = _sending.beat_metadata(options, order, lifetime=expires, needs_lock=_sending.has_lock(task))
    configured_task = translation.task.using(**_options.call_options(task, route, options), metadata=metadata)
    return Translation(configured_task, *encoded_arguments, translation.notes)


def _as_one_off_task(row: Any, translation: Translation, run_after: datetime) -> Translation:
    expires = row.expires
    if row.expire_seconds:
        expires = max(run_after, to_utc(timezone.now())) + timedelta(seconds=row.expire_seconds)
    return replace(translation, task=translation.task.using(run_after=run_after, expires=expires))


def _recurrence_and_first_slot(row: Any, notes: list[str]) -> tuple[Recurrence, datetime | None]:
    """Return a row's recurrence, and the first scheduled time for which beat has not sent a task yet."""
    last_run, start = to_utc(row.last_run_at or row.date_changed), row.start_time and to_utc(row.start_time)
    is_new = start is not None and (row.last_run_at is None or last_run < start)
    if row.interval_id:
        interval = timedelta(**{row.period: row.every})
        first_slot = start if is_new else last_run + interval
        return recurrence_of(interval, start=first_slot), first_slot
    cron_schedule = crontab(row.minute, row.hour, row.day_of_week, row.day_of_month, row.month_of_year)
    notes.extend(_crontab_warnings(cron_schedule))
    recurrence = recurrence_of(cron_schedule, timezone=_crontab_timezone(row), start=start)
    return recurrence, recurrence.after(start - timedelta(seconds=1) if is_new else last_run)


def _crontab_warnings(cron_schedule: Any) -> Iterator[str]:
    if not hasattr(cron_schedule, "minute"):
        return
    if len(cron_schedule.minute) == 60 and len(cron_schedule.hour) < 24:
        yield "It runs every minute during the listed hours, as in Celery. To run once per hour, set the minute."
    if len(cron_schedule.day_of_month) < 31 and len(cron_schedule.day_of_week) < 7:
        yield "Day of month and day of week must both match, as in Celery. For the second Monday, you can write 1#2."


def _translate_entry(entry: Any) -> Translation:
    if entry.id in running_entries():
        raise RowNotNeeded(_RUNS_FROM_CODE_MESSAGE)
    definition = entry.definition
    args, kwargs = definition.get("args") or (), definition.get("kwargs") or {}
    translation = _translate_call(definition["task"], args, kwargs, definition.get("options") or {})
    recurrence = recurrence_of(definition["schedule"], timezone=entry.timezone)
    translation.notes += [
        *_crontab_warnings(definition["schedule"]),
        "Delete the entry after the import: changes to it have no effect.",
    ]
    return replace(translation, repeat=ScheduleSpec(entry.id, recurrence))


class _BeatScheduleTable(Table):
    """Presents the `beat_schedule` setting as a table, omitting entries that Celery beat has copied to the database."""

    def exists(self, database: str) -> bool:
        return any(self.read(database, lock=False)) or bool(_schedules_of_entries())

    def read(self, database: str, *, lock: bool) -> Iterator[list[Any]]:
        entries = {
            name: SimpleNamespace(id=name, definition=definition, timezone=app.conf.timezone)
            for app in _state.apps()
            for name, definition in (app.conf.beat_schedule or {}).items()
        }
        copied_names_sql = f"SELECT name FROM {ROWS.name} WHERE name = ANY (%(names)s)"
        for [name] in sql.on(database)(copied_names_sql, {"names": [*entries]}) if ROWS.exists(database) else ():
            del entries[name]
        yield [*entries.values()]


def _schedules_of_entries() -> list[str]:
    registry.discover()
    return [f"{task} {entry.name}" for task, entries in _state.declared.schedules.items() for entry in entries]


ENTRIES = _BeatScheduleTable(
    name="CELERY_BEAT_SCHEDULE", translate=_translate_entry, shared_schedules=_schedules_of_entries
)

_MARK = r"'^\[Moved to Dhara ?(\d*)\] ?'"
_UNMARKED = f"regexp_replace(description, {_MARK}, '')"
#: SQL that converts a timestamp to the form in which beat stores it. If USE_TZ is off, Django's database session uses
#: TIME_ZONE, so a naive UTC time has to be shifted.
_BEAT_TIME_SQL = "CASE WHEN %(is_naive_utc)s THEN ({0} AT TIME ZONE 'UTC')::timestamptz ELSE {0} END"

ROWS = Table(
    name="django_celery_beat_periodictask",
    waiting=f"(enabled OR NOT one_off AND description !~ {_MARK})",
    columns="theirs.*, every, period, clocked_time, minute, hour, day_of_week, day_of_month, month_of_year, timezone",
    joins="""LEFT JOIN django_celery_beat_intervalschedule AS intervals ON intervals.id = interval_id
             LEFT JOIN django_celery_beat_crontabschedule AS crontabs ON crontabs.id = crontab_id
             LEFT JOIN django_celery_beat_clockedschedule AS clocks ON clocks.id = clocked_id""",
    translate=_translate_row,
    take=f"enabled = false, description = concat('[Moved to Dhara', ' ' || schedule, '] ', {_UNMARKED})",
    taken=f"NOT enabled AND description ~ {_MARK}",
    give_back=f"enabled = true, description = {_UNMARKED}",
    schedule_id=f"substring(description FROM {_MARK})",
    resume=f"""enabled = %(is_on)s, description = {_UNMARKED},
               last_run_at = coalesce({_BEAT_TIME_SQL.format("%(last_slot)s::timestamptz")}, last_run_at)""",
    outdated=f"""
        SELECT ours.name FROM dhara_schedule AS ours
        LEFT JOIN django_celery_beat_periodictask AS theirs ON theirs.name = ours.name
        WHERE backend = %(backend)s AND source <> 'CODE' AND CASE WHEN theirs.id IS NULL
            THEN options #>> '{{metadata,celery,headers,periodic_task_name}}' = ours.name
            ELSE NOT enabled AND description ~ {_MARK} AND date_changed > changed_at END
        UNION ALL
        SELECT ours.id::text FROM dhara_task AS ours
        LEFT JOIN django_celery_beat_periodictask AS theirs ON theirs.id::text = metadata #>> '{{{ORIGIN_KEY},id}}'
        WHERE backend = %(backend)s AND state IN ('PENDING', 'HELD') AND coalesce(date_changed > enqueued_at, true)
          AND metadata #>> '{{{ORIGIN_KEY},table}}' = 'django_celery_beat_periodictask'
    """,
    # Rows that mirror `beat_schedule` entries are not imported, but their last run time must still be updated.
    # Otherwise, Celery beat would treat every run that was due since the switch to Dhara as missed.
    after_undo=f"""UPDATE django_celery_beat_periodictask AS theirs
                   SET last_run_at = greatest(last_run_at, {_BEAT_TIME_SQL.format("last_slot")})
                   FROM dhara_schedule AS ours WHERE ours.name = theirs.task || ' ' || theirs.name""",
    undo_parameters=lambda: {"is_naive_utc": not settings.USE_TZ and not _is_tz_aware()},
)
