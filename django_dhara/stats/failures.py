"""Reads the errors behind the counts of failed runs, and decides how many of those runs count.

The overview, the doctor and the workers' reports all use these rules.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from django_dhara.database import sql
from django_dhara.database.sql import Execute, array, skip_scan
from django_dhara.models.tasks import HAS_FAILED
from django_dhara.states import MAIL_DEFERRED, REQUESTED
from django_dhara.stats.aggregates import RANGES, read_function_totals
from django_dhara.stats.rules import FAILED_RUNS, failure_level
from django_dhara.stats.tally import Tally

#: No index leads from a function to its attempts, so only this many of the newest are read, as a sample.
MAX_RUNS = 5000
#: A healthy function can have this many failures in a period by chance. They count only until their tasks complete.
FEW_RUNS = 20
#: Once all its failed tasks have completed, a function has recovered after this many seconds without a failure.
QUIET_SECONDS = 15
#: Greylisting does not defer a message for longer than this.
GREYLISTING = "30 minutes"
#: The maximum number of functions, and of tasks for each of them, in which to look for lasting failures.
MAX_FUNCTIONS, MAX_TASKS = 1000, 100


class FailedRuns(NamedTuple):
    """A group of a function's failed runs."""

    error_class: str
    #: "requested" if the function has asked for the retries. Otherwise, what has become of the tasks.
    fate: Literal["requested", "unfinished", "completed", "given up"]
    #: Whether they are from the last five minutes.
    is_recent: bool
    number: int
    #: The seconds since the last of them.
    age: float
    #: How many unfinished tasks have asked for a retry since the function last completed a run.
    stalled: int


_FAILED_RUNS = f"""/* dhara:stats_errors */
WITH success AS MATERIALIZED (
    SELECT function, max(minute) + interval '1 minute' AS at FROM dhara_minute
    WHERE minute > statement_timestamp() - make_interval(secs => %(seconds)s + 60)
      AND function = ANY (%(functions)s::text[]) AND completed > 0
    GROUP BY function
),
run AS (
    SELECT function, run.error_class, task_id, ended_at,
           CASE WHEN run.error_class = task.error_class AND right(error_fingerprint, {len(REQUESTED)}) = '{REQUESTED}'
                THEN 'requested' WHEN finished_at IS NULL THEN 'unfinished'
                WHEN state = 'COMPLETED' THEN 'completed' ELSE 'given up' END AS fate,
           finished_at IS NULL AND ended_at > coalesce(success.at, '-infinity')
               AND (run.error_class <> '{MAIL_DEFERRED}' OR ended_at > started_at + interval '{GREYLISTING}') AS stalls
    FROM (SELECT task_id, error_class, ended_at FROM dhara_attempt ORDER BY id DESC LIMIT {MAX_RUNS}) AS run
    CROSS JOIN LATERAL (
        SELECT backend, function, state, error_class, error_fingerprint, started_at, finished_at FROM dhara_task
        WHERE id = run.task_id OFFSET 0) AS task
    LEFT JOIN success USING (function)
    WHERE ended_at > statement_timestamp() - make_interval(secs => %(seconds)s + 60)
      AND function = ANY (%(functions)s::text[]) AND (%(backend)s::text IS NULL OR backend = %(backend)s)
)
SELECT function, error_class, fate, ended_at > statement_timestamp() - interval '6 minutes' AS is_recent, count(*),
       extract(epoch FROM statement_timestamp() - max(ended_at))::float8,
       count(DISTINCT task_id) FILTER (WHERE stalls AND fate = 'requested')
FROM run GROUP BY function, error_class, fate, is_recent
"""


def read_failed_runs(
    execute: Execute, backend: str | None, functions: Collection[str], seconds: float
) -> dict[str, list[FailedRuns]]:
    """Return a sample of these functions' failed runs. Like the statistics, it includes the whole first minute."""
    parameters = {"backend": backend, "functions": array(list(functions)), "seconds": float(seconds)}
    runs = defaultdict(list)
    for function, *group in execute(_FAILED_RUNS, parameters) if functions else ():
        runs[function].append(FailedRuns(*group))
    return dict(runs)


def select_counted(sample: Sequence[FailedRuns]) -> list[FailedRuns]:
    """Leave out the runs that are no sign of a problem.

    Retries that a function has asked for count only in an outage, when it completes nothing.
    """
    is_outage = sum(each.stalled for each in sample if each.is_recent) >= FAILED_RUNS
    is_outage |= sum(each.stalled for each in sample if not each.is_recent) >= FAILED_RUNS
    counted = [each for each in sample if is_outage or each.fate != "requested"]
    has_recovered = all(each.fate == "completed" and each.age >= QUIET_SECONDS for each in counted)
    if has_recovered or _total(counted) < FEW_RUNS:
        return [each for each in counted if each.fate != "completed"]
    return counted


def count_failed(tally: Tally, sample: Sequence[FailedRuns]) -> int:
    """Return how many of the failed runs of a period count, going by a sample of them. Without one, all of them do."""
    return round(tally.failed * _total(select_counted(sample)) / _total(sample)) if sample else tally.failed


def _total(runs: Iterable[FailedRuns]) -> int:
    return sum(each.number for each in runs)


def main_errors(sample: Sequence[FailedRuns]) -> list[str]:
    """Return the most frequent error class, and any others that keep tasks from completing. The commonest is first."""
    runs, uncured = Counter[str](), Counter[str]()
    for each in select_counted(sample) or sample:
        runs[each.error_class] += each.number
        uncured[each.error_class] += each.number * (each.fate != "completed")
    ranked = sorted(runs, key=lambda name: (-uncured[name], -runs[name], name))
    return ranked[:1] + [name for name in ranked[1:] if uncured[name] >= FAILED_RUNS]


class FailingFunction(NamedTuple):
    level: Literal["harm", "warning"]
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
    return {
        function: FailingFunction(level, tally, samples.get(function, []))
        for function, tally in tallies.items()
        if (level := failure_level(count_failed(tally, samples.get(function, [])), tally.completed))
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
FROM (SELECT * FROM failed WHERE {sql.has_index("dhara_task_failed")} LIMIT {MAX_FUNCTIONS}) AS failed
CROSS JOIN LATERAL (
    SELECT *, count(*) OVER () = {MAX_TASKS} AS is_capped FROM (
        SELECT id, error_class, failures, snoozed, lease - (state = 'RUNNING')::int AS last_run FROM dhara_task
        WHERE {HAS_FAILED} AND (backend, function) = (failed.backend, failed.function) AND failures >= %(failures)s
        ORDER BY backend, function, failures LIMIT {MAX_TASKS}) AS few) AS task
WHERE snoozed = 0 OR (SELECT lease FROM dhara_attempt WHERE task_id = task.id ORDER BY id DESC LIMIT 1) >= last_run
GROUP BY function, error_class ORDER BY function, count(*) DESC, error_class
"""


def read_lasting_failures(execute: Execute, backend: str, failures: int) -> list[LastingFailures]:
    """Find the tasks that have failed at least `failures` times, and have not ended. 0 finds none."""
    rows = execute(_LASTING, {"backend": backend, "failures": failures}) if failures else ()
    return [LastingFailures(*row) for row in rows]
