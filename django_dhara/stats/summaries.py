"""Stores the sums of each past period of two hours, so that the overview of a day or a week reads few rows.

A summary only repeats what the rows of `dhara_quarter` say, and those do not change any more. So it does not matter
which worker writes it, and a period that has no summary yet is read from those rows. The same goes for all periods
while the table does not exist.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.database.times import to_utc
from django_dhara.stats.rollup import HOURS, MINUTES_RETENTION, ORIGIN
from django_dhara.stats.tally import Tally

PERIOD = timedelta(hours=2)
#: How far back summaries go. The longest range is a week.
RETENTION = "8 days"

#: Finds the newest period without a summary. It waits until the period's minutes have been merged, and are few.
_NEXT = f"""/* dhara:next_summary */
WITH gone AS (
    DELETE FROM dhara_summary WHERE start = ANY (ARRAY(
        SELECT start FROM dhara_summary WHERE start < statement_timestamp() - interval '{RETENTION} {HOURS}'
        FOR UPDATE SKIP LOCKED))
)
SELECT period FROM (SELECT min(start) AS first FROM dhara_quarter) AS known, generate_series(
    date_bin('{HOURS}', greatest(first, statement_timestamp() - interval '{RETENTION}'), {ORIGIN}),
    statement_timestamp() - interval '{HOURS} {MINUTES_RETENTION}', '{HOURS}') AS period
WHERE first IS NOT NULL AND NOT EXISTS (SELECT FROM dhara_summary WHERE start = period)
ORDER BY period DESC LIMIT 1
"""
_STORE = """/* dhara:store_summary */
INSERT INTO dhara_summary (start, sums) VALUES (%(start)s, %(sums)s::jsonb) ON CONFLICT DO NOTHING RETURNING 1
"""
_READ = (
    "/* dhara:read_summaries */ SELECT start, sums::text FROM dhara_summary WHERE start >= %(since)s ORDER BY 1 DESC"
)


def find_missing(execute: Execute) -> datetime | None:
    """Delete outdated summaries, and return the start of a period that needs one."""
    rows = execute(_NEXT, {})
    return to_utc(rows[0][0]) if rows else None


def store(execute: Execute, start: datetime, points: Mapping[Any, Tally], pairs: Mapping[Any, Tally]) -> None:
    """Store a period's sums by quarter of an hour, and by queue and function."""
    sums = {
        "points": [[(to_utc(point) - start).total_seconds(), tally.to_json()] for (point,), tally in points.items()],
        "pairs": [[*pair, tally.to_json()] for pair, tally in pairs.items()],
    }
    execute(_STORE, {"start": start, "sums": json.dumps(sums)})


class Sums(NamedTuple):
    """The sums of the periods from `start` to `end`."""

    start: datetime
    end: datetime
    points: dict[datetime, Tally]
    pairs: dict[tuple[str, str], Tally]


def read(execute: Execute, since: datetime, step: int) -> Sums:
    """Add up the newest summaries that follow each other without a gap. `step` is the seconds between two points."""
    rows = execute(_READ, {"since": since})
    start = end = to_utc(rows[0][0]) + PERIOD if rows else since
    points: dict[datetime, Tally] = defaultdict(Tally)
    pairs: dict[tuple[str, str], Tally] = defaultdict(Tally)
    for period, text in rows:
        if to_utc(period) + PERIOD != start:
            break
        start, sums = to_utc(period), json.loads(text)
        for offset, tally in sums["points"]:
            points[start + timedelta(seconds=offset // step * step)].add_json(tally, period.tzinfo)
        for queue, function, tally in sums["pairs"]:
            pairs[queue, function].add_json(tally, period.tzinfo)
    return Sums(start, end, points, pairs)
