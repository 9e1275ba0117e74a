"""Enforces `MAX_MEMORY_MB` and `MAX_CHILD_MEMORY_MB`."""

from __future__ import annotations

from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from django_dhara.database.sql import Execute
from django_dhara.health import memory
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.conf import Options
    from django_dhara.worker.loop import Worker

MEGABYTE = 1024 * 1024
#: How often a worker measures its memory. After a slow measurement, it pauses for a multiple of the time taken.
CHECK_SECONDS, MAX_CHECK_SECONDS, PAUSE_RATIO = 0.5, 5.0, 20


class MemoryLimit:
    """A service that drains a worker when it and its children use too much memory, so that a new worker replaces it."""

    is_waiting = False

    def __init__(self, worker: Worker) -> None:
        self._worker, self._limit = worker, worker.options.max_memory_mb
        self.due_at = 0.0

    def tick(self, execute: Execute) -> None:
        worker, began = self._worker, monotonic()
        used = memory.resident(worker.children)
        if used is not None and used > self._limit * MEGABYTE and worker.has_forks:
            used = memory.proportional(worker.children)  # this is less, but takes longer to measure
        if used is None:
            log_lines.MEMORY_UNKNOWN.log(option="MAX_MEMORY_MB")
        elif used <= self._limit * MEGABYTE:
            self.due_at = monotonic() + min(max(CHECK_SECONDS, PAUSE_RATIO * (monotonic() - began)), MAX_CHECK_SECONDS)
            return
        elif worker.has_had_tasks:
            log_lines.MEMORY_LIMIT.log(worker=worker.registration.name, used=used // MEGABYTE, limit=self._limit)
            worker.stop()
        else:  # a clean exit would hide that each new worker stops again at once
            worker.fail(
                f"it uses {used // MEGABYTE} MB before its first task, but MAX_MEMORY_MB is {self._limit}. "
                "Raise that limit, or start fewer processes"
            )
        self.due_at = inf

    def on_shortage(self) -> None:
        """Do nothing. The shortage is the server's."""

    def finish(self, execute: Execute) -> None:
        """Do nothing."""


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
