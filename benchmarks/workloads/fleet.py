"""W20: many workers that have little or nothing to do."""

from __future__ import annotations

import time
from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.measure import percentile
from benchmarks.process import DriverFailed, wait_until
from benchmarks.targets import Target
from benchmarks.trial import Lane, Told, Trial, no_progress
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_ONE, _MANY = "1 worker", "40 workers"
_IDLE_SECONDS, _SECONDS, _PER_SECOND = 5.0, 6.0, 20
#: A session that has gone idle reports its last transactions after 10 seconds. Those of the startup must not count.
_SETTLE_SECONDS = 11.0
#: The time in which a poll finds the last task.
_LAST_SECONDS = 1.2
_WAITS = (
    "SELECT extract(epoch FROM attempted_at - enqueued_at)::float8 * 1000 FROM dhara_task WHERE state = 'COMPLETED'"
)


class W20(Workload):
    name = "W20"
    title = "An idle fleet"
    measures = (
        "One worker process, and then 40, have nothing to do for 5 seconds. Then they receive 20 no-op tasks per "
        "second for 6 seconds, each enqueued in its own transaction. Transactions are the commits and rollbacks of "
        "the whole database during that time, including those of the enqueues and those in which listening sessions "
        "read their notifications. The wait is the time from the enqueue to the claim."
    )
    prediction = (
        "40 workers need twice as many transactions per task as one worker, and a task waits 1.5 times as long, "
        "because only a few workers react to each notification."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("transactions", "transactions/task", 1),
        Metric("p50", "wait p50 ms", 1),
        Metric("p99", "wait p99 ms", 1),
        Metric("idle", "transactions/s of an idle worker", 2),
    )
    primary = "transactions"
    targets = (
        Target(_MANY, "transactions", 6, 2, at_most=True, of=(_ONE,), says="40 workers: transactions per task"),
        Target(_MANY, "p50", 3, 1.5, at_most=True, of=(_ONE,), says="40 workers: median wait"),
    )
    paired = ("transactions", "p50", "idle")

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return (_ONE, _MANY)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, told: Told) -> Outcome:
        workers, seconds = int(part.split(maxsplit=1)[0]), scale.seconds(_SECONDS)
        count = int(seconds * _PER_SECOND)  # as the driver counts
        with lane.trial(self.name) as trial:
            with trial.start("fleet", workers) as fleet:
                trial.drain([fleet], no_progress, lambda: workers - trial.number("SELECT count(*) FROM dhara_worker"))
                idle = _idle_rate(trial, scale)
                told(0.5)
                before, began = trial.transactions(), time.monotonic()
                trial.run("pace", seconds, _PER_SECOND)
                wait_until(time.monotonic() + _LAST_SECONDS)
                fleet.check()
                without_tasks = time.monotonic() - began - seconds
            # The fleet has been killed, so that it runs no statements to shut down.
            trial.await_disconnection()
            transactions = trial.transactions() - before - idle * without_tasks
            waits = [wait for (wait,) in trial.query(_WAITS)]
        if len(waits) != count:
            raise DriverFailed(f"{len(waits)} of {count} tasks have completed")
        figures = {"transactions": transactions / count, "idle": idle / workers}
        return Outcome(figures | {f"p{percent}": percentile(waits, percent) for percent in (50, 99)})


def _idle_rate(trial: Trial, scale: Scale) -> float:
    """The transactions per second of all workers. Sessions that poll report theirs about once a second."""
    trial.transactions()  # ends the suite's own session
    wait_until(time.monotonic() + scale.seconds(_SETTLE_SECONDS))
    before, seconds = trial.transactions(), scale.seconds(_IDLE_SECONDS)
    wait_until(time.monotonic() + seconds)
    return (trial.transactions() - before) / seconds
