"""Counts a task's *members* by outcome, at a bounded cost.

The members are the tasks that it waits for, directly or indirectly, and the subtasks and called tasks of all of these.
"""

from __future__ import annotations

from typing import NamedTuple
from uuid import UUID

from django_dhara.database import sql, tuning
from django_dhara.database.link_sql import (
    ANY_STATUS,
    CANCELED,
    COMPLETED,
    DEAD,
    IS_CANCELED_JOB,
    IS_CLOSING,
    OPEN,
    has_link,
)
from django_dhara.states import NOT_NEEDED

#: A group of more than `LARGE` tasks is counted from its links alone. At most `MAX_READ` other members are read, and at
#: most `MAX_COUNTED` links are counted.
LARGE, MAX_READ, MAX_COUNTED = 1_000, 25_000, 1_000_000
#: The statement timeout, in seconds.
TIMEOUT_SECONDS = 3.0


class Members(NamedTuple):
    """The number of a task's members with each outcome."""

    completed: int = 0
    #: The members that are DEAD or CANCELED, or that completed only after a task had gone on without them.
    failed: int = 0
    unfinished: int = 0
    has_started: bool = False
    #: Whether a dead task holds up the flow, and no member can run until it is retried.
    is_stuck: bool = False
    #: Whether there are more members than were counted, or counting has timed out.
    is_partial: bool = False


class FlowTally(NamedTuple):
    """The state of a task and its members. If the task is not in the database, `state` is None."""

    state: str | None
    has_started: bool = False
    #: The value of `context.progress()`, as JSON.
    progress: str | None = None
    members: Members = Members()
    #: The id of the reader's own transaction, if it is open and has written something.
    own_transaction: str | None = None
    #: Whether the transaction that was passed to `read_tally()` is still open.
    is_uncommitted: bool = False


#: The task and the transaction are read in one snapshot, so a task cannot be committed between the two.
#: If a batch is closed by a failure handler, and that is canceled because nothing has failed, the batch has succeeded.
_TASK = f"""/* dhara:tally_task */
SELECT CASE WHEN reason = '{NOT_NEEDED}' THEN 'COMPLETED' WHEN {IS_CANCELED_JOB} THEN 'CANCELED' ELSE state END,
       coalesce(lease > 0, false), CASE WHEN pg_column_size(progress) < 10000 THEN progress::text END,
       pg_current_xact_id_if_assigned()::text,
       coalesce(NOT pg_visible_in_snapshot(%(transaction)s::text::xid8, pg_current_snapshot()), false)
FROM (SELECT) AS always LEFT JOIN dhara_task AS task ON id = %(id)s
"""
_HAS_LINKS = f"""/* dhara:tally_linked */
SELECT true FROM dhara_link WHERE {ANY_STATUS} AND owner_id = %(id)s ORDER BY status, upstream_id LIMIT 1
"""

_FAILED_CALLS = "dhara_step WHERE task_id = {task}.id AND kind = 'CALL' AND state = 'FAILED'"
#: SQL condition: the row `task` may have gone on without one of its members.
_MAY_GO_ON = f"({IS_CLOSING} OR EXISTS (SELECT FROM {_FAILED_CALLS.format(task='task')} OFFSET 0))"

#: SQL condition: a task waits for the success of a dead task, and no member of a large group can run.
_IS_STUCK = f"""EXISTS (
    SELECT FROM found CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE id = coalesce(found.sample, found.id) AND state = 'HELD' AND awaits = 'succeeded' OFFSET 0) AS held
    WHERE {has_link("held.id", "AFTER", DEAD)}
) AND NOT EXISTS (
    SELECT FROM large CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link WHERE status = {OPEN} AND owner_id = large.id OFFSET 0) AS link
    WHERE (SELECT awaits IS NULL FROM dhara_task WHERE id = link.upstream_id))"""
#: The statement consists of these CTEs:
#: - `node`: follows the links. A large group is one row, with one of its members as a `sample`. The tasks that the
#:   sample waits for are followed too, which finds the earlier steps of a chain.
#: - `member`: the tasks outside of large groups. If a task has been pruned, its link has its outcome.
#: - `counted`: the links of the large groups.
_MEMBERS = f"""/* dhara:tally_members */
WITH RECURSIVE node(id, is_set, status, sample) AS (
    SELECT %(id)s::uuid, false, {OPEN}, NULL::uuid
    UNION
    SELECT next.* FROM node CROSS JOIN LATERAL (
        SELECT CASE WHEN is_large THEN node.id ELSE upstream_id END, is_set OR is_large, status::int,
               CASE WHEN is_large THEN upstream_id END
        FROM (SELECT *, count(*) OVER () > %(large)s AS is_large, row_number() OVER () AS position FROM (
            SELECT upstream_id, is_set, status FROM dhara_link
            WHERE {ANY_STATUS} AND owner_id = coalesce(node.sample, node.id)
              AND (kind = 'AFTER' OR (kind IN ('PART', 'CALL') AND node.sample IS NULL))
            ORDER BY status, upstream_id LIMIT %(large)s + 1) AS link) AS link
        WHERE NOT is_large OR (position = 1 AND node.sample IS NULL)) AS next
),
found AS MATERIALIZED (SELECT * FROM node LIMIT %(max_read)s),
member AS MATERIALIZED (
    SELECT found.id, coalesce(lease > 0, true) AS has_started, state = 'HELD' AND awaits IS NOT NULL AS is_awaiting,
           {_MAY_GO_ON} AS may_go_on,
           CASE WHEN state IS NULL THEN CASE status WHEN {COMPLETED} THEN {COMPLETED} ELSE {CANCELED} END
                WHEN state = 'COMPLETED' OR reason = '{NOT_NEEDED}' THEN {COMPLETED}
                WHEN state IN ('DEAD', 'CANCELED') THEN {DEAD} ELSE {OPEN} END AS status
    FROM (SELECT id, max(status) AS status FROM found WHERE NOT is_set AND id <> %(id)s GROUP BY id) AS found
    LEFT JOIN LATERAL (SELECT * FROM dhara_task WHERE id = found.id OFFSET 0) AS task ON true
),
large AS MATERIALIZED (SELECT DISTINCT id FROM found WHERE sample IS NOT NULL),
counted AS MATERIALIZED (
    SELECT status, count(*) AS number FROM (
        SELECT status FROM large CROSS JOIN LATERAL (
            SELECT status FROM dhara_link WHERE {ANY_STATUS} AND owner_id = large.id OFFSET 0) AS link
        LIMIT %(max_counted)s) AS link
    GROUP BY status
),
outcome AS (SELECT status, count(*) AS number FROM member GROUP BY status UNION ALL SELECT * FROM counted)
SELECT coalesce(sum(number) FILTER (WHERE status = {COMPLETED}), 0)::int,
       coalesce(sum(number) FILTER (WHERE status IN ({DEAD}, {CANCELED})), 0)::int,
       coalesce(sum(number) FILTER (WHERE status = {OPEN}), 0)::int,
       bool_or(status <> {OPEN}) IS TRUE OR EXISTS (SELECT FROM member WHERE has_started),
       CASE WHEN bool_or(status = {DEAD}) AND NOT EXISTS (SELECT FROM member WHERE status = {OPEN} AND NOT is_awaiting)
            THEN ({_IS_STUCK}) ELSE false END,
       (SELECT count(*) FROM found) >= %(max_read)s
           OR (SELECT coalesce(sum(number), 0) FROM counted) >= %(max_counted)s,
       {has_link("%(id)s", "PART", OPEN)} OR {has_link("%(id)s", "AFTER", OPEN)} OR {has_link("%(id)s", "CALL", OPEN)},
       (SELECT state = 'COMPLETED' AND ({_MAY_GO_ON} OR EXISTS (SELECT FROM member WHERE may_go_on))
        FROM dhara_task AS task WHERE id = %(id)s)
FROM outcome
"""
#: Counts the members that completed after a task with `when="ended"` had started without them, or after their caller
#: had stored their failure. A durable task does not repeat its first step, however much later it runs again.
_LATE_MEMBERS = f"""/* dhara:tally_late */
WITH RECURSIVE node(id, needed_at) AS (
    SELECT %(id)s::uuid, NULL::timestamptz
    UNION
    SELECT link.upstream_id, least(node.needed_at, CASE WHEN link.kind = 'AFTER' THEN (
        SELECT least(attempted_at, (SELECT min(started_at) FROM dhara_step
                                    WHERE task_id = node.id AND kind IN ('STEP', 'EACH', 'CALL') AND state <> 'FAILED'))
        FROM dhara_task WHERE id = node.id AND {IS_CLOSING}) END, link.failed_at)
    FROM node CROSS JOIN LATERAL (
        SELECT upstream_id, kind, NULL FROM dhara_link WHERE {ANY_STATUS} AND owner_id = node.id
        UNION ALL
        SELECT jsonb_array_elements_text(tasks::jsonb)::uuid, kind, ended_at FROM {_FAILED_CALLS.format(task="node")}
        OFFSET 0) AS link(upstream_id, kind, failed_at)
)
SELECT count(DISTINCT id) FROM node
WHERE needed_at < (SELECT finished_at FROM dhara_task WHERE id = node.id AND state || '' = 'COMPLETED')"""


def read_tally(database: str, task: UUID, transaction: str | None = None) -> FlowTally:
    """Read the state of a task, and count its members.

    Args:
        transaction: the `own_transaction` of an earlier tally, which may have enqueued the task.
    """
    execute = sql.on(database)
    [[state, has_started, progress, *transactions]] = execute(_TASK, {"id": task, "transaction": transaction})
    has_members = state and execute(_HAS_LINKS, {"id": task})
    return FlowTally(
        state, has_started, progress, _count_members(database, task) if has_members else Members(), *transactions
    )


def _count_members(database: str, task: UUID) -> Members:
    parameters = {"id": task, "large": LARGE, "max_read": MAX_READ, "max_counted": MAX_COUNTED}
    try:
        with tuning.time_limit(database, TIMEOUT_SECONDS, jit="off") as execute:
            [[*values, has_open_link, has_closed]] = execute(_MEMBERS, parameters)
    except tuning.TooSlow:
        return Members(unfinished=1, has_started=True, is_partial=True)
    members = Members(*values)
    if members.is_partial and has_open_link:  # the unfinished members may be among those that were not read
        return members._replace(unfinished=max(members.unfinished, 1), is_stuck=False)
    late = min(_count_late_members(database, task), members.completed) if has_closed and not members.unfinished else 0
    return members._replace(completed=members.completed - late, failed=members.failed + late)


def _count_late_members(database: str, task: UUID) -> int:
    """This reads each member's row. If that takes too long, no member counts as late."""
    try:
        with tuning.time_limit(database, TIMEOUT_SECONDS, jit="off") as execute:
            return int(execute(_LATE_MEMBERS, {"id": task})[0][0])
    except tuning.TooSlow:
        return 0
