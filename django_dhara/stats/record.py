"""Records statistics. Each worker counts its finished runs by minute, queue and function, and saves the totals.

A worker writes only its own rows, one for each minute, queue and function, so workers never update the same row. If a
worker is killed, up to ten seconds of its counts are lost. This affects only the statistics.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.lifecycle import Claim, Ending
from django_dhara.states import State
from django_dhara.stats.tally import Tally, sum_tallies
from django_dhara.telemetry import counters


class Event(NamedTuple):
    """A finished run, as it is counted in the statistics."""

    backend: str
    queue: str
    function: str
    #: The name of the column in `Minute` that this event increments.
    what: str
    run_seconds: float | None = None
    wait_seconds: float | None = None


#: Maps each kind of outcome to the column that counts it. A task that was returned to the queue did not run, so
#: it is not counted.
_COUNTED_AS = {
    "complete": "completed",
    "fail": "failed",
    "time out": "failed",
    "discard": "failed",
    "snooze": "snoozed",
    "interrupt": "interrupted",
    "rescue": "lost",
}


def events_for_ending(claim: Claim, ending: Ending, state: State, backend: str) -> Iterator[Event]:
    """Return the events to add to the statistics once a run's outcome has been saved."""
    column = _COUNTED_AS.get(ending.outcome.verb)
    if state is State.COMPLETED:
        # This includes a run with `atomic=True` that committed just before its connection was lost.
        column = "completed"
    elif state is State.CANCELED:
        column = "canceled"  # a canceled task counts as canceled, whatever its function's outcome
    if column:
        wait_seconds = None if ending.outcome.verb == "hand back" else claim.waited
        yield Event(backend, claim.queue, claim.function, column, ending.seconds, wait_seconds)
    if state is State.DEAD:
        yield Event(backend, claim.queue, claim.function, "dead")


#: The names of the count columns and of the histogram columns in `Minute` and `Quarter`.
COUNTED = ("completed", "failed", "dead", "canceled", "lost", "snoozed", "interrupted")
HISTOGRAMS = ("run_histogram", "wait_histogram")


#: A (backend, queue, function) tuple.
Key = tuple[str, str, str]


class Recorder:
    """Keeps one worker's counts: those that are not saved yet, and the totals since the worker started."""

    def __init__(self, worker: UUID) -> None:
        self._worker = worker
        self._counts: dict[Key, Tally] = defaultdict(Tally)
        #: The saved counts and the unsaved counts. They share one attribute, so that the metrics thread always reads a
        #: consistent pair.
        self._state: tuple[Mapping[Key, Tally], Mapping[Key, Tally]] = {}, self._counts

    def add(self, event: Event) -> None:
        tally = self._counts[event.backend, event.queue, event.function]
        tally.count(event.what, event.run_seconds, event.wait_seconds)

    def count_completed(self, backend: str, claim: Claim, seconds: float | None) -> None:
        """Count a successful run. This is faster than `add`, because it does not create an `Event`."""
        self._counts[backend, claim.queue, claim.function].count("completed", seconds, claim.waited)

    def flush(self, execute: Execute) -> None:
        """Add the unsaved counts, if there are any, to the rows for the current minute. This runs a single query."""
        if not self._counts:
            return
        keys, counts = list(self._counts), list(self._counts.values())
        parameters: dict[str, Any] = {
            "worker": self._worker,
            "backend": [key[0] for key in keys],
            "queue": [key[1] for key in keys],
            "function": [key[2] for key in keys],
            "run_seconds": [c.run_seconds for c in counts],
            "wait_seconds": [c.wait_seconds for c in counts],
            "run_histogram": [json.dumps(c.run) for c in counts],
            "wait_histogram": [json.dumps(c.wait) for c in counts],
        }
        execute(_FLUSH, parameters | {name: [c.counts[name] for c in counts] for name in COUNTED})
        sums, self._counts = self.totals(), defaultdict(Tally)
        self._state = sums, self._counts

    def totals(self) -> dict[Key, Tally]:
        """Return the totals since the worker started, by backend, queue and function. This method is thread-safe.

        Once the limit on metric series is reached, new queues and functions are counted as "other".
        """
        saved_counts, unsaved_counts = self._state
        sums = dict(saved_counts)
        for key, counts in list(unsaved_counts.items()):
            name: Key = (
                key if key in sums or len(sums) < counters.max_series else (key[0], counters.OTHER, counters.OTHER)
            )
            sums[name] = sum_tallies([sums.get(name, Tally()), counts])
        return sums


def upsert_assignments(row: str) -> str:
    """Return the SET clause of an upsert that adds `excluded` to the existing row, whose alias is `row`."""
    histograms = (f"{name} = {_add_histograms_sql(f'{row}.{name}', f'excluded.{name}')}" for name in HISTOGRAMS)
    sum_assignments = (f"{name} = {row}.{name} + excluded.{name}" for name in ("run_seconds", "wait_seconds", *COUNTED))
    return ", ".join([*sum_assignments, *histograms])


def _add_histograms_sql(first: str, other: str) -> str:
    return f"""(
        SELECT coalesce(jsonb_object_agg(key, n), '{{}}') FROM (
            SELECT key, sum(value::int) AS n FROM (
                SELECT * FROM jsonb_each_text({first}) UNION ALL SELECT * FROM jsonb_each_text({other})
            ) AS part GROUP BY key) AS added)"""


def merge_histograms_sql(column: str) -> str:
    """Return an SQL expression that merges the histograms of each group in a SELECT with GROUP BY."""
    return f"""(
        SELECT coalesce(jsonb_object_agg(key, n), '{{}}') FROM (
            SELECT key, sum(value::int) AS n
            FROM jsonb_array_elements(jsonb_agg({column})) AS part(histogram)
            CROSS JOIN LATERAL jsonb_each_text(part.histogram) AS bucket(key, value)
            GROUP BY key) AS added) AS {column}"""


_FLUSH = f"""/* dhara:stats */
INSERT INTO dhara_minute AS minute (minute, worker_id, backend, queue, function, run_seconds, wait_seconds,
                                    run_histogram, wait_histogram, {", ".join(COUNTED)})
SELECT date_trunc('minute', statement_timestamp()), %(worker)s, new.* FROM unnest(
    %(backend)s::text[], %(queue)s::text[], %(function)s::text[], %(run_seconds)s::float8[], %(wait_seconds)s::float8[],
    %(run_histogram)s::text[]::jsonb[], %(wait_histogram)s::text[]::jsonb[],
    {", ".join(f"%({name})s::int[]" for name in COUNTED)}) AS new
ON CONFLICT (minute, worker_id, backend, queue, function) DO UPDATE SET {upsert_assignments("minute")}
"""
