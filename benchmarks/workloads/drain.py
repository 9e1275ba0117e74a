"""W1, W5, W10: workers drain a backlog."""

from __future__ import annotations

from benchmarks.contender import Contender
from benchmarks.machine import BusyCores
from benchmarks.measure import rate
from benchmarks.ours.done import exact_rate
from benchmarks.targets import Target
from benchmarks.trial import Counters, Lane, OnProgress
from benchmarks.workloads.workload import (
    CELERY,
    DJANGO_PEERS,
    GRAPHILE,
    LIMIT,
    PGQUEUER,
    US,
    Metric,
    Outcome,
    Scale,
    Workload,
)


class W1(Workload):
    name = "W1"
    title = "Drain of no-op tasks"
    measures = (
        "One worker process, and then two, run a backlog of 60,000 tasks that do nothing. Slow peers get fewer tasks. "
        "The cost per task is measured with one process."
    )
    prediction = (
        "22,000 tasks/s, or 0.9 x graphile-worker. Each task takes 30 microseconds in Python and 35 in the server, on "
        "1.4 cores. Two processes keep 1.8 cores busy, which is 1.3 times as fast. Each claim and each settle handles "
        "600 tasks."
    )
    predicted = {"rate": 22_000, "rate_2": 28_600, "statements": 0.0035, "commits": 0.0035, "wal": 840}
    metrics = (
        Metric("rate", "tasks/s, 1 process"),
        Metric("rate_2", "tasks/s, 2 processes"),
        Metric("statements", "statements/task", 4),
        Metric("commits", "commits/task", 4),
        Metric("wal", "WAL bytes/task"),
    )
    primary = "rate"
    targets = (
        Target(US, "rate", 0.9, 1.2, of=(GRAPHILE,), says="1 process vs. graphile-worker"),
        Target(US, "rate", 1.3, of=(PGQUEUER,), says="1 process vs. pgqueuer"),
        Target(US, "rate", 14, of=(*DJANGO_PEERS, CELERY), says="1 process vs. the best Django queue or Celery"),
        Target(US, "rate", 0.3, 0.5, of=(LIMIT,), says="1 process vs. the bare loop"),
        Target(US, "rate_2", 1.3, 1.7, of=(US,), of_metric="rate", says="2 processes vs. 1"),
        Target(US, "statements", 0.02, 0.01, at_most=True, says="statements per task"),
        Target(US, "commits", 0.02, 0.01, at_most=True, says="commits per task"),
        Target(US, "wal", 900, 700, at_most=True, says="WAL bytes per task"),
    )
    paired = ("rate", "rate_2")
    when_paired = "With --against, the backlog is copied from a template and the rate is read from the task rows."
    _TASKS, _SLOTS = 60_000, 20

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ("1 process", "2 processes")

    def takes(self, contender: Contender, part: str) -> bool:
        return True

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        count, processes = scale.count(self._TASKS, lane.contender), int(part[0])
        template = lane.further_template("backlog", [("fill", "noop", count)]) if scale.against else ""
        with lane.trial(self.name, template) as trial:
            trial.disable_autovacuum()
            if not template:
                trial.run("fill", "noop", count)
            if lane.contender.is_analyzed:
                trial.query("ANALYZE")
            before, cores = trial.counters(), BusyCores(on_progress)
            with trial.workers(processes, self._SLOTS) as workers:
                speed = rate(trial.drain(workers, cores, rarely=True), 0.05, 1.0)
            after = trial.counters()
            if scale.against:
                speed = exact_rate(trial.query, count)
        if processes == 2:
            return Outcome({"rate_2": speed, "busy_cores_2": cores.mean})
        costs = [(b - a) / count for a, b in zip(before, after, strict=True)]
        return Outcome({"rate": speed, "busy_cores": cores.mean} | dict(zip(Counters._fields, costs, strict=True)))


class W5(Workload):
    name = "W5"
    title = "Functions that wait"
    measures = (
        "Functions wait 50 to 200 ms, 125 ms on average. One worker runs them in 20 slots, and then as 200 coroutines."
    )
    prediction = (
        "160 tasks/s with 20 slots and 1,600 with 200. That is the theoretical maximum, with no slot ever idle."
    )
    predicted = {"rate": 160, "theory": 1.0}
    metrics = (Metric("rate", "tasks/s", 1), Metric("theory", "share of the maximum", 3))
    primary = "rate"
    _ASYNC = f"{US}, 200 coroutines"
    targets = (
        Target(US, "theory", 0.99, says="20 slots: share of the maximum"),
        Target(_ASYNC, "theory", 0.99, says="200 coroutines: share of the maximum"),
    )
    _SECONDS, _MEAN_SECONDS = 15, 0.125

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return ("20 slots", "200 coroutines")

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US if part == "200 coroutines" else contender.name != LIMIT

    def row(self, contender: Contender, part: str) -> str:
        return self._ASYNC if part == "200 coroutines" else contender.name

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        slots, is_async = int(part.split(maxsplit=1)[0]), part == "200 coroutines"
        theory = slots / self._MEAN_SECONDS
        count = scale.count(int(theory * self._SECONDS), lane.contender)
        with lane.trial("W5 async" if is_async else "W5") as trial:
            trial.run("fill", "sleep", count)
            with trial.workers(1, slots, *(["--async"] if is_async else [])) as workers:
                # Stop at 95 %: with any queue, some slots are empty while the last functions run.
                speed = rate(trial.drain(workers, on_progress), 0.05, 0.95)
        return Outcome({"rate": speed, "theory": speed / theory})


class W10(Workload):
    name = "W10"
    title = "A burst"
    measures = "One worker runs a backlog of 5,800 tasks, each of which writes a row on a separate connection."
    prediction = "All 5,800 tasks complete, and each starts exactly once."
    predicted = {"lost": 0, "repeated": 0, "unfinished": 0}
    metrics = (
        Metric("lost", "never started", worst=True),
        Metric("repeated", "started again", worst=True),
        Metric("unfinished", "not completed", worst=True),
        Metric("rate", "tasks/s"),
    )
    primary = "rate"
    targets = (
        Target(US, "lost", 0, at_most=True, says="tasks that never started"),
        Target(US, "repeated", 0, at_most=True, says="starts beyond the first"),
        Target(US, "unfinished", 0, at_most=True, says="tasks not COMPLETED"),
    )
    _TASKS, _SLOTS = 5_800, 20

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        count = scale.count(self._TASKS)
        with lane.trial(self.name) as trial:
            trial.run("fill", "stamp", count)
            with trial.workers(1, self._SLOTS) as workers:
                speed = rate(trial.drain(workers, on_progress), 0.05, 1.0)
            [(starts, started)] = trial.query("SELECT count(*), count(DISTINCT i) FROM bench_started")
            done = trial.done()
        figures = {"lost": count - started, "repeated": starts - started, "rate": speed}
        return Outcome(figures | ({} if done is None else {"unfinished": count - done}))
