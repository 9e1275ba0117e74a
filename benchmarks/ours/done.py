"""Counts completed tasks incrementally, so that each row is read about once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

#: After this time a completed task is visible to all sessions, because a worker's statements take less.
_OVERLAP = "interval '2 s'"
_RATE = """
    WITH done AS (SELECT finished_at AS at FROM dhara_task WHERE state = 'COMPLETED' AND {where}),
    span AS MATERIALIZED (
        SELECT min(at), max(at) FROM (SELECT at FROM done ORDER BY at OFFSET {start} LIMIT {rest}) AS counted)
    SELECT count(*) / extract(epoch FROM max - min)::float8 FROM done, span WHERE at > min AND at <= max
    GROUP BY min, max
"""


def exact_rate(ask: Callable[[str], Sequence[tuple[Any, ...]]], count: int, where: str = "true") -> float:
    """The rate between 5 and 100 % of the first `count` completed tasks. Rows are more exact than samples."""
    [(speed,)] = ask(_RATE.format(where=where, start=count // 20, rest=count - count // 20))
    return float(speed)


class Done:
    """The tasks completed after `since`.

    Args:
        ask: runs a statement, returns its rows.
        since: a time as SQL; by default the beginning of time.
    """

    def __init__(self, ask: Callable[[str], Sequence[tuple[Any, ...]]], since: str = "'-infinity'") -> None:
        self._ask = ask
        [(self._since,)] = ask(f"SELECT ({since}::timestamptz)::text")
        self._beginning, self._settled = self._since, 0

    def count(self) -> int:
        """The current count. The tasks of the last few seconds are counted again, because they commit in any order.

        If there are none, all tasks are counted again next time, in case a commit came even later.
        """
        [(settled, all_, until)] = self._ask(
            f"SELECT count(*) FILTER (WHERE finished_at < now() - {_OVERLAP}), count(*), "
            f"greatest(now() - {_OVERLAP}, '{self._since}')::text "
            f"FROM dhara_task WHERE state = 'COMPLETED' AND finished_at >= '{self._since}'"
        )
        total = self._settled + int(all_)
        self._settled, self._since = self._settled + int(settled), until
        if not all_:
            self._settled, self._since = 0, self._beginning
        return total
