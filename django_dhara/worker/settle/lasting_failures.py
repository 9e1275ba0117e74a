"""Reports an error long before its task is DEAD; see the option `REPORT_AFTER_FAILURES`.

Whether a function counts as failing depends on the runs of all workers, which are saved every ten seconds. So a worker
keeps its latest failure with each error for a while, and asks the database.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from time import monotonic

from django_dhara.database import turns
from django_dhara.database.sql import Execute
from django_dhara.run.announcements import Call, FailureReport, HeldException
from django_dhara.run.state import Run
from django_dhara.states import QUEUED, Failed, Outcome, State, TimedOut
from django_dhara.stats import Recorder, failures
from django_dhara.stats.rules import FAILED_RUNS

#: How often the failures are checked, and for how long each of them is.
CHECK_SECONDS, KEEP_SECONDS = 10.0, 25.0
#: An error that lasts is reported again after an hour. A worker that has started since the last report may have new
#: code, so it waits for only a minute.
MIN_GAP_SECONDS, MAX_GAP_SECONDS = 60.0, 3600.0
#: How long a worker ignores an error after it has been reported, by any worker.
IGNORE_SECONDS = 600.0

_FAILURES = f"/* dhara:failures */ SELECT {failures.REAL_FAILURES} FROM dhara_task AS task WHERE id = %(id)s"


@dataclass(slots=True)
class _Candidate:
    """The latest failure with one error."""

    report: FailureReport
    at: float
    #: The number of such failures on this worker.
    count: int
    #: Whether it is checked at once. Until then, its exception keeps the function's local variables.
    is_urgent: bool


class LastingFailures:
    """Decides which of a worker's failed runs to report.

    Args:
        threshold: the number of a task's failures at which it is reported, or 0 to report nothing.
    """

    def __init__(self, threshold: int, recorder: Recorder, run_on_signal_thread: Callable[..., None]) -> None:
        self._threshold, self._recorder, self._run_on_signal_thread = threshold, recorder, run_on_signal_thread
        self._candidates: dict[str, _Candidate] = {}
        self._ignored_until: dict[str, float] = {}
        self._started_at = monotonic()
        self.due_at = inf

    def add(self, run: Run, outcome: Outcome, state: State, raised: HeldException | None) -> list[Call]:
        """Consider a settled run, and take over its exception.

        Returns:
            The calls that free what is no longer needed. They must follow the run's signals.
        """
        release: list[Call] = [raised.forget] if raised else []
        if not (self._threshold and state in QUEUED and isinstance(outcome, Failed | TimedOut)):
            return release
        key, now = f"{run.alias} {run.claim.function} {outcome.error.fingerprint}", monotonic()
        earlier = self._candidates.get(key)
        if outcome.is_requested or now < self._ignored_until.get(key, 0.0) or (earlier and earlier.is_urgent):
            return release
        count = earlier.count + 1 if earlier else 1
        is_urgent = count == FAILED_RUNS or run.claim.failures + 1 >= self._threshold
        self._candidates[key] = _Candidate(FailureReport(run, outcome, state, raised), now, count, is_urgent)
        self.due_at = min(self.due_at, now if is_urgent else now + CHECK_SECONDS)
        return ([] if is_urgent else release) + ([earlier.report.forget] if earlier else [])

    def check_if_due(self, execute: Execute) -> None:
        if monotonic() >= self.due_at:
            self.check(execute)

    def check(self, execute: Execute) -> None:
        """Report the errors that have turned out to last."""
        now = monotonic()
        self.due_at = now + CHECK_SECONDS if self._candidates else inf
        self._ignored_until = {key: until for key, until in self._ignored_until.items() if until > now}
        for key, candidate in list(self._candidates.items()):
            if candidate.is_urgent and self._has_failed_often(execute, candidate.report.run):
                self._report(execute, key)
        self._report_failing_functions(execute)
        for key, candidate in list(self._candidates.items()):
            if now > candidate.at + KEEP_SECONDS:
                self._run_on_signal_thread(self._candidates.pop(key).report.forget)
            elif candidate.is_urgent:
                candidate.is_urgent = False
                self._run_on_signal_thread(candidate.report.clear_locals)

    def _has_failed_often(self, execute: Execute, run: Run) -> bool:
        """The claim's count includes deliberate retries, and a durable task may have reset it since."""
        return any(count >= self._threshold for (count,) in execute(_FAILURES, {"id": run.claim.id}))

    def _report_failing_functions(self, execute: Execute) -> None:
        if not (reports := {key: candidate.report for key, candidate in self._candidates.items()}):
            return
        self._recorder.flush(execute)
        runs = [report.run for report in reports.values()]
        failing = failures.find_failing(execute, runs[0].alias, {run.claim.function for run in runs})
        for key, report in reports.items():
            function = failing.get(report.run.claim.function)
            groups = {(each.error_class, each.fate) for each in function.sample} if function else ()
            if (report.outcome.error.class_path, "unfinished") in groups:  # a dead task has its own report
                self._report(execute, key)

    def _report(self, execute: Execute, key: str) -> None:
        now = monotonic()
        has_turn = turns.take_turn(execute, key, min(max(now - self._started_at, MIN_GAP_SECONDS), MAX_GAP_SECONDS))
        report, self._ignored_until[key] = self._candidates.pop(key).report, now + IGNORE_SECONDS
        self._run_on_signal_thread(*([report.send] if has_turn else []), report.forget)
