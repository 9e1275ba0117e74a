"""W2, W3: tasks are enqueued; no worker runs."""

from __future__ import annotations

from benchmarks.contender import Contender
from benchmarks.measure import percentile
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.workload import CELERY, GRAPHILE, LIMIT, US, Metric, Outcome, Scale, Workload


class W2(Workload):
    name = "W2"
    title = "Single enqueue"
    measures = "One thread enqueues 3,000 tasks, each in its own transaction."
    prediction = (
        "0.85 x the rate of a bare INSERT. An enqueue is one statement and one flush, plus 80 microseconds of Python "
        "including Django's cursor."
    )
    predicted = {"rate": 1_350, "p50": 0.7, "p99": 1.3}
    metrics = (Metric("rate", "enqueues/s"), Metric("p50", "p50 ms", 2), Metric("p99", "p99 ms", 2))
    primary = "rate"
    targets = (
        Target(US, "rate", 0.85, 0.95, of=(LIMIT,), says="enqueues/s vs. a bare INSERT of the same row"),
        Target(US, "p99", 1.0, at_most=True, of=(CELERY,), says="p99 vs. Celery's delay"),
    )
    paired = ("rate", "p50")
    _CALLS, _PREPARED = 3_000, "PREPARED_ENQUEUES"

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ("", self._PREPARED)

    def takes(self, contender: Contender, part: str) -> bool:
        return not part or contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return f"{contender.name}, {part}" if part else contender.name

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        with lane.trial(self.name) as trial:
            trial.variables["DHARA_PREPARED_ENQUEUES"] = str(part == self._PREPARED)
            trial.run("single", scale.count(self._CALLS))
            seconds = _calls(trial)
        figures = {f"p{percent}": percentile(seconds, percent) * 1000 for percent in (50, 95, 99)}
        return Outcome({"rate": len(seconds) / sum(seconds)} | figures)


class W3(Workload):
    name = "W3"
    title = "Bulk enqueue"
    measures = "100,000 tasks are enqueued at once. Slow peers get fewer tasks."
    prediction = (
        "45,000 tasks/s, or 1.2 x graphile-worker. Each task takes 14 microseconds in the server and 8 for validation "
        "and encoding."
    )
    predicted = {"rate": 45_000}
    metrics = (Metric("rate", "tasks/s"),)
    primary = "rate"
    targets = (
        Target(US, "rate", 0.35, 0.5, of=(LIMIT,), says="tasks/s vs. COPY of the same rows"),
        Target(US, "rate", 0.9, 1.5, of=(GRAPHILE,), says="tasks/s vs. graphile-worker"),
    )
    _TASKS = 100_000

    def takes(self, contender: Contender, part: str) -> bool:
        return True

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        count = scale.count(self._TASKS, lane.contender)
        with lane.trial(self.name) as trial:
            trial.run("bulk", count)
            return Outcome({"rate": count / sum(_calls(trial))})


def _calls(trial: Trial) -> list[float]:
    return [seconds for (seconds,) in trial.query("SELECT seconds FROM bench_call")]
