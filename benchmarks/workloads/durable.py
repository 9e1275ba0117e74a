"""W22: tasks with steps."""

from __future__ import annotations

from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.measure import rate
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_SLOTS = 10
#: The table in which each contender stores a row for each step.
_STEP_TABLES = {US: "dhara_step", "dbos": "dbos.operation_outputs", "django-absurd": "absurd.c_default"}


class W22(Workload):
    name = "W22"
    title = "Durable steps"
    measures = (
        "One worker process with 10 slots runs tasks of 100 steps. Each step returns a number at once, and is "
        "committed before the next one starts. All three queues use the same server."
    )
    prediction = "4,000 steps/s, or twice the faster peer, because a step is one statement."
    predicted: ClassVar[dict[str, float]] = {"rate": 4000}
    metrics = (Metric("rate", "steps/s"),)
    primary = "rate"
    targets = (Target(US, "rate", 1, 2, of=("dbos", "django-absurd"), says="steps/s vs. the faster peer"),)
    paired = ("rate",)
    _STEPS, _PER_TASK = 20_000, 100

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name in _STEP_TABLES

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        tasks = scale.count(self._STEPS, lane.contender) // self._PER_TASK
        name = US if lane.contender.commit else lane.contender.name
        left = f"SELECT {tasks * self._PER_TASK} - count(*) FROM {_STEP_TABLES[name]}"
        with lane.trial(self.name) as trial:
            command = ("durables",) if name == US else ("fill", "steps")
            trial.run(*command, tasks)
            with trial.workers(1, _SLOTS) as workers:
                return Outcome({"rate": rate(trial.drain(workers, on_progress, lambda: trial.number(left)), 0.1, 0.9)})
