"""W30 to W32: collected calls."""

from __future__ import annotations

import time
from collections.abc import Sequence
from statistics import mean
from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.process import Process
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.real import check_changes, cpu_seconds, orders_sql
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

COLLECTED, ONE_EACH, BATCHES = "collected calls", "one task each", "celery-batches"
_VALUES, _STEP_SECONDS = 50_000, 0.3
_UNCHANGED = "SELECT count(*) FROM bench_order WHERE changes = 0"
#: When the work began, and the number of values that were handled by then. Collected values are joined first.
_FIRST_TASKS = """
    SELECT enqueued_at, sum(jsonb_array_length(payload #> '{kwargs,ids}')) FROM dhara_task GROUP BY 1 ORDER BY 1 LIMIT 1
"""
_FIRST_CHANGES = "SELECT created_at, count(*) FROM bench_order GROUP BY 1 ORDER BY 1 LIMIT 1"


class W30(Workload):
    name = "W30"
    title = "Collected calls"
    measures = (
        "A backlog has one call for each of 50,000 rows of W19's table. The function changes the rows that it is given "
        "with one UPDATE through the ORM. It gets 500 at a time, or one if each call is a task; that backlog is a "
        "fifth as long. One worker command works it off. The time runs until the last change, from the creation of "
        "the first tasks for collected calls, and otherwise from the first change. Dhara reads its backlog from "
        "PostgreSQL and stores each batch as a task, whereas celery-batches reads messages from Redis and joins them "
        "in memory. The CPU time includes the start of the worker, but not Redis."
    )
    prediction = (
        "A value costs about 50 microseconds to join and to change, and a task of its own about 1,000. So collected "
        "calls are 20 times as fast. celery-batches still handles a message for each value, and reaches a sixth."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "values/s"),
        Metric("worker_cpu", "worker CPU µs/value"),
        Metric("server_cpu", "server CPU µs/value"),
    )
    primary = "rate"
    targets = (
        Target(COLLECTED, "rate", 10, of=(ONE_EACH,), says="vs. one task each"),
        Target(COLLECTED, "rate", 1, 2, of=(BATCHES,), says="vs. celery-batches"),
    )

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ONE_EACH, COLLECTED, BATCHES

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == (BATCHES if part == BATCHES else US)

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        count = scale.count(_VALUES // 5 if part == ONE_EACH else _VALUES)
        fill = [] if part == BATCHES else [("values", "collect" if part == COLLECTED else "enqueue", count)]
        template = lane.further_template(f"W30 {part}", [orders_sql(count), *fill, "VACUUM ANALYZE"], self.name)
        with lane.trial(self.name, template) as trial:
            if part == BATCHES:
                trial.run("fill", "change", count)
            before = cpu_seconds(trial, [])
            with trial.workers(1, 0) as workers:
                _await_zero(trial, workers, _UNCHANGED, on_progress)
                cpu = {name: (used - before[name]) * 1e6 / count for name, used in cpu_seconds(trial, workers).items()}
            changes = dict(trial.query("SELECT changes, count(*) FROM bench_order GROUP BY changes"))
            [(began, handled)] = trial.query(_FIRST_TASKS if part == COLLECTED else _FIRST_CHANGES)
            [(ended,)] = trial.query("SELECT max(created_at) FROM bench_order")
        check_changes(changes, count, is_exact=True)
        return Outcome({"rate": (count - handled) / (ended - began).total_seconds()} | cpu)


def _await_zero(trial: Trial, workers: Sequence[Process], statement: str, on_progress: OnProgress) -> None:
    """Count rarely, because the times come from the rows."""

    def left() -> float:
        time.sleep(_STEP_SECONDS)
        return trial.number(statement)

    if left():
        trial.drain(workers, on_progress, left)


_LENGTHS = {"1 value": 1, "500 values": 500}


class W31(Workload):
    name = "W31"
    title = "The cost of a collected call"
    measures = (
        "One process calls `collect()` and `enqueue()` of the same function with a list of integers, 1,000 times each, "
        "in alternating blocks of 25. Each call commits. The figure "
        "is the CPU time of that process and of its session in PostgreSQL."
    )
    prediction = "`collect()` also hashes its group, but its table has fewer indexes, so both cost about the same."
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (Metric("collect", "collect(), CPU µs"), Metric("enqueue", "enqueue(), CPU µs"))
    primary = "collect"
    targets = tuple(
        Target(part, "collect", 1, at_most=True, of=(part,), of_metric="enqueue", says=f"{part} vs. enqueue()")
        for part in _LENGTHS
    )

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(_LENGTHS)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        with lane.trial(self.name) as trial:
            trial.run("calls", _LENGTHS[part])
            return Outcome(dict(trial.query("SELECT name, seconds * 1e6 FROM bench_timed")))


ALONE, WAITING, NEW = "no other group", "100,000 waiting groups", "100,000 new groups"
_GROUPS, _PROBES, _PROBES_PER_SECOND = 100_000, 100, 20
_UNCOUNTED = "SELECT count(*) FROM dhara_collected WHERE is_new"
_DELAYS = "SELECT (started.at - due.at) * 1000 FROM bench_sent AS due JOIN bench_started AS started USING (i)"


class W32(Workload):
    name = "W32"
    title = "A due group among many that wait"
    measures = (
        "For 5 seconds, 20 groups a second get one value each, with `wait=0.5`. The delay runs from when a group is "
        "due until its function starts, in one worker that is otherwise idle. The other groups are due a day later. "
        "The worker has either counted them already, or they are committed right before the first value."
    )
    prediction = (
        "The worker looks twice a second, so the mean delay is 250 ms. Waiting groups are not read, and add nothing. "
        "While the worker counts new groups, it looks more often, so the delay is shorter."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (Metric("mean", "mean delay, ms"), Metric("max", "longest delay, ms", worst=True))
    primary = "mean"
    #: The mean of ten polls with jitter varies by about a tenth.
    targets = tuple(Target(part, "mean", 1.1, at_most=True, of=(ALONE,), says=part) for part in (WAITING, NEW))

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ALONE, WAITING, NEW

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        groups = scale.count(_GROUPS)
        with lane.trial(self.name) as trial, trial.workers(1, 0) as workers:
            trial.await_ready(workers, on_progress)
            if part == WAITING:
                trial.run("groups", groups)
                _await_zero(trial, workers, _UNCOUNTED, on_progress)
            trial.run("probes", _PROBES, _PROBES_PER_SECOND, groups if part == NEW else 0)
            _await_zero(trial, workers, f"SELECT {_PROBES} - count(*) FROM bench_started", on_progress)
            delays = [delay for (delay,) in trial.query(_DELAYS)]
        return Outcome({"mean": mean(delays), "max": max(delays)})
