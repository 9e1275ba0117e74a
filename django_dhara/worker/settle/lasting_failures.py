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
from django_dhara.limits import breakers
from django_dhara.run.announcements import Call, FailureReport, HeldException
from django_dhara.run.state import Run
from django_dhara.states import EXPECTED, QUEUED, Error, Failed, Outcome, State, TimedOut
from django_dhara.stats import failures
from django_dhara.stats.record import Recorder
from django_dhara.stats.rules import FAILED_RUNS

#: How often the failures are checked, and for how long each of them is. A function's first failures get one such
#: interval to be cured by their retries.
CHECK_SECONDS, KEEP_SECONDS = 5.0, 25.0
#: An error that lasts is reported again after `MAX_GAP_SECONDS`. It waits only `MIN_GAP_SECONDS` if it has returned
#: after a recovery, or on a worker that has started since the last report and so may have new code.
MIN_GAP_SECONDS, MAX_GAP_SECONDS = 300.0, 3600.0

_FAILURES = f"/* dhara:failures */ SELECT {failures.REAL_FAILURES} FROM dhara_task AS task WHERE id = %(id)s"


@dataclass(slots=True)
class _Candidate:
    """The latest failure with one error."""

    report: FailureReport
    at: float
    #: The time of the first such failure on this worker, and their number.
    first_at: float
    count: int
    #: Whether its task may have failed often enough for a report.
    has_many_failures: bool
    #: Whether its exception still has the function's local variables, because a report is likely.
    has_locals: bool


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
        earlier, has_many = self._candidates.get(key), run.claim.failures + 1 >= self._threshold
        is_outranked = earlier and (earlier.has_many_failures or (earlier.has_locals and not has_many))
        is_polling = outcome.is_requested and not outcome.error.retry_cause
        is_expected = is_polling or outcome.keeps_attempt or outcome.error.fingerprint.startswith(EXPECTED)
        if is_expected or now < self._ignored_until.get(key, 0.0) or is_outranked:
            return release
        first_at, count = (earlier.first_at, earlier.count + 1) if earlier else (now, 1)
        report, has_locals = FailureReport(run, outcome, state, raised), has_many or count == FAILED_RUNS
        self._candidates[key] = _Candidate(report, now, first_at, count, has_many, has_locals)
        self.due_at = min(self.due_at, now if has_many else now + CHECK_SECONDS)
        return ([] if has_locals else release) + ([earlier.report.forget] if earlier else [])

    def check_if_due(self, execute: Execute) -> None:
        if monotonic() >= self.due_at:
            self.check(execute, min_age=CHECK_SECONDS)

    def check(self, execute: Execute, min_age: float = 0.0) -> None:
        """Report the errors that have turned out to last. For `min_age` seconds, only a task's own failures count."""
        now = monotonic()
        self.due_at = now + CHECK_SECONDS if self._candidates else inf
        self._ignored_until = {key: until for key, until in self._ignored_until.items() if until > now}
        for key, candidate in list(self._candidates.items()):
            if candidate.has_many_failures and self._has_failed_often(execute, candidate.report.run):
                self._report(execute, key)
            candidate.has_many_failures = False
        keys = [key for key, candidate in self._candidates.items() if candidate.first_at + min_age <= now]
        self._report_failing_functions(execute, keys)
        for key in self._candidates.keys() & keys:
            self._release(key, now)

    def _release(self, key: str, now: float) -> None:
        candidate = self._candidates[key]
        if now > candidate.at + KEEP_SECONDS:
            self._run_on_signal_thread(self._candidates.pop(key).report.forget)
        elif candidate.has_locals:
            candidate.has_locals = False
            self._run_on_signal_thread(candidate.report.clear_locals)

    def _has_failed_often(self, execute: Execute, run: Run) -> bool:
        """The claim's count includes deliberate retries, and a durable task may have reset it since."""
        return any(count >= self._threshold for (count,) in execute(_FAILURES, {"id": run.claim.id}))

    def _report_failing_functions(self, execute: Execute, keys: list[str]) -> None:
        if not (reports := {key: self._candidates[key].report for key in keys}):
            return
        self._recorder.flush(execute)
        runs = [report.run for report in reports.values()]
        failing = failures.find_failing(execute, runs[0].alias, {run.claim.function for run in runs})
        for key, report in reports.items():
            function = failing.get(report.run.claim.function)
            if function and any(_includes(group, report.outcome.error) for group in function.sample):
                self._report(execute, key)

    def _report(self, execute: Execute, key: str) -> None:
        now, run = monotonic(), self._candidates[key].report.run
        if _has_opened_breaker(execute, self._candidates[key].report):
            self._run_on_signal_thread(self._candidates.pop(key).report.forget)
            return
        failing_for = failures.read_failing_seconds(execute, run.alias, run.claim.function)
        gap = min(now - self._started_at, inf if failing_for is None else failing_for, MAX_GAP_SECONDS)
        has_turn = turns.take_turn(execute, key, max(gap, MIN_GAP_SECONDS))
        report, self._ignored_until[key] = self._candidates.pop(key).report, now + MIN_GAP_SECONDS
        self._run_on_signal_thread(*([report.send] if has_turn else []), report.forget)


def _includes(group: failures.FailedRuns, error: Error) -> bool:
    """Return whether a group of failed runs shows that an error lasts. A dead task has its own report."""
    if group.error_class != (error.retry_cause or error.class_path):
        return False
    return group.fate == "unfinished" or bool(error.retry_cause and group.waiting)


def _has_opened_breaker(execute: Execute, report: FailureReport) -> bool:
    """Return whether a breaker for this error has been open since the run began, and so has made the report."""
    keys, began = report.outcome.error.breakers, report.run.claim.attempted_at.timestamp()
    states = breakers.read(execute, report.run.alias, keys)[1].values() if keys else ()
    return any(each.opened_at or (each.closed_at and each.closed_at.timestamp() >= began) for each in states)
