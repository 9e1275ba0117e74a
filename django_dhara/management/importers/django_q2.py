"""Imports django-q2's schedules, and the tasks in its ORM broker.

To stop django-q2 from running moved rows, schedules get `repeats = 0` and tasks get a lock that never expires.
"""

from __future__ import annotations

import ast
import calendar
import pickle
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from io import BytesIO
from itertools import islice
from typing import Any

from django.conf import settings
from django.core import signing
from django.utils import timezone

from django_dhara.compat import DjangoTask
from django_dhara.database.times import to_utc
from django_dhara.management.importers.croniter_lines import translate_cron_line
from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.translation import RowNotMovable, ScheduleSpec, Translation, find_task
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Recurrence, cron, every, get_time_zone

#: Keyword arguments that `async_task` treats as its own options instead of passing them to the function.
_OPTIONS = (
    "ack_failure", "broker", "cached", "chain", "cluster", "group", "hook", "iter_cached", "iter_count", "save", "sync",
    "task_name", "timeout",
)  # fmt: skip
#: Tasks with these options cannot be imported, because ignoring the option would skip follow-up work.
_UNSUPPORTED_OPTIONS = {
    "hook": "has a hook. Let the cluster run it, or replace the hook with an @on subscriber.",
    "chain": "is part of a chain. Let the cluster finish it.",
    "iter_count": "is part of an async_iter. Let the cluster finish it.",
}
#: The interval in months for each month-based schedule type.
_MONTHS = {"M": 1, "BM": 2, "Q": 3, "Y": 12}
#: The maximum number of repeats that can be imported. The limit exists because the time of the last run is calculated
#: by iterating over all runs.
MAX_REPEATS = 100_000
_NEVER = "'9000-01-01T00:00Z'"


def _translate_task(row: Any) -> Translation:
    if row.is_claimed:
        raise RowNotMovable("A cluster is running it, or will retry it. Import again after its lock has expired.")
    package = _load_signed_payload(row.payload)
    return _translate_call(
        _function_path(package["func"]), package["args"], package["kwargs"], {**package, "cluster": row.key}
    )


def _load_signed_payload(payload: str) -> Any:
    """Unpickle a task only if it is signed with the project's key, because unpickling can run arbitrary code."""
    try:
        return signing.loads(payload, salt=_cluster_setting("name", "default"), serializer=_PickleSerializer)  # type: ignore[arg-type]
    except signing.BadSignature:
        raise RowNotMovable(
            "Its signature is invalid. Use the SECRET_KEY and Q_CLUSTER['name'] that it was signed with."
        ) from None
    except Exception as error:
        raise RowNotMovable(
            f"It cannot be unpickled ({type(error).__name__}: {error}). Let the cluster run it."
        ) from error


class _PickleSerializer:
    def loads(self, data: bytes) -> Any:
        return _Unpickler(BytesIO(data)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Resolve a pickled name. Try the task registry first, because the name may be an alias of a moved function."""
        return registry.known(f"{module}.{name}") or super().find_class(module, name)


def _function_path(function: Any) -> str:
    if isinstance(function, DjangoTask):  # type: ignore[misc]  # a plain class at run time
        return function.module_path
    return function if isinstance(function, str) else f"{function.__module__}.{function.__qualname__}"


def _translate_call(name: str, args: Any, kwargs: Any, options: Mapping[str, Any]) -> Translation:
    for option, reason in _UNSUPPORTED_OPTIONS.items():
        if options.get(option):
            raise RowNotMovable(f"This call of {name} {reason}")
    cluster, timeout = options.get("cluster"), options.get("timeout") or 0
    task = find_task(name).using(
        queue_name=cluster if cluster and cluster != _cluster_setting("name", "default") else None,
        timeout=timeout if timeout > 0 else None,
    )
    notes = ["Its result will be missing from its group."] if options.get("group") else []
    return Translation(task, args, kwargs, notes)


def _cluster_setting(name: str, default: Any) -> Any:
    return getattr(settings, "Q_CLUSTER", {}).get(name, default)


def _translate_schedule(row: Any) -> Translation:
    if row.next_run is None:
        raise RowNotMovable("It has no next run, so it is disabled. Set next_run to import it.")
    args, kwargs = _parse_arguments(row)
    options = {name: kwargs.pop(name) for name in _OPTIONS if name in kwargs} | kwargs.pop("q_options", {})
    options["hook"] = row.hook or options.get("hook")
    options["cluster"] = row.cluster or options.get("cluster") or options.get("broker_name")
    translation = _translate_call(row.func, args, kwargs, options)
    if row.schedule_type == "O":
        date_kwarg = {row.intended_date_kwarg: row.next_run.isoformat()} if row.intended_date_kwarg else {}
        return replace(translation, task=translation.task.using(run_after=row.next_run), kwargs=kwargs | date_kwarg)
    if row.intended_date_kwarg:
        raise RowNotMovable(f"It has an intended_date_kwarg. Remove that, and read context.slot in {row.func}.")
    return replace(translation, repeat=_build_schedule_spec(row, translation.notes))


def _parse_arguments(row: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Parse a schedule's arguments, which are Python literals: `1, 'a'` for args, `{'x': 1}` or `x=1` for kwargs."""
    try:
        args = ast.literal_eval(row.args or "()")
        call: Any = ast.parse(f"f({row.kwargs or ''})", mode="eval").body
        kwargs = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}
        return args if isinstance(args, tuple) else (args,), dict(*map(ast.literal_eval, call.args), **kwargs)
    except (AttributeError, SyntaxError, TypeError, ValueError):
        raise RowNotMovable("Its arguments are not Python literals. Write them like 1, 'a' and x=1.") from None


def _build_schedule_spec(row: Any, notes: list[str]) -> ScheduleSpec:
    first_slot = to_utc(row.next_run)
    recurrence = replace(_build_recurrence(row, first_slot, notes), overlaps=True)
    if recurrence.line:
        first_slot = first_slot.replace(second=0, microsecond=0)
    if (second_slot := recurrence.after(first_slot)) and second_slot < to_utc(timezone.now()):
        notes.append("It has missed several runs. Only the most recent one will run.")
    if row.repeats > MAX_REPEATS:
        raise RowNotMovable(f"It has {row.repeats} repeats. Set repeats to -1, or to at most {MAX_REPEATS}.")
    if row.repeats > 0:
        recurrence = replace(
            recurrence, end=max(islice(recurrence.upcoming(first_slot), row.repeats - 1), default=first_slot)
        )
        notes.append(f"Its {row.repeats} repeats are converted to an end time: {recurrence.end:%Y-%m-%d %H:%M} UTC.")
    name = row.name if row.name and not row.has_duplicate_name else f"{row.name or row.func} {row.id}"
    return ScheduleSpec(name, recurrence, first_slot)


def _build_recurrence(row: Any, first_run: datetime, notes: list[str]) -> Recurrence:
    kind, tz = row.schedule_type, _cluster_setting("time_zone", "") if settings.USE_TZ else ""
    intervals = {"I": timedelta(minutes=row.minutes or 1), "H": timedelta(hours=1), "BW": timedelta(weeks=2)}
    if kind == "BW":
        notes.append("It runs every 336 hours, so its time of day shifts when clocks change.")
    if kind in intervals:
        return every(intervals[kind], start=first_run)
    if kind == "C":
        return cron(translate_cron_line(row.cron or "", notes), tz=tz)
    local_time = first_run.astimezone(get_time_zone(tz))
    return cron(f"{local_time.minute} {local_time.hour} {_cron_day_fields(kind, local_time, notes)}", tz=tz)


def _cron_day_fields(kind: str, first_run: datetime, notes: list[str]) -> str:
    """Return the last three fields of the cron expression: day of month, month and day of week."""
    if kind in ("D", "W"):
        return "* * *" if kind == "D" else f"* * {first_run.isoweekday() % 7}"
    months = [month for month in range(1, 13) if (month - first_run.month) % _MONTHS[kind] == 0]
    day = min(first_run.day, *(calendar.monthrange(2001, month)[1] for month in months))
    if day != first_run.day:
        notes.append(f"Not every month has a day {first_run.day}, so after the next run it will run on day {day}.")
    return f"{day} {'*' if kind == 'M' else ','.join(map(str, months))} *"


TASKS = Table(
    name="django_q_ormq",
    waiting=f"lock < {_NEVER}",
    columns="theirs.*, lock > clock_timestamp() AS is_claimed",
    translate=_translate_task,
    # A django-q2 cluster claims a row only if the `lock` column has not changed since the cluster read the row.
    take=f"lock = {_NEVER}",
    taken=f"lock = {_NEVER}",
    give_back="lock = now()",
)

SCHEDULES = Table(
    name="django_q_schedule",
    waiting="repeats <> 0",
    order="next_run",  # the order in which django-q2 locks these rows
    columns="""theirs.*,
               name IN (SELECT name FROM django_q_schedule GROUP BY name HAVING count(*) > 1) AS has_duplicate_name""",
    translate=_translate_schedule,
    take="repeats = 0, task = concat('Moved to Dhara ', schedule)",
    taken="repeats = 0 AND starts_with(task, 'Moved to Dhara')",
    give_back="repeats = 1, task = NULL",
    schedule_id=r"substring(task FROM '\d+')",
    resume="""repeats = CASE WHEN %(is_on)s THEN coalesce(%(slots_left)s::int, -1) ELSE 0 END,
              next_run = coalesce(%(next_slot)s, next_run), task = NULL""",
)
