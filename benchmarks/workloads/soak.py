"""W25: the soak test. Workers run a mixed load for an hour, and nothing may grow."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import ClassVar

from benchmarks import flat
from benchmarks.contender import Contender
from benchmarks.flat import Allowance
from benchmarks.process import DriverFailed, Process, family, wait_until
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress, Trial
from benchmarks.workloads.real import orders_sql
from benchmarks.workloads.workload import US, Metric, Outcome, Scale, Workload

_RETAIN_SECONDS = 120
#: The most samples that are taken of a series, and the number of points to which they are reduced for the record.
_SAMPLES, _POINTS = 360, 40
_WORKERS = {"thread worker": {"BENCH_CONN_MAX_AGE": "0"}, "process worker": {"BENCH_PROCESSES": "2"}}
_RETENTION = {
    f"DHARA_RETAIN_{kind}_SECONDS": str(_RETAIN_SECONDS) for kind in ("COMPLETED", "CANCELED", "DEAD", "KEYED")
}
#: No setting shortens the life of these rows. Each table has the column of its expiry, and the usual life of a row.
_LONG_LIVED = {
    "dhara_event": ("kept_until", "1 day"),
    "dhara_limit_key": ("kept_until", "1 hour"),
    "dhara_unique": ("expires_at", "1 day"),
    "dhara_unique_start": ("kept_until", "30 days"),
}
#: Moves the expiry of those rows to the present once they are as old as the retention. The workers still delete them.
_EXPIRE = """
    UPDATE {table} SET {column} = now() WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {table} WHERE {column} > now() AND {column} < now() + interval '{life}' - interval '{age} s'
        FOR UPDATE SKIP LOCKED))
"""
#: The tables that are kept for longer than the test runs. They may only gain so many rows per minute: the statistics
#: one for each worker, function and queue, and the schedule's history one for each slot. The load has 18 functions,
#: and one of them uses up to 12 further queues in a minute.
_ROWS_PER_MINUTE = {"dhara_minute": len(_WORKERS) * (18 + 12), "dhara_quarter": 18 / 15 + 12, "dhara_slot": 6}
#: The load must insert rows into these tables, and the workers must delete rows from them.
_PRUNED = ("dhara_task", "dhara_attempt", "dhara_log", "dhara_step", "dhara_link", *_LONG_LIVED)
#: By the first word of a series' name. Memory is in MB, and tables and indexes are in kB. Memory has an amount
#: as well as a share, because a process with little to do takes an hour to fill Python's free lists and caches.
ALLOWANCES = {
    "memory": Allowance(0.04, 2),
    "session": Allowance(0.1, 2),
    "files": Allowance(0, 3),
    "threads": Allowance(0, 3),
    "connections": Allowance(0, 3),
    "unfinished": Allowance(0, 50),
    "table": Allowance(0.1, 64),
    "index": Allowance(0.1, 64),
}
#: The process that renews leases for a stalled worker imports psycopg when it is first needed, however late.
_BACKUP, _BACKUP_MEMORY = "lease backup", Allowance(0, 30)

#: The size of a table includes its TOAST table, and that table's index.
_SIZES = r"""
    SELECT CASE relkind WHEN 'r' THEN 'table ' ELSE 'index ' END || relname, owner.name,
           pg_table_size(pg_class.oid) / 1024
    FROM pg_class LEFT JOIN pg_index ON indexrelid = pg_class.oid,
         LATERAL (SELECT coalesce(indrelid, pg_class.oid)::regclass::text AS name) AS owner
    WHERE relkind IN ('r', 'i') AND owner.name LIKE 'dhara\_%'
"""
_SESSIONS = """
    SELECT pid, application_name FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend'
"""
_UNFINISHED = "SELECT count(*) FROM dhara_task WHERE finished_at IS NULL"
_CHANGES = "SELECT relname, n_tup_ins, n_tup_del FROM pg_stat_user_tables"

Series = Mapping[str, Sequence[float]]


class W25(Workload):
    name = "W25"
    title = "A soak test"
    measures = (
        "Two workers run a [mixed load](ours/soak.py), which is enqueued once a second. One has threads and "
        "CONN_MAX_AGE=0, the other two child processes. Finished tasks are kept for two minutes, and autovacuum has "
        "its default settings. [README.md](README.md#the-soak-test) says what is sampled, and what counts as flat."
    )
    prediction = (
        "After the warm-up, each process grows by less than 1 MB, and the number of connections does not change. The "
        "tables stop growing within ten minutes, and the indexes a few vacuums later."
    )
    predicted: ClassVar[dict[str, float]] = {}
    metrics = (
        Metric("minutes", "minutes"),
        Metric("tasks", "tasks"),
        Metric("rate", "tasks/s"),
        Metric("judged", "series judged"),
        Metric("growing", "series that grow"),
        Metric("memory_first", "memory of all worker processes after the warm-up, MB", 1),
        Metric("memory_last", "the same at the end", 1),
        Metric("connections_first", "connections after the warm-up"),
        Metric("connections_last", "the same at the end"),
        Metric("table_first", "pruned tables after the warm-up, kB"),
        Metric("table_last", "the same at the end"),
        Metric("index_first", "their indexes after the warm-up, kB"),
        Metric("index_last", "the same at the end"),
    )
    primary = "rate"
    targets = (Target(US, "growing", 0, at_most=True, says="series that grow"),)
    is_in_all = False

    def takes(self, contender: Contender, part: str) -> bool:
        return contender.name == US

    def is_once(self, part: str) -> bool:
        return True

    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        seconds = scale.seconds(scale.minutes * 60)
        with lane.trial(self.name) as trial, ExitStack() as stack:
            trial.query(orders_sql(1000))
            workers = {name: stack.enter_context(_start_worker(trial, own)) for name, own in _WORKERS.items()}
            trial.drain(list(workers.values()), on_progress, lambda: len(workers) - _count_rows(trial, "dhara_worker"))
            producer = stack.enter_context(trial.start("mix"))
            series = _watch(trial, workers, producer, seconds, on_progress)
            changes = {table: (inserted, deleted) for table, inserted, deleted in trial.query(_CHANGES)}
            failures = [*_beyond_bounds(trial, seconds), *(f"{t} was not pruned" for t in _PRUNED if not changes[t][1])]
            kept = {name for name, table, _ in trial.query(_SIZES) if table in _ROWS_PER_MINUTE}
        trends = {name: judge(name, samples) for name, samples in series.items() if name not in kept}
        growing = [f"{name} grew from {t.first:,g} to {t.last:,g}" for name, t in trends.items() if not t.is_flat]
        tasks = changes["dhara_task"][0]
        figures = {"minutes": seconds / 60, "tasks": tasks, "rate": tasks / seconds}
        figures |= {"judged": len(trends), "growing": len(growing), **_totals(trends)}
        return Outcome(figures, condense(series, seconds / 60), "; ".join([*growing, *failures]))


def judge(name: str, samples: Sequence[float]) -> flat.Trend:
    """Judge a series with the allowance for its kind."""
    kind = name.split(maxsplit=1)[0]
    return flat.judge(samples, _BACKUP_MEMORY if kind == "memory" and name.endswith(_BACKUP) else ALLOWANCES[kind])


def condense(series: Series, minutes: float) -> dict[str, list[float]]:
    """The medians that are recorded and plotted. Tables and indexes whose size never changes are left out."""
    points = min(len(series["connections"]), _POINTS)
    kept = {
        name: [round(level, 2) for level in flat.medians(samples, points)]
        for name, samples in series.items()
        if len(set(samples)) > 1 or not name.startswith(("table", "index"))
    }
    return {"minute": [minutes * number / points for number in range(1, points + 1)], **kept}


def _totals(trends: Mapping[str, flat.Trend]) -> dict[str, float]:
    return {
        f"{kind}_{end}": sum(getattr(trend, end) for name, trend in trends.items() if name.startswith(kind))
        for kind in ("memory", "connections", "table", "index")
        for end in ("first", "last")
    }


def _start_worker(trial: Trial, variables: Mapping[str, str]) -> Process:
    return trial.start("worker", "--slots", 0, **_RETENTION, **variables)


def _count_rows(trial: Trial, table: str) -> float:
    return trial.number(f"SELECT count(*) FROM {table}")


def _beyond_bounds(trial: Trial, seconds: float) -> Iterator[str]:
    for table, per_minute in _ROWS_PER_MINUTE.items():
        rows, bound = _count_rows(trial, table), per_minute * (seconds / 60 + 2)
        if rows > bound:
            yield f"{table} has {rows:g} rows, but at most {bound:.0f} are expected"


def _watch(
    trial: Trial, workers: Mapping[str, Process], producer: Process, seconds: float, on_progress: OnProgress
) -> dict[str, list[float]]:
    """Take samples at equal intervals.

    Raises:
        DriverFailed: a process has ended. Its replacement would hide a leak.
    """
    series, began = defaultdict(list), time.monotonic()
    count = min(max(int(seconds / 5), flat.WINDOWS), _SAMPLES)
    processes: dict[str, int] = {}
    for number in range(1, count + 1):
        wait_until(began + seconds * number / count)
        for process in (*workers.values(), producer):
            process.check()
        processes = processes or _name_processes(workers)
        for name, value in (*_sample_processes(processes), *_sample_database(trial)):
            series[name].append(value)
        for table, (column, life) in _LONG_LIVED.items():
            trial.query(_EXPIRE.format(table=table, column=column, life=life, age=_RETAIN_SECONDS))
        on_progress(number / count)
    return dict(series)


def _name_processes(workers: Mapping[str, Process]) -> dict[str, int]:
    named = {}
    for name, worker in workers.items():
        named[name] = worker.pid
        for number, pid in enumerate(family([worker.pid])[1:], 1):
            is_backup = b"lease_backup_process" in Path(f"/proc/{pid}/cmdline").read_bytes()
            named[f"{name}, {_BACKUP}" if is_backup else f"{name}, child {number}"] = pid
    return named


def _sample_processes(processes: Mapping[str, int]) -> Iterator[tuple[str, float]]:
    for name, pid in processes.items():
        try:
            yield f"memory of {name}", round(_status(pid, "VmRSS") / 1024, 2)
            yield f"threads of {name}", _status(pid, "Threads")
            yield f"files of {name}", len(list(Path(f"/proc/{pid}/fd").iterdir()))
        except OSError:
            raise DriverFailed(f"the process {name!r} has ended") from None


def _sample_database(trial: Trial) -> Iterator[tuple[str, float]]:
    sessions = trial.query(_SESSIONS)
    yield "connections", len(sessions)
    yield "unfinished tasks", trial.number(_UNFINISHED)
    yield from ((name, size) for name, _, size in trial.query(_SIZES))
    if trial.postmaster():
        sizes = [0]
        for pid, application in sessions:
            with suppress(OSError):  # the session has just ended
                sizes += [_status(pid, "RssAnon")] if application.startswith("dhara") else []
        yield "session with the most memory", round(max(sizes) / 1024, 2)


def _status(pid: int, field: str) -> int:
    """A number in /proc/PID/status. Sizes are in kB."""
    found = re.search(rf"^{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
    if found is None:  # a zombie
        raise ProcessLookupError(pid)
    return int(found[1])
