"""W4, W17, W6: a worker that has little to do, or nothing."""

from __future__ import annotations

import time

from benchmarks.contender import Contender
from benchmarks.measure import percentiles
from benchmarks.process import DriverFailed, wait_until
from benchmarks.slow_disk import slowed
from benchmarks.targets import Target
from benchmarks.trial import Lane, Told, Trial, no_progress
from benchmarks.workloads.workload import CELERY, GRAPHILE, LIMIT, US, Metric, Outcome, Scale, Workload

_SLOTS = 20
#: After the first task, for whatever a worker does when it has just started.
_SETTLE_SECONDS = 2.0


class W4(Workload):
    name = "W4"
    title = "Pick-up latency"
    measures = "From just before the enqueue call to the function's first line: 300 tasks at 20/s, one idle worker."
    prediction = "p50 4.5 ms, 1.15 x Celery: an insert and its flush, a NOTIFY, a claim by id and its flush."
    predicted = {"p50": 4.5, "p95": 6, "p99": 7}
    metrics = tuple(Metric(f"p{percent}", f"p{percent} ms", 1) for percent in (50, 95, 99))
    primary = "p50"
    targets = (
        Target(US, "p50", 1.3, 1.0, at_most=True, of=(CELERY,), says="p50 beside Celery + Redis"),
        Target(US, "p99", 1.2, 0.8, at_most=True, of=(CELERY,), says="p99 beside Celery + Redis"),
    )
    paired = ("p50",)
    when_paired = "In a pair, a round has 60 tasks."
    _TASKS, _FEW, _PER_SECOND = 300, 60, 20

    def measure(self, lane: Lane, part: str, scale: Scale, told: Told) -> Outcome:
        with lane.trial(self.name) as trial:
            return self._trickle(trial, scale, told)

    def _trickle(self, trial: Trial, scale: Scale, told: Told) -> Outcome:
        count = self._FEW if scale.quick or scale.against else self._TASKS
        with trial.workers(1, _SLOTS) as workers:
            trial.await_ready(workers, no_progress)
            wait_until(time.monotonic() + _SETTLE_SECONDS)
            trial.run("trickle", count, self._PER_SECOND)
            trial.drain(workers, no_progress)
            told(1.0)
            latencies = latencies_of(trial, count)
        return Outcome(percentiles(latencies), {"latencies": sorted(latencies)})


class W17(W4):
    name = "W17"
    title = "Pick-up latency on a slow disk"
    measures = "W4 with 150 tasks, on a disk that takes 2 ms to flush; also with DURABLE_CLAIMS off."
    prediction = "W4 and two flushes, 8.5 ms, 0.85 x graphile-worker; 6 ms with one flush."
    predicted = {"p50": 8.5}
    _EARLY = f"{US}, DURABLE_CLAIMS off"
    targets = (
        Target(US, "p50", 1.0, 0.7, at_most=True, of=(GRAPHILE,), says="p50 beside graphile-worker"),
        Target(_EARLY, "p50", 1.0, 0.7, at_most=True, of=(GRAPHILE,), says="the same with DURABLE_CLAIMS off"),
    )
    paired = ()
    _TASKS = 150

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ("two flushes", "one flush")

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US if part == "one flush" else contender.name not in (LIMIT, CELERY)

    def row(self, contender: Contender, part: str) -> str:
        return self._EARLY if part == "one flush" else contender.name

    def measure(self, lane: Lane, part: str, scale: Scale, told: Told) -> Outcome:
        with lane.trial("W4") as trial, slowed(lane.server.data, trial.query):
            trial.variables["DHARA_DURABLE_CLAIMS"] = str(part == "two flushes")
            return Outcome(self._trickle(trial, scale, told).figures)


def latencies_of(trial: Trial, count: int) -> list[float]:
    rows = trial.query("SELECT (s.at - sent.at) * 1000 FROM bench_sent AS sent JOIN bench_started AS s USING (i)")
    if len(rows) != count:
        raise DriverFailed(f"{len(rows)} of {count} calls wrote down when they started")
    return [milliseconds for (milliseconds,) in rows]


class W6(Workload):
    name = "W6"
    title = "Idle cost"
    measures = "What an idle worker asks of the server and of a processor, over 20 seconds."
    prediction = "1.6 statements a second: the poll, two others in five seconds and two in ten; 0.2 % of a core."
    predicted = {"statements": 1.6, "cpu": 0.2}
    metrics = (Metric("statements", "statements/s", 2), Metric("cpu", "% of a core", 3))
    primary = "statements"
    targets = (
        Target(US, "statements", 1.2, at_most=True, says="statements/s"),
        Target(US, "cpu", 0.3, 0.1, at_most=True, says="% of a core"),
    )
    _SECONDS = 20.0

    def measure(self, lane: Lane, part: str, scale: Scale, told: Told) -> Outcome:
        with lane.trial(self.name) as trial, trial.workers(1, _SLOTS) as [worker]:
            trial.await_ready([worker], no_progress)
            wait_until(time.monotonic() + _SETTLE_SECONDS)
            before, cpu, began = trial.counters(), worker.cpu_seconds(), time.monotonic()
            wait_until(began + scale.seconds(self._SECONDS))
            seconds = time.monotonic() - began
            used, statements = worker.cpu_seconds() - cpu, trial.counters().statements - before.statements
        return Outcome({"statements": statements / seconds, "cpu": used / seconds * 100})
