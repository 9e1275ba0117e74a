"""Claims limited tasks (HELD -> RUNNING) if their keys have capacity.

A worker reads the keys' capacity (`limits/capacity.py`), decides how many tasks to start from each line (a group of
waiting tasks with the same keys), and claims them with one statement. This uses optimistic locking: the statement
requires each key's version (`stamp`) to be unchanged since the read, and then writes a new version. If two workers see
the same free slot, only one gets it. Only claims use up slots, so an unchanged version guarantees that the slots that
were read as free are still free. No lock is held between statements, so a worker that freezes at that point does not
block other workers.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from django_dhara.database.sql import Execute, FrequentStatement, array
from django_dhara.lifecycle import ClaimSettings
from django_dhara.lifecycle.claim import CONFIRMS_START, NO_CLAIM, Claim, start_run_sql
from django_dhara.lifecycle.suspicion import CLEARED, at_most_one_repeated_sql, is_acceptable_sql, suspicion_level_sql
from django_dhara.limits.capacity import KEPT_UNTIL, KEY_ROW, OVERRIDES, TOKENS, Capacities
from django_dhara.limits.fairness import LATEST_START, LineStarts
from django_dhara.limits.fifo import OLDEST_AHEAD, OLDEST_BEHIND, FifoPositions
from django_dhara.limits.holders import MAX_HOLDERS
from django_dhara.limits.keys import START, Lane, Position, split_line
from django_dhara.models import IN_LINE, LIMITED

#: How long a worker may rely on the capacity that it has read. This must be shorter than the time after which an unused
#: key's row is pruned.
VALID_SECONDS = 60
#: The total size, in bytes, of the payloads that a claim returns.
PAYLOAD_BYTES = 16_000

#: A task's suspicion level, or NULL if the task is not a suspect.
_SUSPICION_LEVEL = f"CASE WHEN lost > 0 THEN nullif({suspicion_level_sql('dhara_task')}, {CLEARED}) END"
_MAY_START = f"""run_at <= statement_timestamp()
        AND (lost = 0 OR (%(suspects)s > 0 AND {is_acceptable_sql("dhara_task")}))
        AND coalesce(started_at IS NOT NULL OR expires_at > statement_timestamp(), true)
        AND NOT EXISTS (SELECT FROM dhara_queue
                        WHERE backend = %(backend)s AND name = %(queue)s AND paused_at IS NOT NULL)"""
_IN_KEY_GROUP = """backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
        AND priority = %(priority)s AND line = share.line"""
_FROM_POSITION = f"{IN_LINE} AND {_IN_KEY_GROUP} AND (run_at, id) >= (share.line_at, share.line_id)"
#: Whether a task's payload and metadata are small, and it has no other contents. The inner check is needed because the
#: text of a value can be longer than its stored form.
_IS_SMALL = """CASE WHEN task.checkpoint IS NULL AND task.failures + task.lost = 0 AND pg_column_size(task.payload)
        + coalesce(pg_column_size(task.metadata), 0) <= least(%(payload_bytes)s::int, 1000)
    THEN octet_length(concat(task.payload, task.metadata)) <= %(payload_bytes)s::int END"""
_START_RUN = start_run_sql(
    with_contents=False,
    line="task.line",
    payload=f"CASE WHEN {_IS_SMALL} THEN task.payload::text END",
    metadata=f"CASE WHEN task.metadata IS NOT NULL AND {_IS_SMALL} THEN task.metadata::text END",
    confirms_start=CONFIRMS_START,
)

#: The statement below consists of these CTEs:
#: - `locked`: the keys that have not changed since they were read. If a row changes during the statement, the lock
#:   returns the address (`ctid`) of a version that the statement cannot update, so that key counts as changed too.
#: - `share`: how many tasks to claim from each line whose keys are all locked, if no override has changed.
#: - `oldest`: the oldest task of each `fifo` key, and the key's next position; see `fifo.py`.
#: - `candidate`: the first tasks of those lines. With `fifo`, the only candidate is the key's oldest task, and only if
#:   that task is in this line and is due.
#: - `chosen`: the candidates to claim. Suspects (tasks that may have crashed a worker) are limited to the number that
#:   this worker can accept.
#: - `stamped`: gives each used key a new version, subtracts its tokens and lists its holders; see `holders.py`.
#: - `remaining`: the first task that is left in each line, which is where the next claim starts.
#:
#: `coalesce` hides conditions from the planner, so that it can only choose the right index. The statement only returns
#: small payloads, which keeps the result small. If the worker froze, the server would block while sending a large
#: result and could not commit.
_CLAIM = FrequentStatement(f"""/* dhara:take */
WITH given AS MATERIALIZED (
    SELECT * FROM unnest(%(key)s::text[], %(stamp)s::uuid[], %(per_second)s::float8[], %(capacity)s::float8[],
                         %(holders)s::text[]) AS given(key, stamp, per_second, capacity, holders)
),
locked AS MATERIALIZED (
    SELECT given.*, known.place FROM given
    CROSS JOIN LATERAL ({KEY_ROW.replace("asked.", "given.")}) AS found
    CROSS JOIN LATERAL (SELECT ctid AS place FROM dhara_limit_key WHERE ctid = found.place AND stamp = given.stamp
                        LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED) AS known
    WHERE known.place = found.place
),
share AS MATERIALIZED (
    SELECT * FROM unnest(%(line)s::text[], %(count)s::int[], %(fifo)s::bool[], %(line_at)s::timestamptz[],
                         %(line_id)s::uuid[], %(key_at)s::timestamptz[], %(key_id)s::uuid[])
                  AS share(line, count, fifo, line_at, line_id, key_at, key_id)
    WHERE NOT string_to_array(line, E'\\n') && ARRAY(SELECT key FROM given EXCEPT SELECT key FROM locked)
      AND ({OVERRIDES}) = %(overrides)s
      AND statement_timestamp() < to_timestamp(%(read_at)s::float8 + {VALID_SECONDS})
),
oldest AS MATERIALIZED (
    SELECT share.line, coalesce(({OLDEST_BEHIND}), ahead.id) AS id,
           least(ahead.enqueued_at, to_timestamp(%(committed_before)s::float8)) AS next_at,
           coalesce(ahead.id, '{START.id}') AS next_id
    FROM share LEFT JOIN LATERAL ({OLDEST_AHEAD}) AS ahead ON true WHERE share.fifo
),
candidate AS MATERIALIZED (
    SELECT task.* FROM share CROSS JOIN LATERAL (
        SELECT id, line, {_SUSPICION_LEVEL} AS suspicion FROM dhara_task WHERE {_FROM_POSITION} AND {_MAY_START}
        ORDER BY run_at, id LIMIT share.count FOR UPDATE SKIP LOCKED) AS task
    WHERE NOT share.fifo
    UNION ALL
    SELECT task.* FROM oldest AS share CROSS JOIN LATERAL (
        SELECT id, line, {_SUSPICION_LEVEL} AS suspicion FROM dhara_task
        WHERE id = share.id AND coalesce({IN_LINE} AND {_IN_KEY_GROUP} AND {_MAY_START}, false)
        FOR UPDATE SKIP LOCKED) AS task
),
chosen AS MATERIALIZED (
    SELECT id, line FROM candidate WHERE suspicion IS NULL
    UNION ALL ({at_most_one_repeated_sql("candidate", "id, line")} LIMIT %(suspects)s)
),
used AS MATERIALIZED (
    SELECT key, count(id) AS count, max(place) AS place, max(per_second) AS per_second, max(capacity) AS capacity,
           decode(max(holders), 'hex') || string_agg(uuid_send(id), '') AS holders
    FROM (SELECT key, NULL::uuid AS id, place, per_second, capacity, holders FROM locked
          UNION ALL SELECT unnest(string_to_array(line, E'\\n')), id, NULL, NULL, NULL, NULL FROM chosen) AS use
    GROUP BY key HAVING count(place) > 0 AND count(id) > 0
),
stamped AS (
    UPDATE dhara_limit_key AS known
    SET stamp = %(new_stamp)s, tokens = {TOKENS} - count, counted_at = statement_timestamp(),
        kept_until = {KEPT_UNTIL},
        holders = CASE WHEN length(used.holders) <= {16 * MAX_HOLDERS}
                       THEN uuid_send(%(new_stamp)s) || used.holders END
    FROM used WHERE known.ctid = used.place
),
claimed AS ({_START_RUN}),
remaining AS (
    SELECT share.line, least(run_at, {LATEST_START}) AS next_at, id AS next_id
    FROM share CROSS JOIN LATERAL (
        SELECT run_at, id FROM dhara_task WHERE {_FROM_POSITION} AND coalesce(id NOT IN (SELECT id FROM chosen), true)
        ORDER BY run_at, id LIMIT 1) AS task
)
SELECT NULL::text, claimed.* FROM claimed
UNION ALL
SELECT json_build_array(
    ARRAY(SELECT unnest(%(line)s::text[]) EXCEPT SELECT line FROM share),
    ARRAY(SELECT json_build_array(line, next_at, next_id) FROM remaining),
    ARRAY(SELECT json_build_array(line, next_at, next_id) FROM oldest),
    {LATEST_START})::text,
    {NO_CLAIM}
""")


class ClaimOutcome(NamedTuple):
    """The result of a claim. In `claims`, a task's payload is None if its contents still have to be read. `missed`
    holds the lines that were skipped because their capacity changed after it was read.
    """

    claims: list[Claim]
    missed: set[str]


def claim_limited(
    execute: Execute,
    lane: Lane,
    shares: Mapping[str, int],
    rooms: Capacities,
    terms: ClaimSettings,
    *,
    starts: LineStarts | None = None,
    fifo: FifoPositions | None = None,
) -> ClaimOutcome:
    """Claim the first tasks of the given lines: HELD -> RUNNING.

    Args:
        shares: the maximum number of tasks to claim from each line, as returned by `Capacities.allocate()`.
        rooms: the remaining capacity of the lines' keys.
        starts: where to start searching each line. It is updated in place.
        fifo: where to start searching for the oldest task of each `fifo` key. It is updated too.
    """
    starts = starts or LineStarts()
    fifo = fifo or FifoPositions()
    used_keys = sorted({key for line in shares for key in split_line(line) if rooms.is_counted(key)})
    rooms.create_missing(execute, used_keys)
    parameters = {
        **rooms.parameters(used_keys),
        **lane._asdict(),
        **terms._asdict(),
        **_line_parameters(shares, rooms, starts, fifo),
        "lease": terms.lease_seconds,
    }
    rows = execute(_CLAIM, parameters)
    [(missed, remaining, oldest, latest_start)] = [json.loads(row[0]) for row in rows if row[0]]
    starts.record_claim(shares.keys() - missed, {line: Position(*start) for line, *start in remaining}, latest_start)
    for line, *position in oldest:
        fifo.save(line, Position(*position))
    claims = [Claim(*row[1:]) for row in rows if row[0] is None]
    return ClaimOutcome(sorted(claims, key=lambda claim: (claim.run_at, claim.id.int)), set(missed))


def _line_parameters(
    shares: Mapping[str, int], rooms: Capacities, starts: LineStarts, fifo: FifoPositions
) -> dict[str, Any]:
    fifo_lines = [*map(rooms.is_fifo, shares)]
    line_starts = [*map(starts.get, shares)]
    key_starts = [*map(fifo.get, shares)] if any(fifo_lines) else []
    return {
        "line": array(list(shares)),
        "count": array(list(shares.values())),
        "fifo": array(fifo_lines),
        "line_at": array([start.at for start in line_starts]),
        "line_id": array([start.id for start in line_starts]),
        "key_at": array([start.at for start in key_starts]),
        "key_id": array([start.id for start in key_starts]),
        "committed_before": fifo.committed_before,
        "payload_bytes": PAYLOAD_BYTES // max(sum(shares.values()), 1),
    }


#: Selects limited tasks that are PENDING instead of HELD. Table formats 2 to 6 can contain them, because a worker
#: of format 1 requeued them like this.
PENDING_LIMITED = f"SELECT id FROM dhara_task WHERE {LIMITED} AND backend = %(backend)s AND state = 'PENDING'"
_HOLD_AGAIN = f"""/* dhara:hold_again */
UPDATE dhara_task SET state = 'HELD'
WHERE id = ANY (ARRAY({PENDING_LIMITED} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED))
RETURNING 1
"""


def hold_again(execute: Execute, backend: str, *, limit: int) -> int:
    """Move limited tasks from PENDING back to HELD, which frees their slots. Returns how many were moved."""
    return len(execute(_HOLD_AGAIN, {"backend": backend, "limit": limit}))
