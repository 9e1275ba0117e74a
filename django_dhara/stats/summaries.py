"""Stores the sums of past periods, so that the overview reads few rows.

Each quarter of an hour gets a summary as soon as it has ended. Later, one summary of two hours replaces eight of those.

A summary only repeats what the rows of `dhara_minute` and `dhara_quarter` say about a time that is over. So it does not
matter which worker writes it, and a period that has no summary is read from those rows. The same goes for all periods
while the table does not exist.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.database.times import to_utc
from django_dhara.stats.rollup import HOURS, MINUTE_FINAL_AFTER, MINUTES_RETENTION, ORIGIN
from django_dhara.stats.tally import Tally

#: How far back summaries go. The longest range is a week.
RETENTION = "8 days"


def _periods_sql(length: str, since: str, until: str) -> str:
    return f"""SELECT period, period + interval '{length}' AS period_end FROM bounds, generate_series(
        date_bin('{length}', greatest(first, {since}), {ORIGIN}),
        {until} - interval '{length}', '{length}') AS period"""


#: Finds the newest period without a summary. Two hours are summed up once their minutes have been merged, and are few.
_NEXT = f"""/* dhara:next_summary */
WITH gone AS (
    DELETE FROM dhara_summary WHERE start = ANY (ARRAY(
        SELECT start FROM dhara_summary WHERE until < statement_timestamp() - interval '{RETENTION}'
        FOR UPDATE SKIP LOCKED))
),
bounds AS (
    SELECT least((SELECT min(start) FROM dhara_quarter), (SELECT min(minute) FROM dhara_minute), now) AS first, now,
           date_bin('{HOURS}', now - interval '{MINUTES_RETENTION}', {ORIGIN}) AS merged_until
    FROM statement_timestamp() AS now
)
SELECT * FROM (
    {_periods_sql(HOURS, f"now - interval '{RETENTION}'", "merged_until")}
    UNION ALL
    {_periods_sql("15 minutes", "merged_until", f"now - interval '{MINUTE_FINAL_AFTER}'")}) AS wanted
WHERE NOT EXISTS (SELECT FROM dhara_summary WHERE start = period AND until >= period_end)
ORDER BY period DESC LIMIT 1
"""
_STORE = """/* dhara:store_summary */
WITH replaced AS (
    DELETE FROM dhara_summary WHERE start = ANY (ARRAY(
        SELECT start FROM dhara_summary WHERE start > %(start)s AND start < %(until)s FOR UPDATE SKIP LOCKED))
)
INSERT INTO dhara_summary AS old (start, until, sums) VALUES (%(start)s, %(until)s, %(sums)s)
ON CONFLICT (start) DO UPDATE SET until = excluded.until, sums = excluded.sums WHERE old.until < excluded.until
RETURNING 1
"""
_READ = "/* dhara:read_summaries */ SELECT start, until, sums FROM dhara_summary WHERE start >= %(since)s ORDER BY 1"


def find_missing(execute: Execute) -> tuple[datetime, datetime] | None:
    """Delete outdated summaries, and return the start and the end of a period that needs one."""
    return next(((to_utc(start), to_utc(until)) for start, until in execute(_NEXT, {})), None)


def store(
    execute: Execute, start: datetime, until: datetime, points: Mapping[Any, Tally], pairs: Mapping[Any, Tally]
) -> None:
    """Store a period's sums by time, and by queue and function."""
    sums = {
        "points": [[to_utc(point).timestamp(), tally.to_json()] for (point,), tally in points.items()],
        "pairs": [[*pair, tally.to_json()] for pair, tally in pairs.items()],
    }
    execute(_STORE, {"start": start, "until": until, "sums": json.dumps(sums, separators=(",", ":"))})


class Sums(NamedTuple):
    """The sums of the time from `start` to `until`."""

    start: datetime
    until: datetime
    points: dict[datetime, Tally]
    pairs: dict[tuple[str, str], Tally]


def read(execute: Execute, since: datetime, step: int) -> Sums:
    """Add up the oldest summaries that follow each other without a gap. `step` is the seconds between two points."""
    rows = execute(_READ, {"since": since})
    first = end = to_utc(rows[0][0]) if rows else since
    points: dict[datetime, Tally] = defaultdict(Tally)
    pairs: dict[tuple[str, str], Tally] = defaultdict(Tally)
    for start, until, text in rows:
        if to_utc(start) == end:
            end, sums = to_utc(until), json.loads(text)
            for seconds, tally in sums["points"]:
                points[datetime.fromtimestamp(seconds // step * step, UTC)].add_json(tally, start.tzinfo)
            for queue, function, tally in sums["pairs"]:
                pairs[queue, function].add_json(tally, start.tzinfo)
    return Sums(first, end, points, pairs)
