"""Merges old statistics into 15-minute rows, and later into two-hour rows, so that a week of data loads quickly.

Each step is a single statement that deletes rows and adds their values to others. The statement is atomic, so nothing
is lost or counted twice, even if several workers run it at once or one of them is killed.
"""

from __future__ import annotations

from django_dhara.database.sql import Execute
from django_dhara.limits.rate_tokens import END_STREAKS
from django_dhara.stats.record import COUNTED, merge_histograms_sql, upsert_assignments

#: How long one-minute, 15-minute and two-hour rows are kept. Charts use one-minute rows for up to an hour and 15-minute
#: rows for up to a day, so the rows are kept a little longer than that.
MINUTES_RETENTION, QUARTERS_RETENTION, HOURS_RETENTION = "75 minutes", "25 hours", "35 days"
#: The step size for the longest range. It gives a one-week chart 84 data points.
HOURS = "2 hours"
#: Workers write only to the current minute, so rows older than this do not change any more.
MINUTE_FINAL_AFTER = "2 minutes"
#: The maximum number of rows that one statement deletes.
BATCH = 1000
#: The time to which all steps are aligned. It falls on the hour in every time zone whose offset is a whole number of
#: hours.
ORIGIN = "timestamptz '2000-01-01 00:00:00+00'"


# Reading every worker's histograms for a whole hour is slow, so all workers' histograms for the same minute and
# function are merged into a single worker's row. The counts stay in each worker's own row.
_MERGE_HISTOGRAMS = f"""/* dhara:fold_minutes */
WITH part AS MATERIALIZED (
    SELECT id, minute, backend, queue, function, run_histogram, wait_histogram FROM dhara_minute
    WHERE minute < statement_timestamp() - interval '{MINUTE_FINAL_AFTER}'
      AND minute >= statement_timestamp() - interval '10 minutes'
      AND (run_histogram <> '{{}}' OR wait_histogram <> '{{}}')
    ORDER BY minute, backend, queue, function, id LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
),
keeper AS (
    SELECT min(id) AS id, array_agg(id) AS ids, {merge_histograms_sql("run_histogram")},
        {merge_histograms_sql("wait_histogram")}
    FROM part GROUP BY minute, backend, queue, function HAVING count(*) > 1
)
UPDATE dhara_minute AS minute SET
    run_histogram = CASE WHEN minute.id = keeper.id THEN keeper.run_histogram ELSE '{{}}' END,
    wait_histogram = CASE WHEN minute.id = keeper.id THEN keeper.wait_histogram ELSE '{{}}' END
FROM keeper WHERE minute.id = ANY (keeper.ids) RETURNING 1
"""


def _build_move_sql(source: str, time: str, step: str, old: str) -> str:
    columns = ", ".join(COUNTED)
    sums = ", ".join(f"sum({name})" for name in COUNTED)
    # All workers lock the target rows in the same order, so that they wait for each other instead of deadlocking.
    return f"""/* dhara:roll_up */
WITH gone AS (
    DELETE FROM {source} WHERE id = ANY (ARRAY(
        SELECT id FROM {source} WHERE {old} ORDER BY {time} LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
    RETURNING date_bin('{step}', {time}, {ORIGIN}) AS start, backend, queue, function, run_seconds, wait_seconds,
              run_histogram, wait_histogram, {columns}
),
moved AS (
    INSERT INTO dhara_quarter AS quarter (start, backend, queue, function, run_seconds, wait_seconds,
                                          run_histogram, wait_histogram, {columns})
    SELECT start, backend, queue, function, sum(run_seconds), sum(wait_seconds),
           {merge_histograms_sql("run_histogram")}, {merge_histograms_sql("wait_histogram")}, {sums}
    FROM gone GROUP BY start, backend, queue, function ORDER BY start, backend, queue, function
    ON CONFLICT (start, backend, queue, function) DO UPDATE SET {upsert_assignments("quarter")}
)
SELECT count(*) FROM gone
"""


def _cutoff_sql(step: str, retention: str) -> str:
    return f"date_bin('{step}', statement_timestamp() - interval '{retention}', {ORIGIN})"


_MINUTES = _build_move_sql(
    "dhara_minute", "minute", "15 minutes", f"minute < {_cutoff_sql('15 minutes', MINUTES_RETENTION)}"
)
_QUARTERS = _build_move_sql(
    "dhara_quarter",
    "start",
    HOURS,
    # The first 15-minute row of each two-hour period is not deleted, because the other rows are merged into it.
    f"start < {_cutoff_sql(HOURS, QUARTERS_RETENTION)} AND start <> date_bin('{HOURS}', start, {ORIGIN})",
)
_PRUNE = f"""/* dhara:prune_quarters */
WITH gone AS (
    DELETE FROM dhara_quarter WHERE id = ANY (ARRAY(
        SELECT id FROM dhara_quarter WHERE start < statement_timestamp() - interval '{HOURS_RETENTION}'
        ORDER BY start LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
    RETURNING 1
)
SELECT count(*) FROM gone
"""


def roll_up(execute: Execute) -> int:
    """Run one batch of each rollup statement, and return the largest number of rows that any statement deleted."""
    limit = {"limit": BATCH}
    execute(END_STREAKS, {})
    execute(_MERGE_HISTOGRAMS, {"limit": 5 * BATCH})
    return max(int(execute(statement, limit)[0][0]) for statement in (_MINUTES, _QUARTERS, _PRUNE))
