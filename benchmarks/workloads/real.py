"""W19: tasks that read a row through the ORM and save it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import ClassVar

from benchmarks.contender import Contender
from benchmarks.process import DriverFailed, Process, family_cpu_seconds
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.workload import CELERY, LIMIT, US, Metric, Outcome, Scale, Workload

_ROWS = 16_000
#: The table of `peers/shared/orders.py`.
_ORDERS = """
    CREATE TABLE bench_order (
        id bigint PRIMARY KEY, customer varchar(100) NOT NULL, email varchar(254) NOT NULL,
        total numeric(10, 2) NOT NULL, is_paid boolean NOT NULL, created_at timestamptz NOT NULL,
        changes integer NOT NULL, changed_by integer);
    INSERT INTO bench_order SELECT i, 'Customer ' || i, i || '@example.com', i / 100.0, i % 2 = 0, now(), 0
    FROM generate_series(0, {last}) AS i
"""
_CHANGED = "SELECT count(*) FROM bench_order WHERE changes > 0"
_PROCESSES = "SELECT count(DISTINCT changed_by) FROM bench_order WHERE changes > 0"
#: A round measures this many tasks, unless that would take longer than `_MAX_SECONDS`.
_TASKS, _MAX_SECONDS = 5_000, 12.0
_STEP_SECONDS, _START_SECONDS = 0.3, 60.0


@dataclass(frozen=True)
class _Case:
    """One row of the table.

    Args:
        function: a function of `ours/real.py`.
        variables: added to the environment of the worker.
        loops: the number of processes that run the function without a queue.
        workload: the value of BENCH_WORKLOAD.
    """

    contender: str = US
    function: str = "change"
    variables: Mapping[str, str] = field(default_factory=dict)
    loops: int = 0
    workload: str = "W19"


_FOUR, _UNTUNED = {"BENCH_PROCESSES": "4"}, {"BENCH_CONN_MAX_AGE": "0"}
_LOOPS, _CHILDREN, _THREADS = "bare, 4 loops", "4 processes", "default threads"
_PREFORK, _NEW_PREFORK = "celery, prefork, early acknowledgement", "celery, prefork, CONN_MAX_AGE=0"
_EARLY = {"BENCH_ACKS_EARLY": "1"}
_NEW_THREADS, _NEW_CHILDREN = "CONN_MAX_AGE=0, threads", "CONN_MAX_AGE=0, processes"
_OWN, _ATOMIC, _ASYNC, _KEYED = "own transaction", "atomic=True", "async def", "limit for each row"
_COROUTINES, _TEN, _ISOLATED = "bare, 10 coroutines", {"BENCH_COROUTINES": "10"}, {"BENCH_ISOLATED": "1"}
_BREAKER = "breaker for each row"
_TEN_THREADS = {"BENCH_THREADS": "10"} | _ISOLATED
#: Rows that are compared with each other are close together, because a machine's speed drifts.
_CASES = {
    "bare, 1 loop": _Case(LIMIT, loops=1),
    "bare, 4 isolated loops": _Case(LIMIT, loops=4, variables=_ISOLATED),
    "bare, 4 children": _Case(LIMIT, variables=_FOUR | _ISOLATED),
    _LOOPS: _Case(LIMIT, loops=4),
    _CHILDREN: _Case(variables=_FOUR),
    _PREFORK: _Case(CELERY, variables=_FOUR | _EARLY),
    _NEW_CHILDREN: _Case(variables=_FOUR | _UNTUNED),
    _NEW_PREFORK: _Case(CELERY, variables=_FOUR | _UNTUNED),
    "celery, prefork": _Case(CELERY, variables=_FOUR),
    "celery, thread pool": _Case(CELERY),
    "bare, 10 threads, CONN_MAX_AGE=0": _Case(LIMIT, loops=1, variables=_TEN_THREADS | _UNTUNED),
    "bare, 10 threads": _Case(LIMIT, loops=1, variables=_TEN_THREADS),
    _NEW_THREADS: _Case(variables=_UNTUNED),
    _THREADS: _Case(),
    _KEYED: _Case(workload="W19 limit"),
    _BREAKER: _Case(workload="W19 breaker"),
    _ASYNC: _Case(function="achange"),
    _COROUTINES: _Case(LIMIT, loops=1, variables=_TEN),
    "bare, 10 isolated coroutines": _Case(LIMIT, loops=1, variables=_TEN | _ISOLATED),
    "bare, 10 coroutines with a queue": _Case(LIMIT, function="achange", variables=_TEN | _ISOLATED),
    _OWN: _Case(function="change_in_transaction"),
    _ATOMIC: _Case(function="change_atomically"),
}


class W19(Workload):
    name = "W19"
    title = "Real tasks"
    measures = (
        "Each task reads one row of a model with eight columns by its primary key, changes it and calls `save()`. One "
        "worker command works on a backlog. Once all its processes have started, it is measured for 5,000 tasks, or "
        "for 12 seconds at most. Every other round runs backward, and each target is the median of its rounds' ratios. "
        "Rows without a target are measured once. The bare loops call the same function without a queue, each in its "
        "own process. Isolated loops also check or reset their connection after each call, as a worker does, and so do "
        "the bare threads and children. The children get their tasks from a parent that only claims and settles. Like "
        "a worker's children, they are fresh interpreters, reset their process after each task, and report each "
        "outcome at once. The coroutines with a queue are isolated too, and get their tasks from a thread that only "
        "claims and settles. Rows that name no other contender are django-dhara's, with default threads and "
        "CONN_MAX_AGE=60 unless they say otherwise. Celery with CONN_MAX_AGE=0 has its default settings. The CPU "
        "time of the server is PostgreSQL's, and does not include Redis."
    )
    prediction = (
        "The ORM takes most of the time. Four processes reach 0.85 of four bare loops, which is 1.85 x Celery. "
        "`atomic=True` reaches 0.75 of a function with its own transaction. CONN_MAX_AGE=0 costs 10 %, a limit 5 %, "
        "and `async def` reaches 0.75 of bare coroutines. A closed breaker costs as much as a limit, because a success "
        "writes nothing more."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "tasks/s"),
        Metric("cpu", "CPU µs/task"),
        Metric("worker_cpu", "worker CPU µs/task"),
        Metric("server_cpu", "server CPU µs/task"),
    )
    primary = "rate"
    targets = (
        Target(_CHILDREN, "rate", 0.8, 0.9, of=(_LOOPS,), says="4 processes vs. no queue"),
        Target(_CHILDREN, "rate", 1.8, 2.0, of=(_PREFORK,), says="4 processes vs. Celery"),
        Target(_NEW_CHILDREN, "rate", 3.0, 3.5, of=(_NEW_PREFORK,), says="CONN_MAX_AGE=0 vs. Celery"),
        Target(_ATOMIC, "rate", 0.75, 0.85, of=(_OWN,), says=_ATOMIC),
        Target(_NEW_THREADS, "rate", 0.85, 0.95, of=(_THREADS,), says=_NEW_THREADS),
        Target(_NEW_CHILDREN, "rate", 0.8, 0.95, of=(_CHILDREN,), says=_NEW_CHILDREN),
        Target(_ASYNC, "rate", 0.8, 0.9, of=(_COROUTINES,), says=_ASYNC),
        Target(_KEYED, "rate", 0.85, 0.95, of=(_THREADS,), says=_KEYED),
        Target(_BREAKER, "rate", 0.9, of=(_KEYED,), says=_BREAKER),
    )
    paired = by_round = ("rate", "cpu")

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(_CASES)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == _CASES[part].contender

    def is_once(self, part: str) -> bool:
        return not any(part in (target.row, *target.of) for target in self.targets)

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        case = _CASES[part]
        # Redis has no templates, so it is filled each time, and with fewer tasks.
        count = _ROWS // 2 if case.contender == CELERY else _ROWS
        with lane.trial(case.workload, _template(lane, case)) as trial:
            trial.variables |= case.variables
            if case.contender == CELERY:
                trial.run("fill", "change", count)
            with _loops(trial, case.loops) if case.loops else trial.workers(1, 0) as workers:
                _await_start(trial, workers, int(case.variables.get("BENCH_PROCESSES", len(workers))))
                figures = _watch(trial, workers, count, scale, on_progress)
            changes = dict(trial.query("SELECT changes, count(*) FROM bench_order GROUP BY changes"))
            finished = count - trial.remaining() if case.contender == CELERY else trial.done()
        # Celery may stop before it has acknowledged its last tasks, and a loop has no tasks.
        check_changes(changes, finished or 0, is_exact=case.contender == US)
        return Outcome(figures)


def orders_sql(rows: int) -> str:
    """SQL that creates and fills the table of orders."""
    return _ORDERS.format(last=rows - 1)


def _template(lane: Lane, case: _Case) -> str:
    fill = [] if case.loops or case.contender == CELERY else [("changes", case.function, _ROWS)]
    name = f"{case.workload} {case.function.removeprefix('change_') if fill else 'rows'}"
    return lane.further_template(name, [orders_sql(_ROWS), *fill, "VACUUM ANALYZE"], case.workload)


@contextmanager
def _loops(trial: Trial, count: int) -> Iterator[list[Process]]:
    with ExitStack() as stack:
        yield [stack.enter_context(trial.start("loop", first, _ROWS, count)) for first in range(count)]


def _await_start(trial: Trial, workers: Sequence[Process], expected: int) -> None:
    """Wait until the expected number of processes have been changing rows for a moment."""
    deadline, before = time.monotonic() + _START_SECONDS, 0.0
    while (processes := trial.number(_PROCESSES)) != before or processes < expected:
        if time.monotonic() > deadline:
            raise workers[0].failure(f"the workers have not started after {_START_SECONDS:g} s")
        before = processes
        _step(workers)


def _watch(
    trial: Trial, workers: Sequence[Process], count: int, scale: Scale, on_progress: OnProgress
) -> dict[str, float]:
    """Measure one round. It ends early if the backlog is about to run out."""
    tasks, seconds = scale.count(_TASKS), scale.seconds(_MAX_SECONDS)
    cpu_before = cpu_seconds(trial, workers)
    began, first = time.monotonic(), trial.number(_CHANGED)
    passed, last, step = 0.0, first, 0.0
    while last - first < tasks and passed < seconds and last + 2 * step < count:
        _step(workers)
        passed, changed = time.monotonic() - began, trial.number(_CHANGED)
        last, step = changed, changed - last
        on_progress(min(max((last - first) / tasks, passed / seconds), 1.0))
    if last in (first, count):
        raise workers[0].failure(f"no steady rate: {first:g} of {count} rows were changed at first, and then {last:g}")
    cpu = {name: used - cpu_before[name] for name, used in cpu_seconds(trial, workers).items()}
    cpu["cpu"] = sum(cpu.values())
    return {"rate": (last - first) / passed} | {name: used * 1e6 / (last - first) for name, used in cpu.items()}


def _step(workers: Sequence[Process]) -> None:
    time.sleep(_STEP_SECONDS)
    for worker in workers:
        worker.check()


def cpu_seconds(trial: Trial, workers: Sequence[Process]) -> dict[str, float]:
    """The CPU time that the workers and the server have used so far."""
    postmaster = trial.postmaster()
    server = {"server_cpu": family_cpu_seconds([postmaster])} if postmaster else {}
    return {"worker_cpu": family_cpu_seconds([worker.pid for worker in workers])} | server


def check_changes(changes: Mapping[int, int], finished: int, *, is_exact: bool) -> None:
    """Check that each finished task has changed its row once.

    Args:
        changes: the number of rows, by how often they were changed.
        is_exact: no other rows may have been changed.

    Raises:
        DriverFailed
    """
    if repeated := sum(rows for times, rows in changes.items() if times > 1):
        raise DriverFailed(f"{repeated} rows were changed more than once")
    changed = changes.get(1, 0)
    if changed < finished or (is_exact and changed > finished):
        raise DriverFailed(f"{finished} tasks have finished, but {changed} rows were changed")
