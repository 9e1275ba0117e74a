"""Claims limited tasks (HELD -> RUNNING) if their keys have capacity.

A worker reads the keys' capacity (`limits/capacity.py`), decides how many tasks to start from each line (a group of
waiting tasks with the same keys), and claims them with one statement. This uses optimistic locking: the statement
requires each key's version (`stamp`) to be unchanged since the read, and then writes a new version. If two workers see
the same free slot, only one gets it. Only claims use up slots, so an unchanged version guarantees that the slots that
were read as free are still free. No lock is held between statements, so a worker that freezes at that point does not
block other workers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import NamedTuple

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.claim import Claim, start_run_sql
from django_dhara.lifecycle.claim_one import ClaimSettings
from django_dhara.lifecycle.suspicion import CLEARED, at_most_one_repeated_sql, suspicion_level_sql
from django_dhara.limits.capacity import KEPT_UNTIL, OVERRIDES, TOKENS, Capacities
from django_dhara.limits.keys import Lane, split_line
from django_dhara.models import FIRST_KEY, IN_LINE, LIMITED

#: How long a worker may rely on the capacity that it has read. This must be shorter than the time after which an unused
#: key's row is pruned.
VALID_SECONDS = 60

#: A task's suspicion level, or NULL if the task is not a suspect.
_SUSPICION_LEVEL = f"CASE WHEN lost > 0 THEN nullif({suspicion_level_sql('dhara_task')}, {CLEARED}) END"
_MAY_START = f"""run_at <= statement_timestamp()
        AND (lost = 0 OR (%(suspects)s > 0 AND {suspicion_level_sql("dhara_task")} <= %(suspicion)s::int))
        AND coalesce(started_at IS NOT NULL OR expires_at > statement_timestamp(), true)
        AND NOT EXISTS (SELECT FROM dhara_queue
                        WHERE backend = %(backend)s AND name = %(queue)s AND paused_at IS NOT NULL)"""
_IN_KEY_GROUP = """backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
        AND priority = %(priority)s AND line = share.line"""

#: The statement below consists of these CTEs:
#: - `locked`: the keys that have not changed since they were read.
#: - `share`: how many tasks to claim from each line (a group of tasks with the same keys). A line is only included if
#:   all of its keys are locked and no override has changed.
#: - `candidate`: the first tasks of those lines. With `fifo`, the only candidate is the key's oldest task, and only if
#:   that task is in this line and is due.
#: - `chosen`: the candidates to claim. Suspects (tasks that may have crashed a worker) are limited to the number that
#:   this worker can accept.
#: - `stamped`: gives each used key a new version and subtracts its tokens.
#:
#: `coalesce` and `(SELECT 'HELD')` hide conditions from the planner, so that it can only choose the right index. The
#: statement does not return the tasks' contents, which keeps the result small. If the worker froze, the server would
#: block while sending a large result and could not commit.
_CLAIM = f"""/* dhara:take */
WITH given AS MATERIALIZED (
    SELECT * FROM unnest(%(key)s::text[], %(stamp)s::uuid[], %(per_second)s::float8[], %(capacity)s::float8[])
                  AS given(key, stamp, per_second, capacity)
),
locked AS MATERIALIZED (
    SELECT given.* FROM given CROSS JOIN LATERAL (
        SELECT FROM dhara_limit_key WHERE key = given.key AND backend = %(backend)s AND stamp = given.stamp
        FOR NO KEY UPDATE SKIP LOCKED) AS known
),
share AS MATERIALIZED (
    SELECT * FROM unnest(%(line)s::text[], %(count)s::int[], %(fifo)s::bool[]) AS share(line, count, fifo)
    WHERE NOT string_to_array(line, E'\\n') && ARRAY(SELECT key FROM given EXCEPT SELECT key FROM locked)
      AND ({OVERRIDES}) = %(overrides)s
      AND statement_timestamp() < to_timestamp(%(read_at)s::float8 + {VALID_SECONDS})
),
candidate AS MATERIALIZED (
    SELECT task.* FROM share CROSS JOIN LATERAL (
        SELECT id, line, {_SUSPICION_LEVEL} AS suspicion FROM dhara_task
        WHERE {IN_LINE} AND {_IN_KEY_GROUP} AND {_MAY_START}
        ORDER BY run_at, id LIMIT share.count FOR UPDATE SKIP LOCKED) AS task
    WHERE NOT share.fifo
    UNION ALL
    SELECT task.* FROM share CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE {LIMITED} AND backend = %(backend)s AND state = (SELECT 'HELD')
              AND {FIRST_KEY} = split_part(share.line, E'\\n', 1) || E'\\n'
        ORDER BY enqueued_at, id LIMIT 1) AS oldest
    CROSS JOIN LATERAL (
        SELECT id, line, {_SUSPICION_LEVEL} AS suspicion FROM dhara_task
        WHERE id = oldest.id AND coalesce({IN_LINE} AND {_IN_KEY_GROUP} AND {_MAY_START}, false)
        FOR UPDATE SKIP LOCKED) AS task
    WHERE share.fifo
),
chosen AS MATERIALIZED (
    SELECT id, line FROM candidate WHERE suspicion IS NULL
    UNION ALL ({at_most_one_repeated_sql("candidate", "id, line")} LIMIT %(suspects)s)
),
used AS MATERIALIZED (
    SELECT key, sum(count) AS count, max(per_second) AS per_second, max(capacity) AS capacity
    FROM (SELECT key, 0 AS count, per_second, capacity FROM locked
          UNION ALL SELECT unnest(string_to_array(line, E'\\n')), 1, NULL, NULL FROM chosen) AS use
    GROUP BY key HAVING min(count) = 0 AND max(count) = 1
),
stamped AS (
    UPDATE dhara_limit_key AS known
    SET stamp = %(new_stamp)s, tokens = {TOKENS} - count, counted_at = statement_timestamp(), kept_until = {KEPT_UNTIL}
    FROM used WHERE known.key = used.key AND known.backend = %(backend)s
),
claimed AS ({start_run_sql(with_contents=False, line="task.line")})
SELECT NULL::text[], claimed.* FROM claimed
UNION ALL
SELECT ARRAY(SELECT unnest(%(line)s::text[]) EXCEPT SELECT line FROM share), {", ".join(["NULL"] * len(fields(Claim)))}
"""


class ClaimOutcome(NamedTuple):
    """The result of a claim. `claims` holds the claimed tasks, without their contents. `missed` holds the lines (groups
    of tasks with the same limit keys) that were skipped because their capacity changed after it was read.
    """

    claims: list[Claim]
    missed: set[str]


def claim_limited(
    execute: Execute, lane: Lane, shares: Mapping[str, int], rooms: Capacities, terms: ClaimSettings
) -> ClaimOutcome:
    """Claim the first tasks of the given lines (groups of tasks with the same limit keys): HELD -> RUNNING.

    Args:
        lane: the queue, function and priority of the tasks.
        shares: the maximum number of tasks to claim from each line, as returned by `Capacities.allocate()`.
        rooms: the remaining capacity of the lines' keys.
        terms: the claiming worker's id and settings.
    """
    used_keys = sorted({key for line in shares for key in split_line(line) if rooms.is_counted(key)})
    rooms.create_missing(execute, used_keys)
    parameters = {
        **rooms.parameters(used_keys),
        **lane._asdict(),
        **terms._asdict(),
        "lease": terms.lease_seconds,
        "line": array(list(shares)),
        "count": array(list(shares.values())),
        "fifo": array([rooms.is_fifo(line) for line in shares]),
    }
    rows = execute(_CLAIM, parameters)
    claims = sorted((Claim(*row[1:]) for row in rows if row[0] is None), key=lambda claim: (claim.run_at, claim.id))
    return ClaimOutcome(claims, {line for row in rows for line in row[0] or ()})


#: Selects limited tasks that are PENDING instead of HELD. This happens when a worker running this package's first
#: release requeues such a task after its run was lost.
PENDING_LIMITED = f"SELECT id FROM dhara_task WHERE {LIMITED} AND backend = %(backend)s AND state = 'PENDING'"
_HOLD_AGAIN = f"""/* dhara:hold_again */
UPDATE dhara_task SET state = 'HELD'
WHERE id = ANY (ARRAY({PENDING_LIMITED} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED))
RETURNING 1
"""


def hold_again(execute: Execute, backend: str, *, limit: int) -> int:
    """Move limited tasks from PENDING back to HELD, which frees their slots. Returns how many were moved."""
    return len(execute(_HOLD_AGAIN, {"backend": backend, "limit": limit}))
