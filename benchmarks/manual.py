"""The tables of docs/benchmarks.md and the README: the recorded figures that help a user to choose."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from benchmarks import results, table
from benchmarks.workloads.workload import CELERY, US


class _Headline(NamedTuple):
    """A row of the README, which compares one figure of a workload's rows `ours` and `theirs`."""

    title: str
    workload: str
    metric: str
    ours: str
    theirs: str
    is_less_better: bool = True


_DEFAULT_CELERY = "celery-defaults"
_OURS_UNTUNED, _THEIRS_UNTUNED = "CONN_MAX_AGE=0, processes", "celery, prefork, CONN_MAX_AGE=0"
_OURS_TUNED, _THEIRS_TUNED = "4 processes", "celery, prefork, early acknowledgement"
_BREAKER, _NO_BREAKER, _RETRYING_CELERY = "breaker, 1 worker", "no breaker, 1 worker", "celery, 1 worker"
_HEADLINES = (
    _Headline(
        "tasks per second that read and save a row, 4 processes",
        "W19", "rate", _OURS_UNTUNED, _THEIRS_UNTUNED, is_less_better=False,
    ),
    _Headline(
        "the same with persistent connections and a tuned Celery",
        "W19", "rate", _OURS_TUNED, _THEIRS_TUNED, is_less_better=False,
    ),
    _Headline("tasks per second that do nothing, 1 worker", "W1", "rate", US, _DEFAULT_CELERY, is_less_better=False),
    _Headline("ms for one enqueue", "W2", "p50", US, _DEFAULT_CELERY),
    _Headline("ms from the enqueue to the start", "W4", "p50", US, _DEFAULT_CELERY),
    _Headline("MB for 8 processes of a site with large imports", "W28", "memory", US, CELERY),
    _Headline(
        "calls to a service that hangs for 40 s, with a breaker in Dhara", "W29", "calls", _BREAKER, _RETRYING_CELERY
    ),
    _Headline("seconds to catch up once it is back, worst round", "W29", "recovery", _BREAKER, _RETRYING_CELERY),
)  # fmt: skip

#: The rows of W19, each with its title in the manual.
_REAL_TASKS = {
    _OURS_UNTUNED: "Dhara, 4 processes, `CONN_MAX_AGE=0` (Django's default)",
    _THEIRS_UNTUNED: "Celery with its defaults, 4 processes, `CONN_MAX_AGE=0`",
    "bare, 4 loops": "no queue, 4 processes",
    _OURS_TUNED: "Dhara, 4 processes",
    _THEIRS_TUNED: "Celery, 4 processes, early acknowledgement",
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

_OUTAGE = {_NO_BREAKER: "Dhara without a breaker", _RETRYING_CELERY: "Celery"}
_SNAPSHOT, _NO_SNAPSHOT = "500,000 in bulk, with the snapshot", "500,000 in bulk, without"

#: A title, a workload, a metric, Dhara's row, and the titles of the rows beside it.
_Measurement = tuple[str, str, str, str, Mapping[str, str]]
_OTHERS: tuple[_Measurement, ...] = (
    ("tasks per second that wait 50 to 200 ms in 20 slots, of a possible 160", "W5", "rate", US, {CELERY: "Celery"}),
    ("ms until such a task is completed, p99, with 100 a second sent over HTTP", "W9", "p99", US, {}),
    ("tasks per second in a burst of 5,800 that each write a row", "W10", "rate", US, {CELERY: "Celery"}),
    ("tasks of that burst that never started, worst round", "W10", "lost", US, {CELERY: "Celery"}),
    ("tasks per second while an old transaction stays open", "W8", "rate", _SNAPSHOT, {_NO_SNAPSHOT: "without it"}),
    ("statements per second of an idle worker", "W6", "statements", US, {}),
    ("ms for the admin's list of 5 million tasks", "W11", "tasks", US, {}),
    ("ms for its slowest search", "W11", "search, bare value among pending tasks", US, {}),
    ("empty steps per second", "W22", "rate", US, {"dbos": "DBOS", "django-absurd": "django-absurd"}),
    ("ms of CPU time added to a site's start", "W27", "cpu", US, {"celery-apps": "Celery with its two Django apps"}),
    ("MB added to a site's process", "W27", "memory", US, {"celery-apps": "Celery with its two Django apps"}),
    ("MB for 8 children that import pandas, SciPy and six other libraries", "W28", "memory", US, {CELERY: "Celery"}),
    ("calls to a service that hangs for 40 s, worst round", "W29", "calls", _BREAKER, _OUTAGE),
    ("seconds that other tasks wait meanwhile, p95, worst round", "W29", "wait", _BREAKER, _OUTAGE),
    ("seconds to catch up once the service is back, worst round", "W29", "recovery", _BREAKER, _OUTAGE),
)

_HEAD = ["", "Dhara", "for comparison"]

_ONE_EACH = {"one task each": "one task each", "celery-batches": "celery-batches"}
_WAITING = {"no other group": "with none"}
_COLLECTED: tuple[_Measurement, ...] = (
    ("values per second", "W30", "rate", "collected calls", _ONE_EACH),
    ("ms from a group's due time to its start, with 100,000 others", "W32", "mean", "100,000 waiting groups", _WAITING),
)


def headlines_table() -> str:
    """Dhara's figures beside Celery's, with their ratios."""
    runs = results.load()
    rows = [_headline_row(runs[headline.workload], headline) for headline in _HEADLINES]
    return _piped(["", "Dhara", "Celery", "ratio", "better"], rows)


def _headline_row(run: Mapping[str, Any], headline: _Headline) -> list[str]:
    ours, theirs = (run["rows"][row]["medians"][headline.metric] for row in (headline.ours, headline.theirs))
    digits, ratio = _digits(run, headline.metric), ours / theirs
    winner = "Dhara" if (ratio < 1) == headline.is_less_better else "Celery"
    return [headline.title, table.figure(ours, digits), table.figure(theirs, digits), f"{ratio:.2g}", winner]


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
    """The figures of collected calls."""
    run = results.load()["W31"]
    costs = [
        [
            f"µs of CPU time to collect {row} (W31)",
            _figure(run, row, "collect"),
            f"`enqueue()` {_figure(run, row, 'enqueue')}",
        ]
        for row in run["rows"]
    ]
    return _piped(_HEAD, _measurement_rows(_COLLECTED) + costs)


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
    return table.with_range(run["rows"][row], metric, _digits(run, metric)) if row in run["rows"] else ""


def _digits(run: Mapping[str, Any], metric: str) -> int:
    [digits] = (int(each["digits"]) for each in run["metrics"] if each["name"] == metric)
    return digits


def _piped(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(table.piped([head, *rows])).strip()


def _circumstances(run: Mapping[str, Any]) -> str:
    machine, versions = run["machine"], run["versions"]
    software = ", ".join(f"{name} {versions[name]}" for name in ("PostgreSQL", "Python", "Django"))
    return f"{run['date'][:10]} with {machine['cores']} cores of {machine['cpu']}, {machine['memory']}, {software}"
