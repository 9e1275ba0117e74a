"""Counters that are shared by all of a site's processes. Without them, a scrape would report only one process.

If `PROMETHEUS_MULTIPROC_DIR` is set, prometheus-client keeps counters in files that all processes read. Enqueued tasks
and published events are then also counted in those files, from the start of the process.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

from prometheus_client import CollectorRegistry, Counter
from prometheus_client.metrics_core import Metric
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector

from django_dhara.metrics import families
from django_dhara.telemetry import counters

ENQUEUED_METRIC = "dhara_tasks_enqueued"
_ENQUEUED_HELP = "Tasks enqueued by all of this site's processes, counted when the transaction commits."
_EVENTS_METRIC = "dhara_events_published"
_EVENTS_HELP = "Events published by all of this site's processes, labeled by whether the topic has subscribers."


def is_enabled() -> bool:
    return bool(os.environ.get("PROMETHEUS_MULTIPROC_DIR"))


def install() -> None:
    """In multiprocess mode, also count enqueued tasks and published events in the shared files.

    Calling this more than once has no further effect.
    """
    if is_enabled():
        _share_counter(ENQUEUED_METRIC, _ENQUEUED_HELP, counters.ENQUEUED)
        _share_counter(_EVENTS_METRIC, _EVENTS_HELP, counters.PUBLISHED)


def _share_counter(name: str, text: str, counts: counters.Counts) -> None:
    if counts.on_add is None:
        counter = Counter(name, text, counts.labels, registry=CollectorRegistry())
        counts.on_add = lambda values, amount: counter.labels(*values).inc(amount)


class SharedFamilies(Collector):
    """Reads the counts of enqueued tasks and published events from the files that all web processes share.

    Other counters in those files are ignored.
    """

    def collect(self) -> Iterator[Metric]:
        families_by_name = {family.name: family for family in MultiProcessCollector(None).collect()}  # type: ignore[no-untyped-call]
        enqueued = _read_samples(families_by_name.get(ENQUEUED_METRIC), counters.ENQUEUED.labels)
        padded_counts = families.with_zeros(enqueued, families.enqueueable_functions(), 0)
        yield families.counter(ENQUEUED_METRIC, _ENQUEUED_HELP, counters.ENQUEUED.labels, padded_counts)
        labels = counters.PUBLISHED.labels
        yield families.counter(
            _EVENTS_METRIC, _EVENTS_HELP, labels, _read_samples(families_by_name.get(_EVENTS_METRIC), labels)
        )


def _read_samples(family: Metric | None, labels: Sequence[str]) -> dict[tuple[str, ...], float]:
    samples = family.samples if family else ()
    return {tuple(sample.labels[label] for label in labels): sample.value for sample in samples}
