"""Interprets the values of `context.progress()`, for the admin and for a site's users."""

from __future__ import annotations

import json
from typing import Any, NamedTuple, TypeGuard

#: The maximum length of a progress value, as JSON, that is interpreted.
MAX_PROGRESS_LENGTH = 2000


class Reported(NamedTuple):
    """The known parts of a progress value."""

    #: The percentage completed, from 0 to 100, or None if it is unknown.
    percent: float | None = None
    done: float | None = None
    total: float | None = None
    message: str = ""
    #: The number of items that have failed.
    failed: int = 0


def parse_value(text: str | None) -> Reported:
    """Parse the JSON saved by `context.progress()`. Unknown keys and invalid values are ignored."""
    if text is None or len(text) > MAX_PROGRESS_LENGTH:
        return Reported()
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return Reported()
    if isinstance(value, str):
        return Reported(message=value)
    return _parse_dict(value) if isinstance(value, dict) else Reported(_to_percent(value))


def _parse_dict(value: dict[str, Any]) -> Reported:
    message = next((value[key] for key in ("message", "step") if isinstance(value.get(key), str)), "")
    failed = max(int(value["failed"]), 0) if _is_number(value.get("failed")) else 0
    for done_key, total_key in (("done", "of"), ("done", "total"), ("current", "total")):
        done, total = value.get(done_key), value.get(total_key)
        if _is_number(done) and _is_number(total) and total > 0:
            return Reported(float(min(max(done / total, 0.0), 1.0)) * 100, done, total, message, failed)
    percent = value.get("percent")
    percent = float(percent) if _is_number(percent) and 0 <= percent <= 100 else None
    return Reported(percent, message=message, failed=failed)


def _to_percent(value: object) -> float | None:
    """Interpret a number up to 1 as a fraction, and a larger number up to 100 as a percentage."""
    if not _is_number(value) or not 0 <= value <= 100:
        return None
    return float(value * 100 if value <= 1 else value)


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e15
