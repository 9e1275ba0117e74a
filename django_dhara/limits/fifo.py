"""Finds the oldest waiting task of a `fifo` key without reading an index entry for every task that has left the line.

While a transaction holds an old snapshot, PostgreSQL keeps the index entries of claimed tasks. A worker skips them by
starting each search where its last search for that key ended (the key's "position"). The order must still be exact, and
a task can appear before the position in two ways:

- The task returns to the line, for example because it is retried, revived or released. Such tasks have an index of
  their own, `dhara_task_rejoined`, which every search reads too.
- The task's transaction commits late. To rule this out, a position never passes the time at which a transaction that is
  still open may have begun to write to the task table.
"""

from __future__ import annotations

from math import inf
from time import monotonic

from django_dhara.database.sql import Execute
from django_dhara.limits.keys import START, Position
from django_dhara.models import FIRST_KEY, LIMITED, REJOINED

#: A statement gets its timestamp, which becomes `enqueued_at`, just before it asks for its lock on the task table. This
#: is the time allowed for that step. An insert that takes longer puts its task into `dhara_task_rejoined`; see
#: `lifecycle.insert.stall_mark_sql`.
PARSE_SECONDS = 1.0
#: How often a worker that claims `fifo` tasks checks which transactions are writing to the task table.
CHECK_SECONDS = 0.1
#: A worker forgets all positions after this many seconds, or when it has this many. The time limit ensures that a task
#: is found even if another program has inserted it with an earlier `enqueued_at`.
KEEP_SECONDS, MAX_POSITIONS = 60.0, 20_000

_IN_KEY = f"backend = %(backend)s AND {FIRST_KEY} = split_part(share.line, E'\\n', 1) || E'\\n'"
#: These select the key's oldest task at or after the position, and before it. The key is the first one of `share.line`.
#: `(SELECT 'HELD')` hides a condition from the planner, so that it can only choose the right index.
OLDEST_AHEAD = f"""SELECT enqueued_at, id FROM dhara_task
        WHERE {LIMITED} AND state = (SELECT 'HELD') AND {_IN_KEY} AND (enqueued_at, id) >= (share.key_at, share.key_id)
        ORDER BY enqueued_at, id LIMIT 1"""
OLDEST_BEHIND = f"""SELECT id FROM dhara_task
        WHERE share.key_at > '-infinity' AND {REJOINED} AND {_IN_KEY}
              AND (enqueued_at, id) < (share.key_at, share.key_id)
        ORDER BY enqueued_at, id LIMIT 1"""

#: Lists the other transactions that hold or await the lock that an INSERT needs. A prepared transaction is listed as
#: NULL. Unlike `pg_stat_activity`, `pg_locks` shows the sessions of all roles.
_WRITERS = """/* dhara:writers */
SELECT date_part('epoch', statement_timestamp()), ARRAY(
    SELECT CASE WHEN pid IS NOT NULL THEN virtualtransaction END FROM pg_locks
    WHERE relation = 'dhara_task'::regclass AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
          AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))
"""


class FifoPositions:
    """The position of each `fifo` key that a worker has recently claimed from."""

    def __init__(self) -> None:
        #: Every task with an earlier `enqueued_at` has been committed or rolled back. This is Unix time on the
        #: database's clock, like `_checked_at` and the values of `_writers`.
        self.committed_before = self._checked_at = -inf
        #: The earliest possible `enqueued_at` of the tasks of each open transaction.
        self._writers: dict[str | None, float] = {}
        self._positions: dict[str, Position] = {}
        self._check_at = self._forget_at = -inf

    def get(self, line: str) -> Position:
        """Return the position of the first key in `line`."""
        return self._positions.get(line.partition("\n")[0], START)

    def save(self, line: str, position: Position) -> None:
        self._positions[line.partition("\n")[0]] = position

    def check_writers(self, execute: Execute) -> None:
        """Update `committed_before`, unless that was done a moment ago."""
        if monotonic() < self._check_at:
            return
        [[now, writers]] = execute(_WRITERS, {})
        self._check_at = monotonic() + CHECK_SECONDS
        # `now` is earlier than the last check if the server's clock was set back.
        if monotonic() >= self._forget_at or len(self._positions) >= MAX_POSITIONS or now < self._checked_at:
            self._positions, self._forget_at = {}, monotonic() + KEEP_SECONDS
        # A new writer took its lock after the last check. A prepared transaction may have been any of the writers.
        locked_after = min(self._checked_at, now) - PARSE_SECONDS
        self._writers = {
            writer: self._writers.get(writer, locked_after) if writer else self.committed_before for writer in writers
        }
        self._checked_at, self.committed_before = now, min([now - PARSE_SECONDS, *self._writers.values()])
