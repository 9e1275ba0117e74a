"""The operations on tasks, and the validation of their arguments."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Literal

from django_dhara.durations import to_seconds
from django_dhara.tasks.backends import dhara_backends
from django_dhara.tasks.options import check_queue

#: The operations that can be applied to tasks. `copy` reruns a task as a new one, and `snooze` delays a task.
Verb = Literal[
    "cancel",
    "revive",
    "retry_from",
    "run_now",
    "skip_sleep",
    "copy",
    "change_queue",
    "change_priority",
    "snooze",
    "delete",
]

#: The longest delay for `snooze`: ten years, in seconds.
MAX_SNOOZE = 10 * 365 * 86_400.0
#: The operations that can spread their tasks over a duration, and its maximum in seconds.
SPREAD_VERBS, MAX_SPREAD = ("revive", "run_now"), 30 * 86_400


def check_arguments(verb: Verb, arguments: Mapping[str, object]) -> dict[str, Any]:
    """Validate the arguments of an operation, and convert numbers that were passed as strings.

    Raises:
        ValueError: an argument is missing, unknown or invalid, such as a queue that no backend has.
    """
    if verb == "revive" and isinstance(accepts := arguments.get("accept_changes"), bool):
        others = {name: value for name, value in arguments.items() if name != "accept_changes"}
        return check_arguments(verb, others) | ({"accept_changes": True} if accepts else {})
    if verb in SPREAD_VERBS and set(arguments) == {"spread"}:  # it becomes the plan of `transitions.spread_all()`
        plan = given if isinstance(given := arguments["spread"], dict) else {"seconds": parse_spread(given)}
        return {"spread": plan} if plan["seconds"] else {}
    if verb == "cancel" and set(arguments) == {"subtasks"}:
        return {"subtasks": clean_subtasks(arguments["subtasks"])}
    checks: Mapping[str, tuple[str, Callable[[object], object]]] = {
        "change_queue": ("queue", _clean_queue),
        "change_priority": ("priority", _clean_priority),
        "snooze": ("seconds", _clean_seconds),
        "retry_from": ("step", _clean_step),
        "skip_sleep": ("step", _clean_step),
    }
    name, check = checks.get(verb, ("", None))
    if set(arguments) != ({name} if check else set()):
        raise ValueError(f"{verb} takes {name or 'no argument'}, not {', '.join(sorted(arguments)) or 'nothing'}.")
    return {name: check(arguments[name])} if check else {}


def parse_spread(value: object) -> float:
    """Convert a number of seconds, a timedelta or text such as "10m" to seconds, or raise ValueError."""
    from django_dhara.encoding.user_text import read_duration

    with suppress(ValueError, OverflowError):
        seconds = to_seconds(read_duration(value.strip()) if isinstance(value, str) else value)
        if 0 <= seconds <= MAX_SPREAD:
            return round(seconds, 3)
    raise ValueError(f"the spread must be a duration of up to 30 days, such as 10m or 2h, not {value!r:.60}.")


def clean_subtasks(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"subtasks must be True or False, not {value!r:.60}.")
    return value


def _clean_queue(queue: object) -> str:
    check_queue(queue, "queue")
    backends = [*dhara_backends()]
    if backends and len(backends_without_queue(str(queue))) == len(backends):
        known_queues = sorted({name for backend in backends for name in backend.queues})
        raise ValueError(
            f"no backend in TASKS has a queue named {queue!r}. Available queues: {', '.join(known_queues)}."
        )
    return str(queue)


def backends_without_queue(queue: str) -> list[str]:
    """Return the backends whose QUEUES do not include this queue. An empty QUEUES setting allows any queue."""
    return [backend.alias for backend in dhara_backends() if backend.queues and queue not in backend.queues]


def _clean_priority(priority: object) -> int:
    from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY

    number = _as_number(priority)
    if not (MIN_PRIORITY <= number <= MAX_PRIORITY and number == int(number)):
        raise ValueError(
            f"the priority must be a whole number between {MIN_PRIORITY} and {MAX_PRIORITY}, not {priority!r}."
        )
    return int(number)


def _clean_seconds(seconds: object) -> float:
    number = _as_number(seconds)
    if not 0 < number <= MAX_SNOOZE:
        raise ValueError(f"the delay must be between 0 and {MAX_SNOOZE:.0f} seconds, not {seconds!r}.")
    return number


def _clean_step(name: object) -> str:
    from django_dhara.steps.records import display_name

    if not (isinstance(name, str) and 0 < len(name) < 250 and display_name(name).isprintable()):
        raise ValueError(f"expected the name of a step, not {name!r:.250}.")
    return str.__str__(name)  # the value of an enum member, not its name


def _as_number(value: object) -> float:
    """Convert a value to a number. Returns NaN, which fails every range check, if that is not possible."""
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        return math.nan
    try:
        return float(value)
    except (ValueError, OverflowError):
        return math.nan
