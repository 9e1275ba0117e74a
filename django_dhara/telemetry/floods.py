"""Decides which failures a worker reports one by one, and which it only counts.

The decision holds for the log, the mail to `ADMINS` and Sentry alike. Each error is counted by itself, so a flood of
one cannot hide another. Signals are sent for every task regardless.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from time import monotonic
from typing import Any, NamedTuple

from django.dispatch import Signal
from django.utils.log import AdminEmailHandler

from django_dhara import signals
from django_dhara.compat import BaseTaskBackend
from django_dhara.telemetry.log_events import Event

#: How many failures with one error are reported at once. While a worker has more than `MANY_ERRORS` different ones,
#: only the first of each is, because Sentry's client drops events if 100 are waiting.
FIRST_REPORTS, MANY_ERRORS = 3, 10
#: The seconds before the first count of a flood, the factor by which that pause grows, and its maximum.
PAUSE_SECONDS, PAUSE_FACTOR, MAX_PAUSE_SECONDS = 60.0, 5, 3600.0
#: A flood has ended when its error has not occurred for this long.
QUIET_SECONDS = 300.0
#: If there are more different errors than this, the flood that has been quiet for longest is ended early.
MAX_FLOODS = 1000

#: Sent by `send_report()`, for error trackers. Arguments: `event`, `fields`.
reported = Signal()

#: The logger to which Django writes a record for each DEAD task.
TASKS_LOGGER = BaseTaskBackend.__module__.partition(".backends")[0]


class Failure(NamedTuple):
    """What the failures of one flood have in common."""

    #: The event that reports their count.
    event: Event
    function: str
    error_class: str
    fingerprint: str


@dataclass(slots=True)
class _Flood:
    reports_left: int
    count_at: float
    seen_at: float = 0.0
    pause: float = PAUSE_SECONDS
    #: The failures since the last report, and the task that had the latest of them.
    count: int = 0
    task_id: str = ""


class Floods:
    """The errors that one worker has seen lately. A signal thread that was replaced may still call these methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: The flood that has been quiet for longest comes first.
        self._floods: dict[Failure, _Flood] = {}

    def add(self, failure: Failure, task_id: str) -> bool:
        """Note a failure. Return True if it was counted, and False if the caller must report it."""
        now, counts = monotonic(), []
        with self._lock:
            reports = FIRST_REPORTS if len(self._floods) < MANY_ERRORS else 1
            flood = self._floods[failure] = self._floods.pop(failure, _Flood(reports, now + PAUSE_SECONDS))
            flood.seen_at, flood.task_id = now, task_id
            if is_counted := not flood.reports_left:
                flood.count += 1
            else:
                flood.reports_left -= 1
            if len(self._floods) > MAX_FLOODS:
                oldest = next(iter(self._floods))
                counts.append(_take_count(oldest, self._floods.pop(oldest)))
        _report_counts(counts)
        return is_counted

    def report_counts(self, *, is_final: bool = False) -> None:
        """Report the counts that are due, or all of them if the worker is stopping."""
        now, counts = monotonic(), []
        with self._lock:
            for failure, flood in list(self._floods.items()):
                if is_final or now >= flood.seen_at + QUIET_SECONDS:
                    counts.append(_take_count(failure, self._floods.pop(failure)))
                elif flood.count and now >= flood.count_at:
                    flood.pause = min(flood.pause * PAUSE_FACTOR, MAX_PAUSE_SECONDS)
                    flood.count_at = now + flood.pause
                    counts.append(_take_count(failure, flood))
        _report_counts(counts)


def _take_count(failure: Failure, flood: _Flood) -> dict[str, Any]:
    count, flood.count = flood.count, 0
    return {**failure._asdict(), "count": count, "task_id": flood.task_id}


def _report_counts(counts: list[dict[str, Any]]) -> None:
    for fields in counts:
        if fields["count"]:
            send_report(**fields)


def send_report(event: Event, **fields: Any) -> None:
    """Report something that stands for several failed tasks to the log, to `ADMINS` and to error trackers."""
    signals.send_signal(reported, None, event=event, fields=fields)
    log_report(event, **fields)


def log_report(event: Event, *, exc_info: BaseException | None = None, **fields: Any) -> None:
    """Log an event. An ERROR also goes to the handlers that would have got the records of DEAD tasks."""
    event.log(exc_info=exc_info, **fields)
    logger = logging.getLogger(TASKS_LOGGER)
    if event.level < logging.ERROR or not logger.isEnabledFor(event.level):
        return
    reached = {_destination(handler) for handler in handlers_of(event.logger) if event.is_enabled}
    record = event.build_record(exc_info, fields)
    for handler in handlers_of(logger):
        if _destination(handler) not in reached:
            handler.handle(record)


def handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    """Yield the handlers that get a logger's records of the level ERROR."""
    while logger is not None:
        yield from (handler for handler in logger.handlers if handler.level <= logging.ERROR)
        logger = logger.parent if logger.propagate else None


def _destination(handler: logging.Handler) -> object:
    """Return a value that is equal for two handlers that write to the same place."""
    if getattr(handler, "stream", None) in (sys.stdout, sys.stderr):
        return "terminal"
    return type(handler) if isinstance(handler, AdminEmailHandler) else getattr(handler, "baseFilename", handler)
