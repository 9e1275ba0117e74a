"""Reads statistics for recent time ranges. They are summed in SQL from the aggregate rows that workers write.

Ranges of up to an hour are read by the minute, and longer ones in steps of 15 minutes or two hours (see `rollup`),
so the number of rows read does not grow with the number of tasks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django_dhara.database import tuning
from django_dhara.database.sql import Execute
from django_dhara.database.times import to_utc
from django_dhara.search.times import format_moment
from django_dhara.stats import summaries
from django_dhara.stats.record import COUNTED
from django_dhara.stats.rollup import HOURS, ORIGIN, QUARTERS_RETENTION
from django_dhara.stats.tally import Tally, sum_tallies

#: The timeout, in seconds, for each statement that reads statistics.
LIMIT_SECONDS = 0.9
_HOUR = 3600


class Range(NamedTuple):
    """A period that ends now: its length and the size of its steps, both in seconds."""

    name: str
    seconds: int
    step: int


#: The time ranges that users can choose in the admin, in commands and in charts.
RANGES = {
    time_range.name: time_range
    for time_range in (
        Range("5m", 300, 60),
        Range("1h", _HOUR, 60),
        Range("24h", 24 * _HOUR, 900),
        Range("7d", 7 * 24 * _HOUR, 2 * _HOUR),
    )
}

GroupBy = Literal["queue", "function", "worker"]


class Point(NamedTuple):
    """One data point in a chart: the statistics for one step of a range."""

    start: datetime
    #: How many seconds of the step have elapsed. Only the last step is incomplete.
    seconds: float
    tally: Tally


@dataclass(slots=True)
class History:
    """The statistics of a range: over time, and by queue, function and worker."""

    range: Range
    now: datetime
    points: list[Point]
    #: The statistics for each (queue, function) pair.
    pairs: dict[tuple[str, str], Tally]
    #: The counts for each worker, without histograms. They cover only about the last hour, because older rows do not
    #: record the worker.
    workers: dict[UUID, Tally]

    @property
    def total(self) -> Tally:
        return sum_tallies(self.pairs.values())

    @property
    def queues(self) -> dict[str, Tally]:
        return self._group_by(0)

    @property
    def functions(self) -> dict[str, Tally]:
        return self._group_by(1)

    @property
    def failed_search(self) -> str:
        """The search for the tasks whose failed runs are counted."""
        start = to_utc(self.now).timestamp() // self.range.step * self.range.step - self.range.seconds
        return f"failed_after:{format_moment(datetime.fromtimestamp(start, UTC))}"

    @property
    def seconds(self) -> float:
        """The length of the range, including the elapsed part of its last step."""
        return sum(point.seconds for point in self.points)

    def per_minute(self, tally: Tally) -> float:
        return tally.runs / max(self.seconds, 1) * 60

    def _group_by(self, index: int) -> dict[str, Tally]:
        groups: dict[str, Tally] = defaultdict(Tally)
        for pair, tally in self.pairs.items():
            groups[pair[index]].add(tally)
        return dict(sorted(groups.items()))


def history(alias: str, backend: str | None, range_: Range) -> History:
    """Return the statistics of a range, including the current minute.

    Args:
        alias: the database alias.
        backend: include only this backend; None includes all backends in the database.

    Raises:
        TooSlow: a query takes longer than `LIMIT_SECONDS`.
    """
    with tuning.time_limit(alias, LIMIT_SECONDS, **SETTINGS) as execute:
        window = _Window.now(execute, range_, backend)
        [workers] = _read_tallies(execute, window._replace(has_quarters=False), (("worker_id",),))
        stored = summaries.Sums(window.since, window.since, {}, {})
        if range_.seconds >= _HOUR and backend is None:
            stored = summaries.read(execute, window.since, range_.step)
        window.parameters.update(gap_start=stored.start, gap_end=stored.until)
        points, pairs = _read_tallies(execute, window, _POINTS_AND_PAIRS)
    for (start,), tally in points.items():
        stored.points.setdefault(to_utc(start), Tally()).add(tally)
    for (queue, function), tally in pairs.items():
        stored.pairs.setdefault((queue, function), Tally()).add(tally)
    by_worker = {worker: tally for (worker,), tally in workers.items()}
    return History(range_, window.ends, window.points(stored.points), dict(sorted(stored.pairs.items())), by_worker)


_POINTS_AND_PAIRS = (("point",), ("queue", "function"))


def read_recent_history(execute: Execute, backend: str | None) -> History:
    """Return the last five minutes by queue and function, without points and workers. It needs `SETTINGS`."""
    window = _Window.now(execute, RANGES["5m"], backend)
    [pairs] = _read_tallies(execute, window, (("queue", "function"),))
    return History(window.range, window.ends, [], dict(sorted(pairs.items())), {})


def summarize_period(execute: Execute) -> bool:
    """Store the summary of one period that lacks it, and return whether there was such a period."""
    window = _Window.now(execute, RANGES["24h"], None)
    if period := summaries.find_missing(execute):
        window.parameters.update(
            step=timedelta(minutes=1), since=period[0], gap_start=period[0], gap_end=period[0], until=period[1]
        )
        summaries.store(execute, *period, *_read_tallies(execute, window, _POINTS_AND_PAIRS))
    return period is not None


def series(
    alias: str,
    backend: str | None,
    range_: Range,
    by: GroupBy | None = None,
    *,
    queue: str | None = None,
    function: str | None = None,
    worker: UUID | None = None,
) -> dict[str, list[Point]]:
    """Return the points of a chart for each queue, function or worker. If `by` is None, the only key is "".

    Args:
        alias: the database alias.
        backend: include only this backend; None includes all backends in the database.
        queue, function, worker: include only this queue, function or worker.

    Raises:
        TooSlow: a query takes longer than `LIMIT_SECONDS`.
    """
    column = {"queue": ("queue",), "function": ("function",), "worker": ("worker_id",), None: ()}[by]
    with tuning.time_limit(alias, LIMIT_SECONDS, **SETTINGS) as execute:
        window = _Window.now(execute, range_, backend, by, queue=queue, function=function, worker=worker)
        [grouped_tallies] = _read_tallies(execute, window, ((*column, "point"),))
    tallies: dict[str, dict[datetime, Tally]] = defaultdict(dict)
    for (*name, start), tally in grouped_tallies.items():
        tallies[str(name[0]) if name else ""][start] = tally
    return {name: window.points(tallies[name]) for name in sorted(tallies) or ([] if by else [""])}


def totals(
    alias: str, backend: str | None, range_: Range, by: GroupBy, *, queue: str | None = None
) -> dict[str, Tally]:
    """Return the totals of a range by queue, function or worker. See `series` for the arguments."""
    column = "worker_id" if by == "worker" else by
    with tuning.time_limit(alias, LIMIT_SECONDS, **SETTINGS) as execute:
        window = _Window.now(execute, range_, backend, by, queue=queue)
        [grouped_tallies] = _read_tallies(execute, window, ((column,),))
    return {str(name): tally for (name,), tally in sorted(grouped_tallies.items(), key=str) if name}


def read_function_totals(execute: Execute, backend: str, range_: Range) -> dict[str, Tally]:
    """Return the totals of a range by function, for a caller that has its own connection and time limit."""
    window = _Window.now(execute, range_, backend)
    [tallies] = _read_tallies(execute, window, (("function",),), with_histograms=False)
    return {function: tally for (function,), tally in tallies.items()}


#: The planner assumes that each histogram expands to 100 rows, and so overestimates the work. Without these settings it
#: would sort rows that fit in a small hash table, cache results that are never reused, and spend longer on JIT
#: compilation than on the query.
SETTINGS = {"work_mem": "64MB", "enable_memoize": "off", "max_parallel_workers_per_gather": "0", "jit": "off"}


class _Window(NamedTuple):
    """The period and the filters that select the aggregate rows to read."""

    range: Range
    since: datetime
    ends: datetime
    parameters: dict[str, Any]
    has_quarters: bool

    @classmethod
    def now(
        cls, execute: Execute, range_: Range, backend: str | None, by: GroupBy | None = None, **only: Any
    ) -> _Window:
        step = timedelta(seconds=range_.step)
        [[now, step_start]] = execute(_NOW, {"step": step})
        since = to_utc(step_start) - timedelta(seconds=range_.seconds)
        # The rows of `dhara_quarter` do not record the worker.
        has_quarters = range_.seconds > _HOUR and not only.get("worker") and by != "worker"
        filters = {"backend": backend, "queue": None, "function": None, "worker": None} | only
        # The rows between `gap_start` and `gap_end` are not read.
        period = {"step": step, "since": since, "until": "infinity", "gap_start": since, "gap_end": since}
        return cls(range_, since, now, filters | period, has_quarters)

    def points(self, tallies: dict[datetime, Tally]) -> list[Point]:
        """Return a point for each step, including steps in which nothing happened."""
        step, result, start = timedelta(seconds=self.range.step), [], self.since
        tallies_by_start, ends = {to_utc(when): tally for when, tally in tallies.items()}, to_utc(self.ends)
        while start <= ends:
            seconds = min(step, ends - start).total_seconds()
            result.append(Point(start, seconds, tallies_by_start.get(start) or Tally()))
            start += step
        return result


_NOW = f"""/* dhara:stats_now */
SELECT statement_timestamp(), date_bin(%(step)s, statement_timestamp(), {ORIGIN})"""
_PERIOD = """({0} >= %(since)s AND {0} < %(gap_start)s::timestamptz
           OR {0} >= %(gap_end)s::timestamptz AND {0} < %(until)s::timestamptz)"""

_FILTER = """(%(backend)s::text IS NULL OR backend = %(backend)s) AND (%(queue)s::text IS NULL OR queue = %(queue)s)
      AND (%(function)s::text IS NULL OR function = %(function)s)"""
_COLUMNS = f"backend, queue, function, run_seconds, wait_seconds, run_histogram, wait_histogram, {', '.join(COUNTED)}"
_MINUTES = f"""
    SELECT date_bin(%(step)s, minute, {ORIGIN}) AS point, minute AS known, worker_id, {_COLUMNS} FROM dhara_minute
    WHERE {_PERIOD.format("minute")} AND {_FILTER} AND (%(worker)s::uuid IS NULL OR worker_id = %(worker)s)"""
_QUARTERS = f"""
    SELECT date_bin(%(step)s, start, {ORIGIN}) AS point,
           start + CASE WHEN start < statement_timestamp() - interval '{QUARTERS_RETENTION}' THEN interval '{HOURS}'
                        ELSE interval '15 minutes' END AS known, NULL AS worker_id, {_COLUMNS} FROM dhara_quarter
    WHERE {_PERIOD.format("start")} AND {_FILTER}"""

_COUNTS = f"""/* dhara:stats_counts */
SELECT {{grouping}}, {{columns}}, sum(run_seconds), sum(wait_seconds), min(known) FILTER (WHERE failed + lost > 0),
       {", ".join(f"sum({name})" for name in COUNTED)}
FROM ({{source}}) AS part GROUP BY GROUPING SETS ({{sets}})
"""

# The bucket and the kind of histogram are packed into one number, because each extra column makes the query about 10%
# slower.
_HISTOGRAMS = """/* dhara:stats_histograms */
SELECT {grouping}, {columns}, code, sum(n) FROM (
    SELECT {columns}, key::int * 2 + is_wait AS code, value::int AS n
    FROM ({source}) AS part
    CROSS JOIN LATERAL (VALUES (0, run_histogram), (1, wait_histogram)) AS kind(is_wait, histogram)
    CROSS JOIN LATERAL jsonb_each_text(histogram) WHERE histogram <> '{{}}') AS bucket
GROUP BY GROUPING SETS ({sets})
"""


def _read_tallies(
    execute: Execute, window: _Window, sets: tuple[tuple[str, ...], ...], *, with_histograms: bool = True
) -> list[dict[tuple[Any, ...], Tally]]:
    """Return one dictionary per grouping set. Each dictionary maps the set's column values to a `Tally`."""
    tallies = {grouping_set: defaultdict[tuple[Any, ...], Tally](Tally) for grouping_set in sets}
    for names, values, (run, wait, since, *counts) in _query_grouping_sets(execute, window, _COUNTS, sets):
        tally = tallies[names][values]
        tally.run_seconds, tally.wait_seconds, tally.failing_since = run, wait, since
        tally.counts.update(dict(zip(COUNTED, counts, strict=True)))
    # Histograms cannot be grouped by worker, because `rollup` merges all workers' histograms for a minute into a single
    # worker's row.
    histogram_sets = tuple(grouping_set for grouping_set in sets if "worker_id" not in grouping_set)
    if histogram_sets and with_histograms:
        for names, values, (code, count) in _query_grouping_sets(execute, window, _HISTOGRAMS, histogram_sets, "code"):
            tally, (key, is_wait) = tallies[names][values], divmod(code, 2)
            (tally.wait if is_wait else tally.run)[key] = int(count)
    return list(tallies.values())


def _query_grouping_sets(
    execute: Execute, window: _Window, statement: str, sets: tuple[tuple[str, ...], ...], *extra_columns: str
) -> Iterator[tuple[tuple[str, ...], tuple[Any, ...], Sequence[Any]]]:
    """Run a statement, and yield a (grouping set, values of the set's columns, sums) tuple for each row.

    Args:
        extra_columns: columns to add to every grouping set.
    """
    columns = [*dict.fromkeys(name for grouping_set in sets for name in grouping_set)]
    text = statement.format(
        # grouping() sets a bit for each column that is not in the row's set. The last column is the lowest bit.
        grouping=f"grouping({', '.join(columns)})",
        columns=", ".join(columns),
        source=f"{_MINUTES} UNION ALL {_QUARTERS}" if window.has_quarters else _MINUTES,
        sets=", ".join(f"({', '.join([*grouping_set, *extra_columns])})" for grouping_set in sets),
    )
    sets_by_bitmask = {}
    for names in sets:
        bitmask = int("".join("01"[name not in names] for name in columns), 2)
        sets_by_bitmask[bitmask] = names, [1 + columns.index(name) for name in names]
    for row in execute(text, window.parameters):
        names, indexes = sets_by_bitmask[row[0]]
        yield names, tuple([row[index] for index in indexes]), row[1 + len(columns) :]
