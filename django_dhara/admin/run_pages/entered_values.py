"""Gives the times in an argument from a form a time zone, and checks its model instances, at any depth."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

from django.conf import settings

from django_dhara.access.chosen_rows import check_rows, map_parts
from django_dhara.encoding.user_text import make_aware


def complete(value: Any, previous: Any, check: Callable[[Any], None] = check_rows) -> Any:
    """Return the value with aware times, unless `previous` has only naive ones. The value may be changed in place."""
    old_times: list[datetime] = []

    def note(part: Any) -> Any:
        if isinstance(part, datetime):
            old_times.append(part)
        return part

    def visit(part: Any) -> Any:
        return make_aware(part) if _is_naive(part) and needs_zone else part

    map_parts(previous, note)
    needs_zone = settings.USE_TZ and (isinstance(value, datetime) or {*map(_is_naive, old_times)} != {True})
    value = map_parts(value, visit)
    check(value)
    return value


def _is_naive(value: object) -> bool:
    return isinstance(value, datetime) and value.tzinfo is None
