"""Enforces `MAX_CHILD_MEMORY_MB`. The limit of a whole worker is in `maintenance/memory_limit.py`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from django_dhara.health import memory
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.conf import Options

MEGABYTE = 1024 * 1024


def child_limits(options: Options) -> dict[str, Any]:
    """Return the arguments of `ProcessExecutor` that decide when a child is replaced."""
    is_too_large = partial(is_child_too_large, options.max_child_memory_mb) if options.max_child_memory_mb else None
    return {"max_tasks": options.max_tasks_per_child, "is_too_large": is_too_large}


def is_child_too_large(limit: int, pid: int) -> bool:
    """Return whether a child process uses more than `limit` megabytes, and log that it will be replaced."""
    used = memory.resident_of(pid)
    if used is None and memory.resident() is None:
        log_lines.MEMORY_UNKNOWN.log_throttled("child", option="MAX_CHILD_MEMORY_MB")
    if used is None or used <= limit * MEGABYTE:
        return False
    log_lines.CHILD_MEMORY_LIMIT.log_throttled(limit, child=pid, used=used // MEGABYTE, limit=limit)
    return True
