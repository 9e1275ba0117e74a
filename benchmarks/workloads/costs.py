"""W26: what a task costs the database server over its whole life."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from benchmarks.contender import Contender
from benchmarks.process import DriverFailed, family_cpu_seconds
from benchmarks.trial import Lane, OnProgress, Trial, no_progress
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_TASKS, _PER_SECOND = 8_000, 400
#: For each row, a shape of `ours/costs.py` and the number of workers.
_CASES = {
    "single enqueues": ("single", 1),
    "single enqueues, 4 workers": ("single", 4),
    "batches of 100": ("batch", 1),
    "atomic=True": ("atomic", 1),
    "a limit with 100 keys": ("limited", 1),
    "1 kB of arguments": ("large", 1),
}
#: On a busy machine, the enqueues fall behind. The CPU time per task then differs, too.
_RATE = "SELECT count(*) / extract(epoch FROM max(finished_at) - min(enqueued_at)) FROM dhara_task"
_COUNTERS = """
    SELECT (pg_current_wal_insert_lsn() - '0/0')::float8, pg_snapshot_xmax(pg_current_snapshot())::text::float8,
           pg_table_size('dhara_task')::float8, pg_indexes_size('dhara_task')::float8
"""


class _Usage(NamedTuple):
    """What the server has used so far. The CPU time is in microseconds, and the sizes are in bytes."""

    cpu: float
    wal: float
    transaction_ids: float
    table: float
    indexes: float

    def per_task_since(self, before: _Usage, tasks: int) -> _Usage:
        return _Usage(*((now - then) / tasks for now, then in zip(self, before, strict=True)))


class W26(Workload):
    name = "W26"
    title = "The cost of a task"
    measures = (
        "One process enqueues 8,000 tasks that do nothing, 400 each second, while a worker with default settings runs "
        "them. Then the table is vacuumed and frozen, the tasks are pruned, and the table "
        "is vacuumed again. A checkpoint separates these four phases, as it does when tasks are kept for hours, so "
        "each phase writes full pages to the WAL. The CPU time is that of all processes of the server. The columns "
        'marked "running" cover only the first phase: enqueue, claim and settle. Sizes are taken before pruning.'
    )
    prediction = (
        "A single enqueue, its claim and its settle take 300 µs each, and pruning and vacuuming 20 µs together. "
        "Batches cost a tenth of that, `atomic=True` a third more, and a limit or four workers twice as much. A task "
        "writes 1.5 kB of WAL while it runs and 3.2 kB in all, or 8 kB with 1 kB of arguments. It takes 770 bytes on "
        "disk, and uses three transaction IDs unless it is enqueued in a batch."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("rate", "tasks/s"),
        Metric("cpu", "server CPU µs"),
        Metric("cpu_running", "running"),
        Metric("wal", "WAL bytes"),
        Metric("wal_running", "running"),
        Metric("table", "table bytes"),
        Metric("indexes", "index bytes"),
        Metric("transaction_ids", "transaction IDs", 2),
    )
    primary = "cpu"
    targets = ()

    def parts(self, scale: Scale) -> tuple[str, ...]:
        return tuple(_CASES)

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def row(self, contender: Contender, part: str) -> str:
        return part

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        (shape, size), count = _CASES[part], scale.count(_TASKS)
        with lane.trial(f"{self.name} {shape}") as trial:
            with trial.workers(size, 0) as workers:
                trial.drain(workers, no_progress, lambda: size - trial.number("SELECT count(*) FROM dhara_worker"))
                before = _checkpoint(trial)
                trial.run("steady", shape, count, _PER_SECOND)
                trial.drain(workers, on_progress)
                running = _checkpoint(trial).per_task_since(before, count)
            if trial.done() != count:
                raise DriverFailed(f"{trial.done()} of {count} tasks have completed")
            rate = trial.number(_RATE)
            _vacuum_and_prune(trial)
            life = _checkpoint(trial).per_task_since(before, count)
        figures = life._asdict() | {"table": running.table, "indexes": running.indexes}
        figures |= {"cpu_running": running.cpu, "wal_running": running.wal, "rate": rate}
        return Outcome({name: value for name, value in figures.items() if lane.server.data or "cpu" not in name})


def _vacuum_and_prune(trial: Trial) -> None:
    trial.query("VACUUM (FREEZE, INDEX_CLEANUP ON) dhara_task")
    trial.query("CHECKPOINT")
    trial.variables["DHARA_RETAIN_COMPLETED_SECONDS"] = "0"
    trial.run("prune")
    trial.query("CHECKPOINT")
    # A table in use is never truncated.
    trial.query("VACUUM (TRUNCATE false) dhara_task")
    if left := trial.done():
        raise DriverFailed(f"{left} tasks were not pruned")


def _checkpoint(trial: Trial) -> _Usage:
    """Write all changed pages, and then read the counters. The CPU time of a remote server is unknown."""
    trial.query("CHECKPOINT")
    postmaster = trial.postmaster()
    return _Usage(family_cpu_seconds([postmaster]) * 1e6 if postmaster else 0.0, *trial.query(_COUNTERS)[0])
