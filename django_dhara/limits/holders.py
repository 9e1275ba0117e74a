"""Finds the tasks that occupy a limit's slots (the "holders") without reading an index entry for every finished task.

A scan of all running tasks is slow while a transaction holds an old snapshot, because PostgreSQL then keeps the index
entries of finished tasks. So each claim also lists the key's holders in the key's row, and the next count only looks up
those tasks. Only claims add holders, so the list is complete as long as the key's version (`stamp`) is the one that was
stored with it. Otherwise the count falls back to the scan, as for keys stored in table format 2.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import inf
from time import monotonic
from typing import Any

from django_dhara.database.sql import array
from django_dhara.limits.keys import split_line
from django_dhara.models import LIMITED

#: The maximum number of holders that a key's row lists. This keeps the row too small to be compressed or split.
MAX_HOLDERS = 100
#: How long a worker relies on a scan. This must be shorter than the time after which an unused key's row is pruned.
SCAN_SECONDS = 60.0

#: Selects the tasks that occupy a limit's slots. A PENDING task counts too; see `claim.PENDING_LIMITED`. The ORDER BY
#: makes the planner use a plain index scan. Such a scan marks the index entries of finished tasks as dead, so later
#: scans can skip them.
SLOT_HOLDERS = f"""SELECT id, line FROM dhara_task WHERE {LIMITED} AND backend = %(backend)s AND state > 'HELD'
              ORDER BY state"""


#: Whether the lists in the keys' rows (the CTE `known`) may be incomplete. A key without a row has not been claimed
#: since the worker's last scan, so it can only have holders if that scan saw some. A limit that has no number in the
#: code is only counted while it has an override, so its lists are never used.
MUST_SCAN = """%(must_scan)s OR (%(has_unlimited)s AND overrides <> '[]') OR EXISTS (
        SELECT FROM known WHERE key = ANY (%(counted)s::text[])
        AND coalesce(substr(holders, 1, 16) <> uuid_send(stamp), stamp IS NOT NULL OR key = ANY (%(held)s::text[])))"""
_AS_TEXT = "SELECT string_agg(encode(uuid_send(id), 'hex') || line, E'\\r')"
#: The holders' ids and limit keys, as text for `parse_holders()`. `coalesce` makes the planner use the primary key.
HOLDERS_AS_TEXT = f"""CASE WHEN must_scan THEN ({_AS_TEXT} FROM ({SLOT_HOLDERS}) AS task) ELSE ({_AS_TEXT} FROM (
        SELECT task.* FROM (SELECT DISTINCT encode(substr(holders, start, 16), 'hex')::uuid AS id
                            FROM known, generate_series(17, length(holders), 16) AS start) AS listed
        CROSS JOIN LATERAL (SELECT id, line FROM dhara_task
                            WHERE id = listed.id AND coalesce({LIMITED} AND state = 'RUNNING', false) LIMIT 1) AS task
        UNION ALL
        SELECT id, line FROM dhara_task WHERE {LIMITED} AND backend = %(backend)s AND state = 'PENDING') AS task) END"""


def parse_holders(text: str | None) -> dict[str, list[str]]:
    """Return the ids of the holders, in hexadecimal, by limit key."""
    holders: dict[str, list[str]] = {}
    for task in text.split("\r") if text else ():
        for key in split_line(task[32:]):
            holders.setdefault(key, []).append(task[:32])
    return holders


class LastScan:
    """The keys that had holders when a worker last scanned all running tasks."""

    def __init__(self) -> None:
        self._held_keys: Collection[str] = ()
        self._valid_until = -inf

    def record(self, held_keys: Collection[str], started_at: float) -> None:
        self._held_keys, self._valid_until = held_keys, started_at + SCAN_SECONDS

    def parameters(self, counted_keys: Sequence[str], *, force: bool = False) -> dict[str, Any]:
        """Return parameters for `MUST_SCAN`, given the keys whose slots are always counted."""
        return {
            "must_scan": force or monotonic() >= self._valid_until,
            "counted": array(counted_keys),
            "held": array([key for key in counted_keys if key in self._held_keys]),
        }
