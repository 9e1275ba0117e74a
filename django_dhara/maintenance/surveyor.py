"""Keeps up the survey of `stats/survey.py` while complete scans are slow. At other times, it hardly does anything."""

from __future__ import annotations

from math import inf
from threading import Thread
from time import monotonic
from typing import TYPE_CHECKING

import psycopg

from django_dhara.conf import Options
from django_dhara.database.session import Busy, Disconnected, Session
from django_dhara.database.sql import Execute
from django_dhara.database.turns import take_turn
from django_dhara.stats import survey
from django_dhara.telemetry import log_lines
from django_dhara.worker.service import Service

if TYPE_CHECKING:
    from django_dhara.worker import Worker

#: A scan of the waiting or running tasks is slow if it takes longer than this.
SLOW_SECONDS = 0.025
#: The pause between two scans, as a multiple of a scan's duration, and its bounds.
PAUSE_RATIO, MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 500, 30.0, 1800.0
#: How often a process that knows of no survey looks for one.
IDLE_SECONDS = 60.0


class Surveyor(Service):
    """Reads the survey, and takes turns at renewing it on another thread.

    Args:
        worker: this process's worker, if it has one. It is told of the survey, and adds its tasks and lanes to it.
    """

    def __init__(self, options: Options, worker: Worker | None = None) -> None:
        self._options, self._worker = options, worker
        self.due_at, self._ticked_at = monotonic() + IDLE_SECONDS, -inf
        self._has_met_slow_scan = False
        self._thread: Thread | None = None
        self.survey: survey.Survey | None = None

    def record_check_in(self, seconds: float) -> None:
        """Called with the duration of each of the reaper's check-ins. A slow one may be due to an old snapshot."""
        if seconds > SLOW_SECONDS:
            self._has_met_slow_scan = True
            self.due_at = min(self.due_at, self._ticked_at + self._options.renew_seconds)

    def tick(self, execute: Execute) -> None:
        self.survey = survey.read(execute)
        if self._worker:
            self._serve_worker(execute, self._worker)
        is_wanted = self.survey or (self._has_met_slow_scan and survey.is_needed(execute))
        self._ticked_at, self._has_met_slow_scan = monotonic(), False
        self.due_at = self._ticked_at + (self._options.renew_seconds if is_wanted else IDLE_SECONDS)
        if is_wanted and not (self._thread and self._thread.is_alive()):
            self._start_scan_if_due(execute)

    def _serve_worker(self, execute: Execute, worker: Worker) -> None:
        lanes = worker.adapt_to_survey(self.survey.lanes if self.survey else None)
        if self.survey:
            load = worker.get_state().load
            count = load.running + load.waiting + load.ended
            survey.store_report(execute, worker.id, count, lanes, self._options.lease_seconds)

    def _start_scan_if_due(self, execute: Execute) -> None:
        if take_turn(execute, "survey", self.survey.pause if self.survey else MIN_PAUSE_SECONDS):
            self._thread = Thread(target=self._scan, name="dhara-survey", daemon=True)
            try:
                self._thread.start()
            except RuntimeError as error:
                log_lines.SERVICE_WAITS.log_throttled("thread", service="dhara survey", reason=error)

    def _scan(self) -> None:
        session = Session(self._options.database, "dhara survey", deadline_seconds=MAX_PAUSE_SECONDS / 10)
        try:
            session.open()
            result, seconds = survey.scan(session.execute, self.survey)
            pause = min(max(PAUSE_RATIO * seconds, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
            is_worthwhile = seconds > SLOW_SECONDS and survey.has_old_snapshot(session.execute)
            survey.store(session.execute, result, pause if is_worthwhile else 0.0)
        except (Busy, Disconnected, psycopg.Error) as error:
            log_lines.SERVICE_WAITS.log_throttled(type(error).__name__, service=session.name, reason=error)
        finally:
            session.close()
