"""The tables of docs/benchmarks.md: the recorded figures that help a user to choose."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from benchmarks import results, table
from benchmarks.workloads.workload import CELERY, US

#: The rows of W19, each with its title in the manual.
_REAL_TASKS = {
    "bare, 4 loops": "no queue, 4 processes",
    "bare, 4 children": "no worker, 4 processes whose parent only claims and settles",
    "4 processes": "Dhara, 4 processes",
    "celery, prefork, early acknowledgement": "Celery, 4 processes, early acknowledgement (its default)",
    "celery, prefork": "Celery, 4 processes, `acks_late`",
    "default threads": "Dhara, 10 threads",
    "celery, thread pool": "Celery, 10 threads, `acks_late`",
    "CONN_MAX_AGE=0, threads": "Dhara, 10 threads, `CONN_MAX_AGE=0`",
    "limit for each row": "Dhara, 10 threads, with a limit for each row",
    "atomic=True": "Dhara, 10 threads, `atomic=True`",
    "async def": "Dhara, `async def`",
}

#: The columns of the comparison: title, workload, metric.
_COMPARED = (
    ("tasks/s, 1 process", "W1", "rate"),
    ("tasks/s, 2 processes", "W1", "rate_2"),
    ("enqueues/s, one by one", "W2", "rate"),
    ("enqueues/s, in bulk", "W3", "rate"),
    ("latency p50, ms", "W4", "p50"),
)

_OUTAGE = {"no breaker, 1 worker": "Dhara without a breaker", "celery, 1 worker": "Celery"}

#: A title, a workload, a metric, Dhara's row, and the titles of the rows beside it.
_Measurement = tuple[str, str, str, str, Mapping[str, str]]
_OTHERS: tuple[_Measurement, ...] = (
    ("statements per second of an idle worker", "W6", "statements", US, {}),
    ("ms for the admin's list of 5 million tasks", "W11", "tasks", US, {}),
    ("ms for its slowest search", "W11", "search, bare value among pending tasks", US, {}),
    ("empty steps per second", "W22", "rate", US, {"dbos": "DBOS", "django-absurd": "django-absurd"}),
    ("ms of CPU time added to a site's start", "W27", "cpu", US, {"celery-apps": "Celery with its two Django apps"}),
    ("MB added to a site's process", "W27", "memory", US, {"celery-apps": "Celery with its two Django apps"}),
    ("MB for 8 children that import pandas, SciPy and six other libraries", "W28", "memory", US, {CELERY: "Celery"}),
    ("calls to a service that hangs for 40 s, worst round", "W29", "calls", "breaker, 1 worker", _OUTAGE),
    ("seconds that other tasks wait meanwhile, p95, worst round", "W29", "wait", "breaker, 1 worker", _OUTAGE),
    ("seconds to catch up once the service is back, worst round", "W29", "recovery", "breaker, 1 worker", _OUTAGE),
)

_HEAD = ["", "Dhara", "for comparison"]

_ONE_EACH = {"one task each": "one task each", "celery-batches": "celery-batches"}
_WAITING = {"no other group": "with none"}
_COLLECTED: tuple[_Measurement, ...] = (
    ("values per second", "W30", "rate", "collected calls", _ONE_EACH),
    ("ms from a group's due time to its start, with 100,000 others", "W32", "mean", "100,000 waiting groups", _WAITING),
)


def real_tasks_table() -> str:
    """The rates of the tasks that use the ORM."""
    run = results.load()["W19"]
    rows = [[title, _figure(run, name, "rate")] for name, title in _REAL_TASKS.items()]
    return _piped(["", "tasks/s"], rows)


def comparison_table() -> str:
    """The figures of each queue for tasks that do nothing."""
    runs = results.load()
    rows = [
        [queue, *(_figure(runs[workload], queue, metric) for _, workload, metric in _COMPARED)]
        for queue in runs["W1"]["rows"]
    ]
    head = ["", *(title for title, _, _ in _COMPARED)]
    return f"{_piped(head, rows)}\n\nMeasured on {_circumstances(runs['W1'])}."


def others_table() -> str:
    """One figure in each row, with those of other queues where they were measured."""
    return _piped(_HEAD, _measurement_rows(_OTHERS))


def collected_table() -> str:
    """The figures of collected calls, with their own version and circumstances."""
    run = results.load()["W31"]
    costs = [
        [
            f"µs of CPU time to collect {row} (W31)",
            _figure(run, row, "collect"),
            f"`enqueue()` {_figure(run, row, 'enqueue')}",
        ]
        for row in run["rows"]
    ]
    version = run["versions"]["django_dhara"].split()[0]
    figures = _piped(_HEAD, _measurement_rows(_COLLECTED) + costs)
    return f"{figures}\n\nVersion {version}, measured on {_circumstances(run)}."


def _measurement_rows(measurements: tuple[_Measurement, ...]) -> list[list[str]]:
    runs = results.load()
    return [
        [
            f"{title} ({workload})",
            _figure(runs[workload], ours, metric),
            "; ".join(f"{name} {_figure(runs[workload], row, metric)}" for row, name in others.items()),
        ]
        for title, workload, metric, ours, others in measurements
    ]


def _figure(run: Mapping[str, Any], row: str, metric: str) -> str:
    """A figure with its range, or an empty string if the row did not take part."""
    [digits] = (each["digits"] for each in run["metrics"] if each["name"] == metric)
    return table.with_range(run["rows"][row], metric, digits) if row in run["rows"] else ""


def _piped(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(table.piped([head, *rows])).strip()


def _circumstances(run: Mapping[str, Any]) -> str:
    machine, versions = run["machine"], run["versions"]
    software = ", ".join(f"{name} {versions[name]}" for name in ("PostgreSQL", "Python", "Django"))
    return f"{run['date'][:10]} with {machine['cores']} cores of {machine['cpu']}, {machine['memory']}, {software}"
