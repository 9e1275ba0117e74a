"""W13: what limits cost, and whether they are enforced."""

from __future__ import annotations

from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.measure import rate
from benchmarks.ours.done import Done, exact_rate
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.workload import PGQUEUER, US, Metric, Outcome, Scale, Workload

_SLOTS, _TASKS, _KEYS, _BACKLOG = 20, 60_000, 10_000, 100_000
_PENDING = "SELECT count(*) FROM dhara_task WHERE backend = 'default' AND state = 'PENDING' AND lost = 0"
_MOST_AT_ONCE = """
    SELECT max(running) FROM (
        SELECT sum(step) OVER (ORDER BY at, step) AS running
        FROM bench_run, LATERAL (VALUES (began, 1), (ended, -1)) AS event(at, step)) AS moments
"""

_FREE, _MANY, _ONE = "no limit", "10,000 keys", "one key"
_EXACT, _LOWERED, _ADDED = "limit 5", "lowered from 10 to 5", "5 added to a backlog"


class W13(Workload):
    name = "W13"
    title = "Limits"
    measures = (
        "The first rows are rates of no-op tasks: 60,000 without a limit, 60,000 spread over 10,000 keys with a limit "
        "of 1 each, and 500 under a single limit of 1. The other rows show how many functions of 100 ms run at once in "
        "two processes, by the functions' own records. The limit is 5 from the start, or is lowered to 5 while the "
        "older process still has 10 in its code, or is added while 100,000 tasks are PENDING. The last case also times "
        "how long it takes from the first claim until all tasks are held. pgqueuer has no keys. [LIMITS.md](LIMITS.md) "
        "compares the designs, including Solid Queue's."
    )
    prediction = (
        "10,000 keys reach 0.4 of the unlimited rate, because each task also reads and writes the row of its key. One "
        "key reaches 300 tasks/s, with a read, a claim and a settle for each task. No more than 5 functions run at "
        "once, but pgqueuer runs 10 while a process still has that limit. The backlog is held after 8 s, with a claim "
        "and an update for each task."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "tasks/s, 1 process"),
        Metric("rate_2", "2 processes"),
        Metric("most", "most at once", worst=True),
        Metric("seconds", "s until held", 1),
    )
    primary = "rate"
    targets = (
        Target(_MANY, "rate", 0.4, of=(_FREE,), says="10,000 keys, 1 process"),
        Target(_MANY, "rate_2", 0.4, of=(_FREE,), says="10,000 keys, 2 processes"),
        Target(_ONE, "rate", 200, 300, says="one key, 1 process: tasks/s"),
        Target(_ONE, "rate_2", 200, 300, says="one key, 2 processes: tasks/s"),
        *(Target(row, "most", 5, at_most=True, says=f"{row}: most at once") for row in (_EXACT, _LOWERED, _ADDED)),
    )
    paired = ("rate", "rate_2")
    _SERIAL, _WATCHED = 500, 200

    def parts(self, scale: Scale) -> tuple[str, ...]:
        drains = [f"{row}; {processes}" for processes in ("1 process", "2 processes") for row in (_FREE, _MANY, _ONE)]
        return (*drains, _EXACT, _LOWERED, _ADDED)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US or (contender.name == PGQUEUER and not part.startswith((_MANY, _ADDED)))

    def is_once(self, part: str) -> bool:
        return part in (_EXACT, _LOWERED, _ADDED)

    def row(self, contender: Contender, part: str) -> str:
        row = part.partition("; ")[0]
        return row if contender.name == US else f"{contender.name}: {row}"

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        row, _, processes = part.partition("; ")
        if processes:
            speed = self._drain(lane, row, int(processes[0]), scale, on_progress)
            return Outcome({"rate" if processes == "1 process" else "rate_2": speed})
        with lane.trial(self.name) as trial:
            if part == _ADDED:
                figures = self._add(trial, scale, on_progress)
            else:
                figures = self._watch(trial, 10 if part == _LOWERED else 5, self._WATCHED, on_progress)
            return Outcome(figures | {"most": trial.number(_MOST_AT_ONCE)})

    def _drain(self, lane: Lane, row: str, processes: int, scale: Scale, on_progress: OnProgress) -> float:
        count = scale.count(self._SERIAL if row == _ONE else _TASKS)
        function = "serial" if row == _ONE else "noop"
        fill = ("spread", count, scale.count(_KEYS)) if row == _MANY else ("fill", function, count)
        with lane.trial(self.name, lane.further_template(row, [fill, "ANALYZE"], self.name)) as trial:
            trial.variables["BENCH_LIMIT"] = "0" if row == _FREE else "1"
            with trial.workers(processes, _SLOTS) as workers:
                if lane.contender.name == PGQUEUER:
                    return rate(trial.drain(workers, on_progress), 0.05, 1.0)
                done = Done(trial.query)
                trial.drain(workers, on_progress, lambda: count - done.count())
            return exact_rate(trial.query, count)

    def _watch(self, trial: Trial, older_limit: int, count: int, on_progress: OnProgress) -> dict[str, float]:
        trial.variables["BENCH_LIMIT"] = str(older_limit)
        with trial.workers(1, _SLOTS) as [older]:
            trial.await_ready([older], on_progress)
            trial.variables["BENCH_LIMIT"] = "5"
            with trial.workers(1, _SLOTS) as [newer]:
                with older.frozen():
                    trial.await_ready([newer], on_progress)
                trial.run("fill", "watched", count)
                samples = trial.drain([older, newer], on_progress, lambda: count - _runs(trial))
        return {"rate_2": rate(samples, 0.05, 1.0)}

    def _add(self, trial: Trial, scale: Scale, on_progress: OnProgress) -> dict[str, float]:
        trial.run("fill", "watched", scale.count(_BACKLOG))
        trial.variables["BENCH_LIMIT"] = "5"
        with trial.workers(2, _SLOTS) as workers:
            samples = trial.drain(workers, on_progress, lambda: trial.number(_PENDING))
            trial.drain(workers, on_progress, lambda: self._WATCHED - _runs(trial))
        untouched = max(at for at, left in samples if left == samples[0][1])
        return {"seconds": samples[-1][0] - untouched}


def _runs(trial: Trial) -> float:
    return trial.number("SELECT count(*) FROM bench_run")
