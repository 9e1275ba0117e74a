"""W7: large tables. They are filled by SQL, with rows like those that the queue writes."""

from __future__ import annotations

from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.measure import percentile, rate
from benchmarks.ours.done import Done, exact_rate
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.steady import OBSERVED, measure_window, steady_load, watch
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_DRAINED = 60_000
#: Ids ascend like those of UUIDv7, so that the index grows as it does in production.
_ID = "(lpad(to_hex({first} + i), 12, '0') || '7' || left(md5(i::text), 3) || 'a' || right(md5(i::text), 15))::uuid"
#: Finished rows are inserted as they look once their dead versions have been vacuumed.
_ROWS = """
    INSERT INTO dhara_task (id, backend, function, queue, priority, run_at, payload, max_attempts, state, enqueued_at,
                            lease, worker_id, started_at, attempted_at, finished_at, result)
    SELECT {id}, 'default', 'benchmarks.ours.tasks.{function}', {queue}, {priority}, {run_at},
           jsonb_build_object('args', jsonb_build_array(i), 'kwargs', '{{}}'::jsonb), 5, '{state}',
           now() - interval '2 h', {finished}
    FROM generate_series(1, {count}) AS i
"""
_NOT_FINISHED = "0, NULL, NULL, NULL, NULL, NULL"
_FINISHED = """1, '00000000-0000-4000-8000-000000000001', now() - interval '1 h', now() - interval '1 h',
           now() - interval '1 h' + make_interval(secs => i / 1000.0), 'null'"""
_DUE = "now() - interval '2 h' + make_interval(secs => i / 1000.0)"
#: The rows of each table, in the order of insertion.
_SHAPES: dict[str, tuple[dict[str, object], ...]] = {
    "empty": ({"count": _DRAINED},),
    "1 M finished, 200,000 pending": ({"count": 1_000_000, "state": "COMPLETED"}, {"count": 200_000}),
    "1 M scheduled at a higher priority": (
        {"count": 1_000_000, "priority": 50, "run_at": "now() + interval '1 d' + make_interval(secs => i)"},
        {"count": _DRAINED},
    ),
    "50 queues, 200,000 pending": ({"count": 200_000, "queue": "'queue-' || i % 50"},),
}
#: Before and after ANALYZE. The query plan must not depend on it.
_STATES = ("fresh", "analyzed")
_ALONE = "20/s alone"
#: The tasks that wait beside a steady load, and that its worker cannot take.
_BESIDE: dict[str, tuple[dict[str, object], ...]] = {
    _ALONE: (),
    "20/s beside 200,000 of a missing function": ({"count": 200_000, "function": "removed"},),
    "20/s beside 10,000 idle queues": (
        {"count": 10_000, "queue": "'queue-' || i", "run_at": "now() + interval '1 d'"},
    ),
}


class W7(Workload):
    name = "W7"
    title = "Large tables"
    measures = (
        "One worker process runs 60,000 no-op tasks from a table that also contains other rows. Claims of 100 tasks "
        "are timed separately. Each table is measured before its first ANALYZE (fresh) and after it (analyzed). "
        "The last parts run 20 tasks/s for a minute, with alerts on and metrics read every 15 seconds, beside tasks "
        "that the worker cannot take. Server time is the execution time in pg_stat_statements."
    )
    prediction = (
        "Every table drains as fast as the otherwise empty one (0.95 to 1.05 x), because a claim jumps along the index "
        "of ready tasks and reads only the rows that it takes. The p99 of a claim is 5 ms, or 8 ms with 50 queues. "
        "Tasks that the worker cannot take add half to the server time, since only rare scans read them."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "tasks/s"),
        Metric("p50", "claim p50 ms", 2),
        Metric("p99", "claim p99 ms", 2),
        Metric("server", "server, % of a core", 1),
        Metric("wait", "wait p99 ms", 1),
    )
    primary = "rate"
    paired = ("rate", "server")
    when_paired = "With --against, single claims are not timed and the rate is read from the task rows."
    _SLOTS, _CLAIMS = 20, 200
    _WARM_UP_SECONDS, _SECONDS = 15.0, 60.0

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return (*(f"{shape}, {state}" for shape in _SHAPES for state in _STATES), *_BESIDE)

    def is_once(self, part: str) -> bool:
        return part in _BESIDE

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        if part in _BESIDE:
            return self._pace(lane, part, scale, on_progress)
        shape, state = part.rsplit(", ", 1)
        template = lane.further_template(f"{list(_SHAPES).index(shape)}", statements(shape, scale))
        drained = scale.count(_DRAINED)
        claims = {} if scale.against else self._claims(lane, template, state, drained)
        on_progress(0.4)
        with lane.trial(self.name, template) as trial:
            _bring_to(trial, state)
            [(began,)] = trial.query("SELECT quote_literal(now())")
            done = Done(trial.query, began)
            with trial.workers(1, self._SLOTS) as workers:
                speed = rate(trial.drain(workers, on_progress, lambda: max(drained - done.count(), 0)), 0.05, 1.0)
            if scale.against:
                speed = exact_rate(trial.query, drained, f"finished_at >= {began}")
        return Outcome({"rate": speed} | claims)

    def _pace(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        with lane.trial(OBSERVED) as trial:
            for statement in (*statements(part, scale), "ANALYZE dhara_task"):
                trial.query(statement)
            with trial.workers(1, 0) as workers, steady_load(trial, workers) as processes:
                watch(processes, self._WARM_UP_SECONDS)
                found = measure_window(trial, processes, scale.seconds(self._SECONDS), on_progress)
        return Outcome({"server": found.figures["server"], "wait": found.figures["p99"]}, found.series)

    def _claims(self, lane: Lane, template: str, state: str, drained: int) -> dict[str, float]:
        with lane.trial(self.name, template) as trial:
            _bring_to(trial, state)
            trial.run("claims", int(self._CLAIMS * drained / _DRAINED))
            claims = [seconds * 1000 for (seconds,) in trial.query("SELECT seconds FROM bench_call")]
        return {"p50": percentile(claims, 50), "p99": percentile(claims, 99)}

    targets = (
        *(
            Target(f"{shape}, {state}", "rate", 0.9, 0.97, of=(f"empty, {state}",), says=f"{shape}, {state}: tasks/s")
            for shape in list(_SHAPES)[1:]
            for state in _STATES
        ),
        *(
            Target(f"{shape}, {state}", "p99", 10, at_most=True, says=f"{shape}, {state}: claim p99 ms")
            for shape in _SHAPES
            for state in _STATES
        ),
        *(
            Target(part, "server", 2.0, 1.5, at_most=True, of=(_ALONE,), says=f"{part}: server time")
            for part in list(_BESIDE)[1:]
        ),
    )


def statements(shape: str, scale: Scale) -> list[str]:
    """The SQL that fills the table."""
    filled, first = [], 0x18_0000_0000_00
    for rows in (_SHAPES | _BESIDE)[shape]:
        is_finished = rows.get("state") == "COMPLETED"
        values = {"function": "noop", "queue": "'default'", "priority": 0, "run_at": _DUE, "state": "PENDING"} | rows
        values["count"] = scale.count(int(str(rows["count"])))
        values["finished"] = _FINISHED if is_finished else _NOT_FINISHED
        filled.append(_ROWS.format(id=_ID.format(first=first), **values))
        first += int(str(rows["count"]))
    return filled


def _bring_to(trial: Trial, state: str) -> None:
    if state == "analyzed":
        trial.query("ANALYZE dhara_task")
