"""W8, W21: a transaction holds an old snapshot, so rows that are deleted or updated meanwhile cannot be vacuumed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar

import psycopg

from benchmarks.contender import Contender
from benchmarks.measure import percentile, rate
from benchmarks.ours.done import Done
from benchmarks.process import Process
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial, no_progress
from benchmarks.workloads.aging import age
from benchmarks.workloads.steady import OBSERVED, PER_SECOND, WAITS, measure_window, steady_load, watch
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_WITHOUT, _WITH = "without", "with the snapshot"
_CHURN, _AGED, _OLDER = "500,000 in bulk", "after 900,000", "after 3.6 million"
_BURST = "after a burst"
#: The earlier tasks and the workers of each aged table.
_AGES = {_AGED: (900_000, 1), _OLDER: (3_600_000, 4)}


class W8(Workload):
    name = "W8"
    title = "An old snapshot held open"
    measures = (
        "One worker process runs 500,000 no-op tasks while another process enqueues them in bulk, keeping the backlog "
        "at 20,000 or less. This is measured with and without a REPEATABLE READ transaction that is older than all "
        "tasks, such as a report or pg_dump. The other parts run 20 tasks/s for 2 minutes, after a warm-up of 30 "
        "seconds, with alerts on and metrics read every 15 seconds: one worker after 900,000 tasks, and four after 3.6 "
        "million. Bulk SQL inserts those earlier tasks, assigns them to the workers and completes them, which leaves "
        "the same dead rows and index entries as real runs. Without the snapshot, they are vacuumed. The last part has "
        "the same load, and measures the 30 seconds after one worker has really run 900,000 tasks. Server time is "
        "the execution time in pg_stat_statements. It omits statements that time out, so failed metrics are counted."
    )
    prediction = (
        "0.9 x the rate without the snapshot, with no decline over time. A claim starts where the previous one did, "
        "and only a tenth of the time goes into full scans that read the dead index entries. At 20 tasks/s, the "
        "snapshot adds a tenth to the server time, if no periodic statement reads all dead rows each time."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "tasks/s"),
        Metric("last", "tasks/s, last fifth"),
        Metric("claim", "claim mean ms", 2),
        Metric("wait", "wait p99 ms, last fifth", 1),
        Metric("server", "server, % of a core", 1),
        Metric("p99", "wait p99 ms", 1),
        Metric("unread", "failed metrics"),
    )
    primary = "rate"
    paired = ("server",)
    targets = (
        *(
            Target(f"{_CHURN}, {_WITH}", metric, 0.8, 0.95, of=(f"{_CHURN}, {_WITHOUT}",), says=f"{tasks}: tasks/s")
            for metric, tasks in (("rate", "500,000 tasks"), ("last", "the last 100,000 of them"))
        ),
        *(
            Target(
                f"{aged}, {_WITH}", "server", must, aim, at_most=True, of=(f"{aged}, {_WITHOUT}",),
                says=f"{aged}: server time",
            )
            for aged, must, aim in ((_AGED, 1.5, 1.1), (_OLDER, 2.0, 1.2), (_BURST, 1.5, 1.2))
        ),
        *(Target(f"{aged}, {_WITH}", "p99", 250, 50, at_most=True, says=f"{aged}: wait p99 ms") for aged in _AGES),
    )  # fmt: skip
    _TASKS, _BACKLOG, _SLOTS = 500_000, 20_000, 20
    _WARM_UP_SECONDS, _SECONDS = 30.0, 120.0
    _BURST_TASKS, _AFTER_BURST_SECONDS = 900_000, 30.0
    _TIMEOUT_SECONDS = 3600.0

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(f"{load}, {snapshot}" for load in (_CHURN, *_AGES, _BURST) for snapshot in (_WITHOUT, _WITH))

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def is_once(self, part: str) -> bool:
        return not part.startswith(_CHURN)

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        load, snapshot = part.rsplit(", ", 1)
        is_held = snapshot == _WITH
        if load == _CHURN:
            with lane.trial(self.name) as trial, _snapshot(trial, held=is_held):
                return self._churn(trial, scale, on_progress)
        earlier, count = _AGES.get(load, (self._BURST_TASKS, 1))
        first, second = (lambda share: on_progress(share / 2)), (lambda share: on_progress(0.5 + share / 2))
        # The workers start first, because the dead index entries of running tasks must have their ids.
        with lane.trial(OBSERVED) as trial, trial.workers(count, 0) as workers, _snapshot(trial, held=is_held):
            trial.drain(workers, no_progress, lambda: count - trial.number("SELECT count(*) FROM dhara_worker"))
            if load == _BURST:
                with steady_load(trial, workers) as processes:
                    self._feed(trial, processes, scale.count(earlier), first)
                    _await_later_task(trial, processes)
                    return measure_window(trial, processes, scale.seconds(self._AFTER_BURST_SECONDS), second)
            age(trial, scale.count(earlier), PER_SECOND, first, is_held=is_held)
            lane.server.checkpoint()
            with steady_load(trial, workers) as processes:
                watch(processes, scale.seconds(self._WARM_UP_SECONDS))
                return measure_window(trial, processes, scale.seconds(self._SECONDS), second)

    def _churn(self, trial: Trial, scale: Scale, on_progress: OnProgress) -> Outcome:
        with trial.workers(1, self._SLOTS) as workers:
            samples = self._feed(trial, workers, scale.count(self._TASKS), on_progress)
        figures = {"rate": rate(samples, 0.05, 1.0), "last": rate(samples, 0.8, 1.0)}
        return Outcome(figures | _claims_and_waits(trial), {"churn": _per_second(trial)})

    def _feed(
        self, trial: Trial, processes: Sequence[Process], count: int, on_progress: OnProgress
    ) -> list[tuple[float, float]]:
        done = Done(trial.query)
        with trial.start("feed", count, self._BACKLOG) as feeder:
            samples = trial.drain(processes, on_progress, lambda: max(count - done.count(), 0))
            feeder.finish(self._TIMEOUT_SECONDS)
        return samples


_CAPPED, _ORDERED = "Limit(5, per)", "fifo"
#: The suite's only query in W21. Its alias keeps it out of the workers' buffers.
_DONE = "SELECT count(*) AS bench_done FROM dhara_task WHERE state = 'COMPLETED'"


class W21(Workload):
    name = "W21"
    title = "Limits under an old snapshot"
    measures = (
        "One worker process runs 5,000 no-op tasks, and then 1,000 more. They are spread evenly over 50 keys, under "
        "`Limit(5, per=...)` or `Limit(1, per=..., fifo=True)`. The shared buffers that the worker's statements touch "
        "are counted for the last 1,000 tasks, with and without a REPEATABLE READ transaction that is older than all "
        "runs."
    )
    prediction = (
        "1.1 x the buffers without the snapshot, because the worker does not read the dead index entries of earlier "
        "runs again."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (Metric("buffers", "buffers/task"),)
    primary = "buffers"
    targets = tuple(
        Target(f"{limit}, {_WITH}", "buffers", must, 1.1, at_most=True, of=(f"{limit}, {_WITHOUT}",), says=limit)
        for limit, must in ((_CAPPED, 1.5), (_ORDERED, 2))
    )
    paired = ("buffers",)
    _EARLIER, _COUNTED, _KEYS = 5_000, 1_000, 50

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(f"{limit}, {snapshot}" for limit in (_CAPPED, _ORDERED) for snapshot in (_WITHOUT, _WITH))

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        function, earlier = "ordered" if part.startswith(_ORDERED) else "capped", scale.count(self._EARLIER)
        count = scale.count(self._COUNTED)
        template = lane.further_template(function, [("tenants", function, earlier, self._KEYS), "ANALYZE"], self.name)
        with (
            lane.trial(self.name, template) as trial,
            _snapshot(trial, held=part.endswith(_WITH)),
            trial.workers(1, 0) as [worker],
        ):
            trial.drain([worker], on_progress, lambda: earlier - trial.number(_DONE))
            with worker.frozen():
                trial.run("tenants", function, count, self._KEYS)
                before = trial.buffers(but="%bench_done%")
            trial.drain([worker], no_progress, lambda: earlier + count - trial.number(_DONE))
            return Outcome({"buffers": (trial.buffers(but="%bench_done%") - before) / count})


@contextmanager
def _snapshot(trial: Trial, *, held: bool) -> Iterator[None]:
    if not held:
        yield
        return
    with psycopg.connect(trial.variables["BENCH_DSN"]) as session:
        session.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        session.execute("SELECT count(*) FROM dhara_task")
        yield
        session.execute("SELECT count(*) FROM dhara_task")  # fails unless the snapshot was held to the end


def _await_later_task(trial: Trial, processes: Sequence[Process]) -> None:
    """Wait until a task that is enqueued from now on has completed. The backlog is then gone."""
    [(now,)] = trial.query("SELECT quote_literal(now())")
    later = f"SELECT FROM dhara_task WHERE state = 'COMPLETED' AND finished_at > {now} AND enqueued_at > {now}"
    trial.drain(processes, no_progress, lambda: trial.number(f"SELECT (count(*) = 0)::int FROM ({later}) AS task"))


def _per_second(trial: Trial) -> list[list[float]]:
    """Tasks that ended in each second, from the first one on."""
    rows: list[tuple[Any, ...]] = trial.query("""
        SELECT floor(extract(epoch FROM finished_at - min(finished_at) OVER ()))::int AS second, count(*)
        FROM dhara_task WHERE state = 'COMPLETED' GROUP BY finished_at
    """)
    tasks: dict[int, float] = {}
    for second, count in rows:
        tasks[second] = tasks.get(second, 0.0) + count
    return [[second, tasks.get(second, 0.0)] for second in range(max(tasks) + 1)]


def _claims_and_waits(trial: Trial) -> dict[str, float]:
    waits = trial.query(f"""
        {WAITS}
        WHERE enqueued_at > (SELECT max(enqueued_at) - (max(enqueued_at) - min(enqueued_at)) / 5 FROM dhara_task)
    """)
    return {"claim": trial.mean_ms("%FOR UPDATE SKIP LOCKED%"), "wait": percentile((w for (w,) in waits), 99)}
