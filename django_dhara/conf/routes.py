"""The `ROUTES` option, which assigns a queue and a priority to functions whose names match a pattern."""

from __future__ import annotations

import json
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

_FORMAT_ERROR = "must be a dict such as {'shop.tasks.send_*': {'queue_name': 'mail', 'priority': 5}}"


class Route(NamedTuple):
    """The queue and priority for functions that match a pattern. A value of None leaves that option unchanged."""

    pattern: str
    queue_name: str | None = None
    priority: int | None = None


def parse(given: Any) -> tuple[Route, ...]:
    """Parse the value of `ROUTES`, which is a dict, or a JSON string if it comes from the environment.

    Raises:
        ValueError: the value is invalid. The message describes the expected format.
    """
    try:
        routes = dict(json.loads(given) if isinstance(given, str) else given)
    except (RecursionError, TypeError, ValueError):
        raise ValueError(_FORMAT_ERROR) from None
    return tuple(_parse_route(pattern, options) for pattern, options in routes.items())


def _parse_route(pattern: object, target: object) -> Route:
    if not isinstance(pattern, str) or not isinstance(target, Mapping | str):
        raise ValueError(_FORMAT_ERROR)
    options = {"queue": target} if isinstance(target, str) else dict(target)
    queue, priority = options.pop("queue_name", options.pop("queue", None)), options.pop("priority", None)
    if options:
        raise ValueError(f"may only set queue_name and priority for {pattern!r}")
    if queue is not None and not (isinstance(queue, str) and queue):
        raise ValueError(f"must specify a queue name for {pattern!r}")
    if priority is not None and not (type(priority) is int and -100 <= priority <= 100):
        raise ValueError(f"must set the priority to a whole number between -100 and 100 for {pattern!r}")
    return Route(pattern, queue, priority)


def options_for(name: str, routes: tuple[Route, ...]) -> dict[str, Any]:
    """Return the options set by the first route that matches the function name."""
    route = next((candidate for candidate in routes if fnmatchcase(name, candidate.pattern)), Route(name))
    return {option: value for option, value in route._asdict().items() if option != "pattern" and value is not None}
