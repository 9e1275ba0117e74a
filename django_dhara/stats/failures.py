"""Reads the errors behind the counts of failed runs, and decides how many of those runs count.

The overview, the doctor and the workers' reports all use these rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from django_dhara.database.fragments import skip_scan
from django_dhara.database.sql import Execute, array
from django_dhara.models.tasks import HAS_FAILED
from django_dhara.states import CAUSED_BY, MAIL_DEFERRED, REQUESTED
from django_dhara.stats.aggregates import RANGES, read_function_totals
from django_dhara.stats.attention_items import Level
from django_dhara.stats.breakers import ENDED_IN_OUTAGE, IS_OUTAGE, with_outages
from django_dhara.stats.rules import FAILED_RUNS, failure_level
from django_dhara.stats.tally import Tally

#: No index leads from a function to its attempts, so only this many of the newest are read, as a sample.
MAX_RUNS = 5000
#: A healthy function can have this many failures in a period by chance. They count only until their tasks complete.
FEW_RUNS = 20
#: Once all its failed tasks have completed, a function has recovered after this many seconds without a failure.
QUIET_SECONDS = 15
#: SQL for a run that may only be polling, or whose mail may be greylisted. That counts only after half an hour.
_MAY_BE_NORMAL = f"""ended_at < task.started_at + interval '30 minutes'
    AND (run.error_class LIKE '%%.Retry' OR (run.error_class = '{MAIL_DEFERRED}' AND message ~ '45[0-9]'))"""
#: The maximum number of functions, and of tasks for each of them, in which to look for lasting failures.
MAX_FUNCTIONS, MAX_TASKS = 1000, 100


class FailedRuns(NamedTuple):
    """A group of a function's failed runs."""

    error_class: str
    #: "outage" if a breaker accounts for them, and "requested" if the function has asked for the retries. Otherwise,
    #: what has become of the tasks.
    fate: Literal["outage", "requested", "unfinished", "completed", "given up"]
    #: Whether they are from the last five minutes.
    is_recent: bool
    number: int
    #: The seconds since the last of them.
    age: float
    #: How many unfinished tasks have asked for a retry, and how many of them since the function last completed a run.
    waiting: int = 0
    stalled: int = 0


#: These errors always ask for a retry. For others, such as Celery's, only the task's last error has a mark.
_REQUESTS = f"('django_dhara.errors.Retry', '{MAIL_DEFERRED}')"
#: SQL for the class of the error that an attempt's `Retry` wraps, or NULL; and the same for the row `task`.
CAUSE = rf"substring(message FROM ' [(]{CAUSED_BY} ([\w.<>]+)[)]')"
LAST_CAUSE = f"(SELECT {CAUSE} FROM dhara_attempt WHERE task_id = task.id ORDER BY id DESC LIMIT 1)"
#: SQL for the failures of the row `task`, apart from requests that have no cause.
REAL_FAILURES = f"""task.failures - (SELECT count(*) FROM (
    SELECT error_class, message FROM dhara_attempt WHERE task_id = task.id AND ended IN ('FAILED', 'TIMED_OUT')
    ORDER BY id DESC LIMIT task.failures) AS run
    WHERE error_class IN {_REQUESTS} AND {CAUSE} IS NULL)"""
_SINCE = "statement_timestamp() - make_interval(secs => %(seconds)s + 60)"

_FAILED_RUNS = f"""/* dhara:stats_errors */
WITH success AS MATERIALIZED (
    SELECT function, max(minute) + interval '1 minute' AS at FROM dhara_minute
    WHERE minute > {_SINCE} AND function = ANY (%(functions)s::text[]) AND completed > 0 GROUP BY function
),
run AS (
    SELECT function, coalesce({CAUSE}, run.error_class) AS error_class, task_id, ended_at,
           ended_at > coalesce(success.at, '-infinity') AS stalls,
           CASE WHEN {IS_OUTAGE} THEN 'outage'
                WHEN state <> 'DEAD' AND run.error_class IN {_REQUESTS} THEN 'requested'
                WHEN run.error_class = task.error_class AND error_fingerprint LIKE '%%{REQUESTED}' THEN 'requested'
                WHEN finished_at IS NULL THEN 'unfinished'
                WHEN state = 'COMPLETED' THEN 'completed' ELSE 'given up' END AS fate,
           finished_at IS NULL AND NOT ({_MAY_BE_NORMAL}) AS waits
    FROM (SELECT task_id, error_class, message, started_at, ended_at FROM dhara_attempt
          ORDER BY id DESC LIMIT {MAX_RUNS}) AS run
    CROSS JOIN LATERAL (
        SELECT id, backend, function, state, line, error_class, error_fingerprint, started_at, finished_at
        FROM dhara_task WHERE id = run.task_id OFFSET 0) AS task
    LEFT JOIN success USING (function)
    WHERE ended_at > {_SINCE} AND function = ANY (%(functions)s::text[])
      AND (%(backend)s::text IS NULL OR backend = %(backend)s)
)
SELECT function, error_class, fate, ended_at > statement_timestamp() - interval '6 minutes' AS is_recent, count(*),
       extract(epoch FROM statement_timestamp() - max(ended_at))::float8,
       count(DISTINCT task_id) FILTER (WHERE fate = 'requested' AND waits),
       count(DISTINCT task_id) FILTER (WHERE fate = 'requested' AND waits AND stalls)
FROM run GROUP BY function, error_class, fate, is_recent
"""
#: If other functions have filled the sample, one unfinished or dead task stands for all of a function's failed runs.
_STAND_INS = f"""/* dhara:stats_error_tasks */
SELECT own.function, coalesce(task.error_class, ''),
       CASE WHEN {ENDED_IN_OUTAGE} THEN 'outage' ELSE coalesce(fate, 'requested') END, true, 1, 0 FROM (
    SELECT DISTINCT backend, function FROM dhara_minute
    WHERE minute > {_SINCE} AND function = ANY (%(functions)s::text[])
      AND (%(backend)s::text IS NULL OR backend = %(backend)s)) AS own
LEFT JOIN LATERAL (
    (SELECT id, backend, line, error_fingerprint, error_class, 'unfinished' AS fate FROM dhara_task
     WHERE {HAS_FAILED} AND (backend, function) = (own.backend, own.function) AND error_class NOT IN {_REQUESTS}
     ORDER BY backend, function, failures LIMIT 1)
    UNION ALL
    SELECT id, backend, line, error_fingerprint, error_class, 'given up' FROM dhara_task
    WHERE state = 'DEAD' AND (backend, function) = (own.backend, own.function) AND finished_at > {_SINCE}
    LIMIT 1) AS task ON true
WHERE (SELECT ended_at FROM dhara_attempt ORDER BY id DESC OFFSET {MAX_RUNS} LIMIT 1) > {_SINCE}
"""


def read_failed_runs(
    execute: Execute, backend: str | None, functions: Collection[str], seconds: float
) -> dict[str, list[FailedRuns]]:
    """Return a sample of these functions' failed runs. Like the statistics, it includes the whole first minute."""
    runs: dict[str, list[FailedRuns]] = {}
    for statement in _FAILED_RUNS, _STAND_INS:
        if missing := [function for function in functions if function not in runs]:
            parameters = {"backend": backend, "functions": array(missing), "seconds": float(seconds)}
            for function, *group in execute(with_outages(execute, statement), parameters):
                runs.setdefault(function, []).append(FailedRuns(*group))
    return runs


def without_outages(tally: Tally, sample: Sequence[FailedRuns]) -> tuple[Tally, list[FailedRuns]]:
    """Take the runs that a breaker accounts for out of a period's sums, and out of its sample."""
    others = [each for each in sample if each.fate != "outage"]
    if len(others) < len(sample):
        failed = round(tally.failed * _total(others) / _total(sample))
        tally = replace(tally, counts=Counter({**tally.counts, "failed": failed, "lost": 0}))
    return tally, others


def count_failed(tally: Tally, sample: Sequence[FailedRuns]) -> int:
    """Return how many of the failed runs of a period count, going by a sample of them. Without one, all of them do."""
    return round(tally.failed * _total(_select_counted(tally, sample)) / _total(sample)) if sample else tally.failed


def _select_counted(tally: Tally, sample: Sequence[FailedRuns]) -> list[FailedRuns]:
    """Leave out the runs that are no sign of a problem."""
    is_outage = any(_is_outage(tally, [each for each in sample if each.is_recent is age]) for age in (True, False))
    counted = [each for each in sample if is_outage or each.fate != "requested"]
    has_recovered = all(each.fate == "completed" and each.age >= QUIET_SECONDS for each in counted)
    if has_recovered or _total(counted) < FEW_RUNS:
        return [each for each in counted if each.fate != "completed"]
    return counted


def _is_outage(tally: Tally, runs: Sequence[FailedRuns]) -> bool:
    """Return whether so many tasks ask for retries that the function completes few runs, or none."""
    waiting, stalled = sum(each.waiting for each in runs), sum(each.stalled for each in runs)
    return stalled >= FAILED_RUNS or waiting >= max(FAILED_RUNS, tally.completed)


def _total(runs: Iterable[FailedRuns]) -> int:
    return sum(each.number for each in runs)


def main_errors(tally: Tally, sample: Sequence[FailedRuns]) -> list[str]:
    """Return the most frequent error class, and any others that keep tasks from completing. The commonest is first."""
    runs, uncured = Counter[str](), Counter[str]()
    for each in _select_counted(tally, sample) or sample:
        runs[each.error_class] += each.number
        uncured[each.error_class] += each.number * (each.fate != "completed")
    ranked = sorted(runs, key=lambda name: (-uncured[name], -runs[name], name))
    return ranked[:1] + [name for name in ranked[1:] if uncured[name] >= FAILED_RUNS]


class FailingFunction(NamedTuple):
    level: Level
    tally: Tally
    sample: list[FailedRuns]


def find_failing(execute: Execute, backend: str, only: Collection[str] | None = None) -> dict[str, FailingFunction]:
    """Return the functions that count as failing in the last five minutes, of all functions or `only` of these."""
    tallies = {
        function: tally
        for function, tally in read_function_totals(execute, backend, RANGES["5m"]).items()
        if (only is None or function in only) and failure_level(tally.failed, tally.completed)
    }
    samples = read_failed_runs(execute, backend, tallies, RANGES["5m"].seconds)
    counted = {function: without_outages(tally, samples.get(function, [])) for function, tally in tallies.items()}
    return {
        function: FailingFunction(level, tally, sample)
        for function, (tally, sample) in counted.items()
        if (level := failure_level(count_failed(tally, sample), tally.completed))
    }


class LastingFailures(NamedTuple):
    """The unfinished tasks of a function that have failed `REPORT_AFTER_FAILURES` times, and have one last error."""

    function: str
    error_class: str
    number: int
    #: The fewest failures that any of them has.
    failures: int
    is_capped: bool


# A task that has snoozed since its last failure, which is then older than its last run, has got past that error.
_LASTING = f"""/* dhara:stats_lasting */
WITH RECURSIVE {skip_scan("failed", "dhara_task", "backend, function", HAS_FAILED, by_backend=True)}
SELECT function, coalesce(error_class, ''), count(*), min(failures), bool_or(is_capped)
FROM (SELECT * FROM failed LIMIT {MAX_FUNCTIONS}) AS failed
CROSS JOIN LATERAL (
    SELECT *, count(*) OVER () = {MAX_TASKS} AS is_capped FROM (
        SELECT coalesce({LAST_CAUSE}, error_class) AS error_class, failures FROM (
            SELECT id, backend, line, error_class, error_fingerprint, failures, snoozed,
                   lease - (state = 'RUNNING')::int AS last_run FROM dhara_task
            WHERE {HAS_FAILED} AND (backend, function) = (failed.backend, failed.function) AND failures >= %(failures)s
            ORDER BY backend, function, failures LIMIT {10 * MAX_TASKS}) AS task
        WHERE (coalesce(error_class NOT IN {_REQUESTS}, true) OR {LAST_CAUSE} IS NOT NULL)
          AND {REAL_FAILURES} >= %(failures)s
          AND (snoozed = 0 OR (SELECT lease FROM dhara_attempt WHERE task_id = task.id ORDER BY id DESC LIMIT 1)
                              >= last_run) AND NOT {ENDED_IN_OUTAGE}
        LIMIT {MAX_TASKS}) AS few) AS task
GROUP BY function, error_class ORDER BY function, count(*) DESC, error_class
"""


_STARTS = f"""SELECT started_at FROM dhara_task
    WHERE {HAS_FAILED} AND backend = %(backend)s AND function = %(function)s
    ORDER BY failures {{}} LIMIT {MAX_TASKS}"""
#: The oldest task usually has the most failures. If all have equally many, it is usually at the start of the index.
_FAILING_FOR = f"""/* dhara:failing_for */
SELECT extract(epoch FROM statement_timestamp() - min(started_at))::float8
FROM (({_STARTS.format("DESC")}) UNION ALL ({_STARTS.format("ASC")})) AS task
"""


def read_failing_seconds(execute: Execute, backend: str, function: str) -> float | None:
    """Estimate how long ago the oldest of a function's failed and unfinished tasks first ran, if there is one."""
    seconds: float | None = execute(_FAILING_FOR, {"backend": backend, "function": function})[0][0]
    return seconds


def read_lasting_failures(execute: Execute, backend: str, failures: int) -> list[LastingFailures]:
    """Find the tasks that have failed at least `failures` times, and have not ended. 0 finds none."""
    rows = execute(with_outages(execute, _LASTING), {"backend": backend, "failures": failures}) if failures else ()
    return [LastingFailures(*row) for row in rows]
