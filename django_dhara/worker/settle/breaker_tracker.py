"""Applies the outcomes of a worker's runs to their breakers, and announces the keys that open or close."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial, reduce
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.database import turns
from django_dhara.database.sql import Execute
from django_dhara.limits import breaker_tasks, breakers
from django_dhara.limits.breakers import BreakerState, RunResult
from django_dhara.limits.claim_planner import waiting_lanes
from django_dhara.limits.keys import split_key, split_line
from django_dhara.run import announcements
from django_dhara.run.announcements import FailureReport, HeldException
from django_dhara.run.state import Run
from django_dhara.states import EXPECTED, FINAL, Discarded, Failed, HandedBack, Outcome, Snoozed, State, TimedOut
from django_dhara.stats.record import Event, Recorder
from django_dhara.tasks import registry
from django_dhara.worker.settle.lasting_failures import MAX_GAP_SECONDS, MIN_GAP_SECONDS

if TYPE_CHECKING:
    from django_dhara.worker.runs import ClaimedRuns

#: The pause after each step of giving up on tasks, as a multiple of the time that the step took.
PAUSE_RATIO = 4.0


class BreakerTracker:
    """Collects what settled runs say about their breakers' keys, and writes it before the worker's next claim.

    If that write fails, the results are dropped. Later failures or another probe make up for them.

    Args:
        on_dead: called with the tasks that a breaker has made DEAD.
    """

    def __init__(self, runs: ClaimedRuns, recorder: Recorder, on_dead: Callable[[list[UUID]], None]) -> None:
        self._runs, self._recorder, self._on_dead = runs, recorder, on_dead
        self._worker, self._backend, self._alias, self._options = runs.origin
        self._results: dict[str, list[RunResult]] = {}
        #: The latest failure of each key without `per`, in case it opens the key.
        self._reports: dict[str, FailureReport] = {}
        #: The keys whose probes still fail after their `give_up_after`.
        self._overdue: dict[str, breaker_tasks.Overdue] = {}
        self._giving_up: Iterator[list[breaker_tasks.DeadTask]] | None = None
        self._give_up_at = 0.0
        #: For each key whose first dead tasks have just been reported, the number of those that have followed.
        self._further_dead = Counter[str]()

    @property
    def due_at(self) -> float:
        return 0.0 if self._results else self._give_up_at if self._overdue or self._giving_up else inf

    def add(self, run: Run, outcome: Outcome, state: State, raised: HeldException | None = None) -> None:
        """Consider a settled run of a task with limits."""
        claim = run.claim
        if isinstance(outcome, HandedBack) or not (registry.breakers or claim.probes):
            return
        facts = state is State.COMPLETED, state in FINAL, isinstance(outcome, Snoozed) and outcome.has_progressed
        for key in split_line(claim.line or ""):
            (name, value), is_probe = split_key(key), key in (claim.probes or ())
            if not (is_probe or name in registry.breakers):
                continue
            result = RunResult(claim.id, claim.attempted_at.timestamp(), is_probe, *facts)
            if isinstance(outcome, Snoozed):
                result = result._replace(has_snoozed=key in outcome.passed_breakers)
            elif isinstance(outcome, Failed | TimedOut | Discarded) and key in outcome.error.breakers:
                result = result._replace(error=outcome.error, fifo_lease=_fifo_lease(run, value))
                if not value:
                    # The task may also have a breaker with `per`, but this outage is not expected.
                    fingerprint = outcome.error.fingerprint.removeprefix(EXPECTED)
                    result = result._replace(error=replace(outcome.error, fingerprint=fingerprint))
                    self._forget_report(key)
                    self._reports[key] = FailureReport(run, outcome, state, raised)
            self._results.setdefault(key, []).append(result)

    def tick(self, execute: Execute) -> None:
        self.write(execute)
        if (self._overdue or self._giving_up) and monotonic() >= self._give_up_at:
            self._give_up_step(execute)

    def write(self, execute: Execute) -> None:
        """Change the keys' rows. If another worker has changed one first, its results are kept for the next call."""
        if not self._results:
            return
        results, self._results = self._results, {}
        now, stored = breakers.read(execute, self._alias, results)
        keys = [key for key in results if key in stored or any(each.error for each in results[key])]
        old = {key: stored.get(key, BreakerState()) for key in keys}
        new = {key: reduce(lambda state, result: state.after(result, now), results[key], old[key]) for key in keys}
        missed = breakers.write(execute, self._alias, {key: new[key] for key in keys if new[key] != old[key]}, now)
        if missed is None:
            return
        self._results = {key: results[key] for key in missed}
        for key in keys:
            if key not in missed:
                self._follow_up(execute, key, old[key], new[key], results[key], now)
                self._forget_report(key)

    def _follow_up(
        self, execute: Execute, key: str, old: BreakerState, new: BreakerState, results: list[RunResult], now: datetime
    ) -> None:
        if new.opened_at and not all(map(new.is_probe, results)):
            self._runs.hand_back_waiting()  # they may have been claimed before the key opened
        if bool(old.opened_at) != bool(new.opened_at):
            report = self._reports.get(key) if new.opened_at else None
            if report and not turns.take_turn(execute, f"{self._alias} breaker {key}", MIN_GAP_SECONDS):
                report = None
            arguments = self._backend, self._alias, key, new, old.open_seconds(now), report
            self._runs.run_on_signal_thread(partial(announcements.announce_breaker, *arguments))
        limit = registry.breakers.get(split_key(key)[0])
        seconds = (limit and limit.give_up_after) or inf
        for probe in filter(new.confirms_outage, results) if new.open_seconds(now) >= seconds else ():
            # The oldest task of a `fifo` key is its only probe, so the failures of its predecessor do not count.
            if probe.fifo_lease is None or probe.fifo_lease >= breakers.FAILED_PROBES:
                is_only_one_tried = (probe.fifo_lease or 0) > breakers.THRESHOLD
                self._overdue[key] = breaker_tasks.Overdue(seconds, probe.task_id if is_only_one_tried else None)

    def _forget_report(self, key: str) -> None:
        if report := self._reports.pop(key, None):
            self._runs.run_on_signal_thread(report.forget)

    def _give_up_step(self, execute: Execute) -> None:
        started_at, batches, self._giving_up = monotonic(), self._giving_up or self._give_up(execute), None
        if (dead := next(batches, None)) is not None:
            self._giving_up = batches
            self._announce_dead(execute, dead)
        else:
            for key, count in (+self._further_dead).items():
                self._runs.run_on_signal_thread(partial(announcements.report_given_up, key, count, is_error=True))
            self._further_dead.clear()
        self._give_up_at = monotonic() + (monotonic() - started_at) * PAUSE_RATIO

    def _give_up(self, execute: Execute) -> Iterator[list[breaker_tasks.DeadTask]]:
        overdue, self._overdue = self._overdue, {}
        for lane, is_paused in waiting_lanes(execute, self._alias).items():
            task = registry.known(lane.function)
            if not is_paused and (task is None or any(limit.give_up_after for limit in getattr(task, "limits", ()))):
                yield from breaker_tasks.give_up(execute, self._alias, lane, overdue, self._worker)

    def _announce_dead(self, execute: Execute, tasks: list[breaker_tasks.DeadTask]) -> None:
        for task in tasks:
            self._recorder.add(Event(self._alias, task.queue, task.function, "dead"))
        if ids := [task.id for task in tasks]:
            self._runs.run_on_signal_thread(
                partial(announcements.announce_given_up, self._backend, self._options.database, ids)
            )
            self._on_dead(ids)
        for key, count in Counter(task.key for task in tasks).items():
            if key in self._further_dead:
                self._further_dead[key] += count
                continue
            is_report = not split_key(key)[1] and turns.take_turn(execute, f"{self._alias} dead {key}", MAX_GAP_SECONDS)
            self._runs.run_on_signal_thread(partial(announcements.report_given_up, key, count, is_error=is_report))
            if is_report:
                self._further_dead[key] = 0


def _fifo_lease(run: Run, value: str) -> int | None:
    """Return the run's lease number if all tasks of its function with this breaker key wait in one `fifo` line."""
    limits = getattr(run.task, "limits", ())
    is_one_line = limits and limits[0].fifo and split_key(split_line(run.claim.line or "")[0])[1] in ("", value)
    return run.claim.lease if is_one_line else None
