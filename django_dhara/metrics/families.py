"""Exposes a process's counters as Prometheus metric families. The counters start at zero when the process starts.

The values are stored in `telemetry.counters` and in the worker's `stats.record.Recorder`.

Where the labels are known in advance, a counter is reported as 0 before its first event. Otherwise, Prometheus would
miss the first increase.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, TypeVar

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from django_dhara import __version__
from django_dhara.health import checks
from django_dhara.stats.histogram import upper_bound
from django_dhara.stats.tally import Tally
from django_dhara.tasks import registry
from django_dhara.telemetry import counters
from django_dhara.worker import Worker
from django_dhara.worker.control.summary import WorkerState

_FUNCTION_LABELS = ("backend", "queue", "function")
#: The Prometheus histograms use every fourth bucket of Dhara's own statistics, from 1 ms to 19 hours. Each upper bound
#: is four times the previous one.
_BUCKET_INDEXES = tuple(range(0, 54, 4))

#: Each entry holds a metric's name, its help text, and the name of the corresponding counter in `Recorder`.
_RUN_COUNTERS = (
    ("dhara_tasks_completed", "Tasks that completed successfully.", "completed"),
    ("dhara_runs_failed", "Runs that raised an exception or exceeded their timeout.", "failed"),
    ("dhara_tasks_dead", "Tasks that became DEAD.", "dead"),
    (
        "dhara_tasks_canceled",
        "Tasks that were canceled while running, that expired, or that depended on a canceled task.",
        "canceled",
    ),
    ("dhara_runs_snoozed", "Runs that raised Snooze, or that ended at a step or a wait.", "snoozed"),
    (
        "dhara_runs_interrupted",
        "Runs that were interrupted because their worker stopped or was unhealthy.",
        "interrupted",
    ),
)


#: The label values for a worker's database errors; see `counters.DATABASE_ERRORS`.
_DATABASE_ERROR_LABELS = [("worker", kind) for kind in ("connect", "lost", "busy", "refused")]

_Key = TypeVar("_Key", bound=tuple[str, ...])
_Value = TypeVar("_Value")


class ProcessFamilies(Collector):
    """Collects the metrics that every process has: the tasks it enqueued and the events it published."""

    def collect(self) -> Iterator[Metric]:
        text = "Tasks enqueued by this process, counted when the transaction commits."
        yield counts_to_metric("dhara_tasks_enqueued", text, counters.ENQUEUED, zeros=enqueueable_functions())
        text = "Events published by this process, labeled by whether the topic has subscribers."
        yield counts_to_metric("dhara_events_published", text, counters.PUBLISHED)


class WorkerFamilies(Collector):
    """The metrics of a worker process."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def collect(self) -> Iterator[Metric]:
        state, worker_filter = self._worker.get_state(), self._worker.wanted
        functions = {labels for labels in enqueueable_functions() if labels[0] == worker_filter.backend}
        queues = {labels[:2] for labels in functions} | {
            (worker_filter.backend, queue) for queue in worker_filter.queues
        }
        yield from _run_metrics(state.totals, functions)
        text = "Tasks that this process recovered from lost workers."
        yield counts_to_metric("dhara_tasks_rescued", text, counters.RESCUED, zeros=queues)
        text = "Runs that lost their lease because the task was reclaimed or modified."
        yield counts_to_metric("dhara_leases_lost", text, counters.LEASES_LOST, zeros=queues)
        yield from self._process_metrics(state)
        yield histogram_to_metric("dhara_claim_tasks", "Tasks per claim.", counters.CLAIM_TASKS)
        yield histogram_to_metric("dhara_claim_seconds", "Duration of a claim.", counters.CLAIM_SECONDS)
        yield histogram_to_metric("dhara_settle_runs", "Run outcomes stored per statement.", counters.SETTLE_RUNS)
        yield histogram_to_metric(
            "dhara_settle_seconds", "Duration of the SQL statements that save run outcomes.", counters.SETTLE_SECONDS
        )
        text = "Failed SQL statements in this worker."
        yield counts_to_metric("dhara_database_errors", text, counters.DATABASE_ERRORS, zeros=_DATABASE_ERROR_LABELS)
        yield counts_to_metric(
            "dhara_database_connects", "Database connections opened by this worker.", counters.CONNECTS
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
        yield gauge(
            "dhara_worker_slots", "The maximum number of tasks that this worker can run concurrently.", ("kind",), slots
        )
        load = state.load
        inflight = {("running",): load.running, ("waiting",): load.waiting, ("ended",): load.ended}
        text = "Tasks in this worker, by state: running, waiting to start, or ended but not yet saved."
        yield gauge("dhara_worker_inflight", text, ("state",), inflight)
        text = "Threads that are still running a timed-out task."
        yield GaugeMetricFamily("dhara_worker_abandoned_threads", text, load.abandoned)
        text = "Signals and log records that are waiting to be delivered."
        yield GaugeMetricFamily("dhara_worker_waiting_signals", text, load.receivers)
        text = "1 if the worker is draining, otherwise 0."
        yield GaugeMetricFamily("dhara_worker_draining", text, int(state.is_draining))
        text = "0 while the worker claims nothing because its functions cannot use the database, otherwise 1."
        yield GaugeMetricFamily("dhara_worker_healthy", text, int(state.is_healthy))
        text = "Seconds since the last iteration of the control loop."
        yield GaugeMetricFamily("dhara_worker_silent_seconds", text, state.silent_seconds)
        text = "1 if the worker is connected to the database, otherwise 0."
        yield GaugeMetricFamily("dhara_database_up", text, int(state.has_database))


def enqueueable_functions() -> set[tuple[str, str, str]]:
    """Return (backend, default queue, path) for each task function that this process can enqueue on a Dhara backend."""
    aliases = {backend.alias for backend in checks.get_valid_backends()}
    return {labels for labels in registry.loaded() if labels[0] in aliases}


def _run_metrics(
    totals: Mapping[tuple[str, str, str], Tally], functions: Iterable[tuple[str, str, str]]
) -> Iterator[Metric]:
    padded = with_zeros(totals, functions, Tally())
    for name, text, count_name in _RUN_COUNTERS:
        yield counter(name, text, _FUNCTION_LABELS, {key: tally.counts[count_name] for key, tally in padded.items()})
    text = "Time from when a task was due until it was claimed."
    waits = HistogramMetricFamily("dhara_task_wait_seconds", text, labels=_FUNCTION_LABELS)
    runs = HistogramMetricFamily("dhara_task_run_seconds", "Duration of runs.", labels=_FUNCTION_LABELS)
    for labels, counts in totals.items():
        waits.add_metric(labels, _cumulative_buckets(counts.wait), counts.wait_seconds)
        runs.add_metric(labels, _cumulative_buckets(counts.run), counts.run_seconds)
    yield waits
    yield runs


def _cumulative_buckets(histogram: Mapping[int, int]) -> list[tuple[str, float]]:
    """Convert a histogram to the (upper bound, cumulative count) pairs that Prometheus expects."""
    buckets: list[tuple[str, float]] = []
    for bound in _BUCKET_INDEXES:
        cumulative_count = sum(count for bucket, count in histogram.items() if bucket <= bound)
        buckets.append((_format_bound(upper_bound(bound)), cumulative_count))
    return [*buckets, ("+Inf", sum(histogram.values()))]


def _format_bound(bound: float) -> str:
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
    """Add a zero for each key that has no count, without exceeding METRICS_MAX_SERIES keys in total."""
    capacity = max(counters.max_series - len(counted), 0)
    return {**counted, **dict.fromkeys(sorted(set(keys) - counted.keys())[:capacity], zero)}


def histogram_to_metric(name: str, text: str, histogram: counters.Histogram) -> Metric:
    """Convert a histogram from `telemetry.counters` to a Prometheus metric."""
    bounds, counts, total = histogram.sum()
    buckets = zip(map(_format_bound, (*bounds, float("inf"))), accumulate(map(float, counts)), strict=True)
    return HistogramMetricFamily(name, text, buckets=list(buckets), sum_value=total)


def gauge(name: str, text: str, labels: Sequence[str], values: Mapping[Any, float]) -> Metric:
    """Return a gauge with a value for each combination of labels."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        family.add_metric(key, float(value))
    return family
