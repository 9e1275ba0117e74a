"""Fire schedules without waiting until they are due, and assert which schedules a function has."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain, islice, takewhile
from typing import Any

from django.conf import settings
from django.utils import timezone

from django_dhara.compat import DjangoTask
from django_dhara.database.times import to_utc
from django_dhara.durations import parse_time_or_duration
from django_dhara.encoding.calls import encode_call
from django_dhara.errors import ScheduleError
from django_dhara.results import TaskResult
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Recurrence, Times, to_recurrences
from django_dhara.tasks.schedule_times import validate_cron_line
from django_dhara.testing.asserts import backend_alias
from django_dhara.testing.slots import FireableSchedule, Fired, fireable_schedules

#: The maximum number of slots (scheduled times) that `fire_all` fires for one schedule.
MAX_SLOTS = 10_000


def fire(schedule: DjangoTask | str, /, *, backend: str | None = None) -> TaskResult:
    """Enqueue the task for a schedule's next slot (its next scheduled time), as a worker does when the slot is due.

    The function can read this slot from `context.slot`, and the previously fired one from `context.previous_slot`.
    Calling this again fires the following slot, even if the task has not finished.

    Args:
        schedule: a function that has one schedule, or the name of a schedule.
        backend: the alias in TASKS; defaults to the function's backend, or to "default".

    Returns:
        The result of the enqueued task. Call `run_all()` to run it.

    Raises:
        ScheduleError: no schedule matches, more than one matches, or the schedule starts no task.
    """
    all_schedules = fireable_schedules(backend_alias(schedule, backend))
    matches = _filter_schedules(all_schedules, schedule)
    if len(matches) > 1 and len({match.name for match in matches}) == 1:
        raise ScheduleError(f"several shards have the schedule {matches[0].name!r}. Pass backend=, or use fire_all().")
    if len(matches) != 1:
        names = ", ".join(repr(candidate.name) for candidate in matches or all_schedules) or "none"
        problem = (
            "has several schedules; pass one of these names" if matches else "has no schedule; the known schedules are"
        )
        raise ScheduleError(f"{_function_path(schedule)!r} {problem}: {names}.")
    slot = matches[0].next_slot()
    if slot is None:
        raise ScheduleError(f"the schedule {matches[0].name!r} has no next slot: it is paused or has ended.")
    for _, result in matches[0].take([slot]):
        return result
    raise ScheduleError(
        f"the schedule {matches[0].name!r} started no task: an equal one is waiting, or an argument's row was deleted."
    )


def fire_all(
    schedule: DjangoTask | str | None = None,
    /,
    *,
    until: datetime | timedelta | float,
    since: datetime | None = None,
    backend: str | None = None,
) -> list[Fired]:
    """Enqueue a task for every slot (scheduled time) up to `until`.

    This behaves as if each task finished before the next slot was due. Jitter is ignored.

    Args:
        schedule: fire only the slots of this function, or of the schedule with this name.
        until: the time of the last possible slot, or its offset from `since` in seconds or as a timedelta.
        since: start from this time, which may be in the past or in the future. By default each schedule resumes after
            its last slot, or starts now if it has never fired.
        backend: the alias in TASKS; defaults to the function's backend, or to "default".

    Returns:
        Each slot with its task, in chronological order. `run_all()` runs the tasks.

    Raises:
        ScheduleError: a schedule has more than 10,000 slots in that time.
    """
    matches = _filter_schedules(fireable_schedules(backend_alias(schedule, backend)), schedule)
    limit = parse_time_or_duration(until, "until")
    end = to_utc(limit) if isinstance(limit, datetime) else to_utc(since or timezone.now()) + limit
    if since is not None:
        for fireable in matches:
            fireable.go_to(to_utc(since))
    slots = [(match, _slots_until(match, end)) for match in matches]
    return sorted(
        (fired for match, due_slots in slots if due_slots for fired in match.take(due_slots)),
        key=lambda fired: fired[0],
    )


def assert_scheduled(
    task: DjangoTask | str,
    when: Times | Sequence[Times] | None = None,
    /,
    *args: Any,
    backend: str | None = None,
    **kwargs: Any,
) -> None:
    """Assert that `task` has a schedule, whether declared in code, set at run time or created in the admin.

    Args:
        when: anything that `@task(schedule=...)` accepts, such as `cron()`, a cron line or a timedelta. For a list, the
            function must have each of the schedules.
        args, kwargs: the expected arguments, if any. Pass them by position or by keyword, just as the schedule does.

    Raises:
        AssertionError: the assertion fails. The message lists the function's schedules.
        ScheduleError: `when` is not a valid schedule.
    """
    __tracebackhide__ = True
    recurrences = () if when is None else to_recurrences(when)
    for recurrence in recurrences or (None,):
        _assert_has_schedule(task, recurrence, args, kwargs, backend)


def _assert_has_schedule(
    task: DjangoTask | str, when: Recurrence | None, args: tuple[Any, ...], kwargs: dict[str, Any], backend: str | None
) -> None:
    __tracebackhide__ = True
    path = _function_path(task)
    matches = [schedule for schedule in fireable_schedules(backend_alias(task, backend)) if schedule.function == path]
    if when is not None:
        args, kwargs = args or tuple(when.args), kwargs or dict(when.kwargs)
    encoded = encode_call(registry.known(path), args, kwargs, max_bytes=50_000_000)
    arguments = {"args": encoded.args, "kwargs": encoded.kwargs} if args or kwargs else None
    if not any(_schedule_matches(schedule, when, arguments) for schedule in matches):
        any_schedule = f"a schedule with {arguments}" if arguments else "a schedule"
        expected = _format_recurrence(when, arguments) if when else any_schedule
        listing = "".join(
            f"\n  {schedule.name}: {_format_recurrence(schedule.recurrence, schedule.arguments)}"
            for schedule in matches
        )
        raise AssertionError(f"{path} should have {expected}. It has {f'these:{listing}' if matches else 'none.'}")


def _schedule_matches(schedule: FireableSchedule, when: Recurrence | None, arguments: dict[str, Any] | None) -> bool:
    has_times = when is None or _normalize_recurrence(schedule.recurrence) == _normalize_recurrence(when)
    return has_times and (arguments is None or arguments.items() <= schedule.arguments.items())


def _function_path(schedule: DjangoTask | str) -> str:
    return schedule.module_path if isinstance(schedule, DjangoTask) else schedule  # type: ignore[misc]


def _filter_schedules(schedules: Sequence[FireableSchedule], target: DjangoTask | str | None) -> list[FireableSchedule]:
    """Return the schedules of a function, or the schedule with a given name, or all of them if `target` is None."""
    if target is None:
        return list(schedules)
    if isinstance(target, str):
        named = [schedule for schedule in schedules if schedule.name == target]
        return named or [schedule for schedule in schedules if schedule.given_name == target]
    return [schedule for schedule in schedules if schedule.function == target.module_path]


def _slots_until(schedule: FireableSchedule, end: datetime) -> list[datetime]:
    first = schedule.next_slot()
    if first is None:
        return []
    slots = takewhile(lambda slot: slot <= end, chain([first], schedule.recurrence.upcoming(first)))
    due_slots = list(islice(slots, MAX_SLOTS + 1))
    if len(due_slots) > MAX_SLOTS:
        raise ScheduleError(
            f"the schedule {schedule.name!r} has more than {MAX_SLOTS:,} slots up to {end}: use an earlier `until`."
        )
    return due_slots


def _normalize_recurrence(when: Recurrence) -> Recurrence:
    start, end = (None if moment is None else to_utc(moment) for moment in (when.start, when.end))
    line, tz = when.line and validate_cron_line(when.line), when.tz or settings.TIME_ZONE
    return replace(when, line=line, tz=tz, start=start, end=end, name="", args=(), kwargs={})


def _format_recurrence(when: Recurrence, arguments: dict[str, Any] | None) -> str:
    """Describe a recurrence in one line, with the options that differ from their defaults."""
    values = {name: getattr(when, name) for name in _OPTION_DEFAULTS}
    options = [f", {name}={value}" for name, value in values.items() if value != _OPTION_DEFAULTS[name]]
    rule = f"cron {when.line!r}" if when.line else f"every {when.interval}"
    return "".join([rule, *options, f" with {arguments}" if arguments and any(arguments.values()) else ""])


#: The default values of the options that `_format_recurrence` shows.
_OPTION_DEFAULTS = {"tz": "", "start": None, "end": None, "missed": 1, "overlaps": False, "jitter": timedelta()}
