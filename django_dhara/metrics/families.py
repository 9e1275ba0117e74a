"""The counters of a process since its start, as metric families. `telemetry.counters` and the worker's `stats.Recorder`
hold the values.

Where the labels are known in advance, a counter is reported as 0 before its first event. Otherwise, Prometheus would
miss the first increase."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from django_dhara import __version__, stats
from django_dhara.tasks import registry
from django_dhara.telemetry import counters
from django_dhara.worker import Worker, health
from django_dhara.worker.summary import WorkerState

_FUNCTION_LABELS = ("backend", "queue", "function")
#: The metrics use every fourth bucket of the statistics, from 1 ms to 19 hours. Each bound is four times the one
#: before.
_BOUNDS = tuple(range(0, 54, 4))

#: The name of each metric, its help text, and the name of its count in `Recorder`.
_RUN_COUNTERS = (
    ("dhara_tasks_completed", "Runs that succeeded; each completed its task.", "completed"),
    ("dhara_runs_failed", "Runs that raised an exception or exceeded their timeout.", "failed"),
    ("dhara_tasks_dead", "Tasks that became DEAD.", "dead"),
    (
        "dhara_tasks_canceled",
        "Tasks that were canceled while they ran, that expired, or that waited for a canceled task.",
        "canceled",
    ),
    ("dhara_runs_snoozed", "Runs that raised Snooze.", "snoozed"),
    ("dhara_runs_interrupted", "Runs that were interrupted because their worker stopped.", "interrupted"),
)


#: Kinds of database errors in a worker; see `counters.DATABASE_ERRORS`.
_DATABASE_ERROR_LABELS = [("worker", kind) for kind in ("connect", "lost", "busy", "refused")]

_Key = TypeVar("_Key", bound=tuple[str, ...])
_Value = TypeVar("_Value")


class ProcessFamilies(Collector):
    """The metrics of any process: its enqueues and events."""

    def collect(self) -> Iterator[Metric]:
        text = "Tasks that this process enqueued and committed."
        yield of_counts("dhara_tasks_enqueued", text, counters.ENQUEUED, zeros=enqueueable_functions())
        text = "Events that this process published, and whether anybody subscribes to their topic."
        yield of_counts("dhara_events_published", text, counters.PUBLISHED)

    def describe(self) -> Iterable[Metric]:
        return ()


class WorkerFamilies(Collector):
    """The metrics of a worker process."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def describe(self) -> Iterable[Metric]:
        """Return nothing, so that the registry does not collect metrics to compare names."""
        return ()

    def collect(self) -> Iterator[Metric]:
        glance, wanted = self._worker.glance(), self._worker.wanted
        functions = {each for each in enqueueable_functions() if each[0] == wanted.backend}
        queues = {each[:2] for each in functions} | {(wanted.backend, queue) for queue in wanted.queues}
        yield from _run_metrics(glance.totals, functions)
        text = "Tasks of lost workers that the reaper in this process rescued."
        yield of_counts("dhara_tasks_rescued", text, counters.RESCUED, zeros=queues)
        text = "Runs that lost their task to another run or a change."
        yield of_counts("dhara_leases_lost", text, counters.LEASES_LOST, zeros=queues)
        yield from self._process_metrics(glance)
        yield histogram_to_metric("dhara_claim_tasks", "Tasks per claim.", counters.CLAIM_TASKS)
        yield histogram_to_metric("dhara_claim_seconds", "Duration of a claim.", counters.CLAIM_SECONDS)
        yield histogram_to_metric("dhara_settle_runs", "Runs settled per statement.", counters.SETTLE_RUNS)
        yield histogram_to_metric(
            "dhara_settle_seconds", "Duration of a statement that settles.", counters.SETTLE_SECONDS
        )
        text = "Statements of the worker that failed."
        yield of_counts("dhara_database_errors", text, counters.DATABASE_ERRORS, zeros=_DATABASE_ERROR_LABELS)
        yield of_counts("dhara_database_connects", "Database sessions that the worker opened.", counters.CONNECTS)

    def _process_metrics(self, glance: WorkerState) -> Iterator[Metric]:
        worker, options = self._worker, self._worker.options
        about = {
            "backend": worker.wanted.backend,
            "name": worker.presence.name,
            "id": str(worker.id),
            "version": __version__,
        }
        yield gauge("dhara_worker_info", "Identity of this worker.", tuple(about), {tuple(about.values()): 1})
        slots = {("plain",): options.slots, ("async",): options.async_concurrency}
        yield gauge("dhara_worker_slots", "Functions that can run at the same time.", ("kind",), slots)
        load = glance.load
        inflight = {("running",): load.running, ("waiting",): load.waiting, ("ended",): load.ended}
        text = "Tasks in this worker: running, waiting for a slot, or ended but not yet settled."
        yield gauge("dhara_worker_inflight", text, ("state",), inflight)
        text = "Timed-out functions on threads that cannot be stopped."
        yield gauge("dhara_worker_abandoned_threads", text, (), {(): load.abandoned})
        text = "Signals and log records that wait for their receivers."
        yield gauge("dhara_worker_waiting_signals", text, (), {(): load.receivers})
        yield gauge("dhara_worker_draining", "1 while the worker drains.", (), {(): glance.is_draining})
        text = "Seconds since the last iteration of the control loop."
        yield gauge("dhara_worker_silent_seconds", text, (), {(): glance.silent_seconds})
        yield gauge(
            "dhara_database_up", "1 while the worker is connected to the database.", (), {(): glance.has_database}
        )


def enqueueable_functions() -> set[tuple[str, str, str]]:
    """Backend, default queue and path of the functions that this process can enqueue with django_dhara."""
    ours = {backend.alias for backend in health.get_valid_backends()}
    return {each for each in registry.loaded() if each[0] in ours}


def _run_metrics(
    totals: Mapping[tuple[str, str, str], stats.Counts], functions: Iterable[tuple[str, str, str]]
) -> Iterator[Metric]:
    expected = with_zeros(totals, functions, stats.Counts())
    for name, text, what in _RUN_COUNTERS:
        yield counter(
            name, text, _FUNCTION_LABELS, {pair: counts.counts.get(what, 0) for pair, counts in expected.items()}
        )
    text = "Time from when a task was due until it was claimed."
    yield _duration_histogram("dhara_task_wait_seconds", text, totals, lambda it: (it.wait_histogram, it.wait_seconds))
    text = "Duration of runs."
    yield _duration_histogram("dhara_task_run_seconds", text, totals, lambda it: (it.run_histogram, it.run_seconds))


def _duration_histogram(
    name: str,
    text: str,
    totals: Mapping[tuple[str, str, str], stats.Counts],
    of: Callable[[stats.Counts], tuple[Mapping[int, int], float]],
) -> Metric:
    family = HistogramMetricFamily(name, text, labels=_FUNCTION_LABELS)
    for pair, counts in totals.items():
        histogram, seconds = of(counts)
        family.add_metric(pair, buckets=_cumulative_buckets(histogram), sum_value=seconds)
    return family


def _cumulative_buckets(histogram: Mapping[int, int]) -> list[tuple[str, float]]:
    """Cumulative counts by upper bound."""
    found: list[tuple[str, float]] = []
    for bound in _BOUNDS:
        number = sum(count for at, count in histogram.items() if at <= bound)
        found.append((_format_bound(stats.upper_bound(bound)), number))
    return [*found, ("+Inf", sum(histogram.values()))]


def _format_bound(bound: float) -> str:
    """Format a number like Prometheus."""
    return str(floatToGoString(bound))  # type: ignore[no-untyped-call]


def of_counts(name: str, text: str, counts: counters.Counts, zeros: Iterable[tuple[str, ...]] = ()) -> Metric:
    """Return a counter of `telemetry.counters` as a metric.

    Args:
        zeros: labels that are reported as 0 if nothing was counted for them.
    """
    return counter(name, text, counts.labels, with_zeros(counts.all(), zeros, 0))


def counter(name: str, text: str, labels: Sequence[str], values: Mapping[tuple[str, ...], float]) -> Metric:
    """Return a counter with a value for each combination of labels."""
    family = CounterMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        family.add_metric(key, value)
    return family


def with_zeros(counted: Mapping[_Key, _Value], keys: Iterable[_Key], zero: _Value) -> dict[_Key, _Value]:
    """Add a zero for each key without a count, until the limit on series is reached."""
    room = max(counters.most_series - len(counted), 0)
    return {**counted, **dict.fromkeys(sorted(set(keys) - counted.keys())[:room], zero)}


def histogram_to_metric(name: str, text: str, histogram: counters.Histogram) -> Metric:
    """Return a histogram of `telemetry.counters` as a metric."""
    bounds, counts, total = histogram.sum()
    seen, found = 0, []
    for bound, count in zip((*bounds, float("inf")), counts, strict=True):
        seen += count
        found.append((_format_bound(bound), float(seen)))
    family = HistogramMetricFamily(name, text)
    family.add_metric([], buckets=found, sum_value=total)
    return family


def gauge(name: str, text: str, labels: Sequence[str], values: Mapping[Any, float]) -> Metric:
    """Return a gauge with a value for each combination of labels."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        family.add_metric(key, float(value))
    return family
