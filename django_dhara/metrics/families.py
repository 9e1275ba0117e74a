"""Exposes the counters of a process as Prometheus metric families. They count from the start of the process.

The values are stored in `telemetry.counters` and in the worker's `stats.Recorder`.

Where the labels are known in advance, a counter is reported as 0 before its first event. Otherwise, Prometheus would
miss the first increase.
"""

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
#: The histograms use every fourth bucket of Dhara's own statistics, from 1 ms to 19 hours. Each upper bound is four
#: times the previous one.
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


#: The label values for a worker's database errors; see `counters.DATABASE_ERRORS`.
_DATABASE_ERROR_LABELS = [("worker", kind) for kind in ("connect", "lost", "busy", "refused")]

_Key = TypeVar("_Key", bound=tuple[str, ...])
_Value = TypeVar("_Value")


class ProcessFamilies(Collector):
    """Collects the metrics that every process has: the tasks it enqueued and the events it published."""

    def collect(self) -> Iterator[Metric]:
        text = "Tasks that this process enqueued and committed."
        yield counts_to_metric("dhara_tasks_enqueued", text, counters.ENQUEUED, zeros=enqueueable_functions())
        text = "Events that this process published, and whether their topic has subscribers."
        yield counts_to_metric("dhara_events_published", text, counters.PUBLISHED)

    def describe(self) -> Iterable[Metric]:
        return ()


class WorkerFamilies(Collector):
    """The metrics of a worker process."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def describe(self) -> Iterable[Metric]:
        """Return no descriptions, so that the registry does not call `collect()` to check for duplicate names."""
        return ()

    def collect(self) -> Iterator[Metric]:
        state, worker_filter = self._worker.get_state(), self._worker.wanted
        functions = {each for each in enqueueable_functions() if each[0] == worker_filter.backend}
        queues = {each[:2] for each in functions} | {(worker_filter.backend, queue) for queue in worker_filter.queues}
        yield from _run_metrics(state.totals, functions)
        text = "Tasks of lost workers that the reaper in this process rescued."
        yield counts_to_metric("dhara_tasks_rescued", text, counters.RESCUED, zeros=queues)
        text = "Runs that lost their lease, because the task was claimed again or changed."
        yield counts_to_metric("dhara_leases_lost", text, counters.LEASES_LOST, zeros=queues)
        yield from self._process_metrics(state)
        yield histogram_to_metric("dhara_claim_tasks", "Tasks per claim.", counters.CLAIM_TASKS)
        yield histogram_to_metric("dhara_claim_seconds", "Duration of a claim.", counters.CLAIM_SECONDS)
        yield histogram_to_metric("dhara_settle_runs", "Run outcomes stored per statement.", counters.SETTLE_RUNS)
        yield histogram_to_metric(
            "dhara_settle_seconds", "Duration of a statement that stores the outcomes of runs.", counters.SETTLE_SECONDS
        )
        text = "SQL statements of the worker that failed."
        yield counts_to_metric("dhara_database_errors", text, counters.DATABASE_ERRORS, zeros=_DATABASE_ERROR_LABELS)
        yield counts_to_metric(
            "dhara_database_connects", "Database sessions that the worker opened.", counters.CONNECTS
        )

    def _process_metrics(self, state: WorkerState) -> Iterator[Metric]:
        worker, options = self._worker, self._worker.options
        info = {
            "backend": worker.wanted.backend,
            "name": worker.registration.name,
            "id": str(worker.id),
            "version": __version__,
        }
        yield gauge("dhara_worker_info", "Identity of this worker.", tuple(info), {tuple(info.values()): 1})
        slots = {("plain",): options.slots, ("async",): options.async_concurrency}
        yield gauge("dhara_worker_slots", "Functions that can run at the same time.", ("kind",), slots)
        load = state.load
        inflight = {("running",): load.running, ("waiting",): load.waiting, ("ended",): load.ended}
        text = "Tasks in this worker: running, waiting for a slot, or ended with their outcome not yet stored."
        yield gauge("dhara_worker_inflight", text, ("state",), inflight)
        text = "Timed-out functions on threads that cannot be stopped."
        yield gauge("dhara_worker_abandoned_threads", text, (), {(): load.abandoned})
        text = "Signals and log records that are waiting to be delivered."
        yield gauge("dhara_worker_waiting_signals", text, (), {(): load.receivers})
        yield gauge("dhara_worker_draining", "1 while the worker drains.", (), {(): state.is_draining})
        text = "Seconds since the last iteration of the control loop."
        yield gauge("dhara_worker_silent_seconds", text, (), {(): state.silent_seconds})
        yield gauge(
            "dhara_database_up", "1 while the worker is connected to the database.", (), {(): state.has_database}
        )


def enqueueable_functions() -> set[tuple[str, str, str]]:
    """Return (backend, default queue, path) for each function that this process can enqueue on a Dhara backend."""
    aliases = {backend.alias for backend in health.get_valid_backends()}
    return {each for each in registry.loaded() if each[0] in aliases}


def _run_metrics(
    totals: Mapping[tuple[str, str, str], stats.Counts], functions: Iterable[tuple[str, str, str]]
) -> Iterator[Metric]:
    expected = with_zeros(totals, functions, stats.Counts())
    for name, text, count_name in _RUN_COUNTERS:
        yield counter(
            name, text, _FUNCTION_LABELS, {pair: counts.counts.get(count_name, 0) for pair, counts in expected.items()}
        )
    text = "Time from when a task was due until it was claimed."
    yield _duration_histogram(
        "dhara_task_wait_seconds", text, totals, lambda each: (each.wait_histogram, each.wait_seconds)
    )
    text = "Duration of runs."
    yield _duration_histogram(
        "dhara_task_run_seconds", text, totals, lambda each: (each.run_histogram, each.run_seconds)
    )


def _duration_histogram(
    name: str,
    text: str,
    totals: Mapping[tuple[str, str, str], stats.Counts],
    get_histogram: Callable[[stats.Counts], tuple[Mapping[int, int], float]],
) -> Metric:
    family = HistogramMetricFamily(name, text, labels=_FUNCTION_LABELS)
    for pair, counts in totals.items():
        histogram, seconds = get_histogram(counts)
        family.add_metric(pair, buckets=_cumulative_buckets(histogram), sum_value=seconds)
    return family


def _cumulative_buckets(histogram: Mapping[int, int]) -> list[tuple[str, float]]:
    """Convert a histogram to the (upper bound, cumulative count) pairs that Prometheus expects."""
    buckets: list[tuple[str, float]] = []
    for bound in _BOUNDS:
        number = sum(count for bucket, count in histogram.items() if bucket <= bound)
        buckets.append((_format_bound(stats.upper_bound(bound)), number))
    return [*buckets, ("+Inf", sum(histogram.values()))]


def _format_bound(bound: float) -> str:
    """Format a bucket's upper bound the way Prometheus does."""
    return str(floatToGoString(bound))  # type: ignore[no-untyped-call]


def counts_to_metric(name: str, text: str, counts: counters.Counts, zeros: Iterable[tuple[str, ...]] = ()) -> Metric:
    """Convert a counter from `telemetry.counters` to a Prometheus metric.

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
    """Add a zero for each key that has no count, as long as the total stays within METRICS_MAX_SERIES."""
    capacity = max(counters.max_series - len(counted), 0)
    return {**counted, **dict.fromkeys(sorted(set(keys) - counted.keys())[:capacity], zero)}


def histogram_to_metric(name: str, text: str, histogram: counters.Histogram) -> Metric:
    """Convert a histogram from `telemetry.counters` to a Prometheus metric."""
    bounds, counts, total = histogram.sum()
    cumulative, buckets = 0, []
    for bound, count in zip((*bounds, float("inf")), counts, strict=True):
        cumulative += count
        buckets.append((_format_bound(bound), float(cumulative)))
    family = HistogramMetricFamily(name, text)
    family.add_metric([], buckets=buckets, sum_value=total)
    return family


def gauge(name: str, text: str, labels: Sequence[str], values: Mapping[Any, float]) -> Metric:
    """Return a gauge with a value for each combination of labels."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        family.add_metric(key, float(value))
    return family
