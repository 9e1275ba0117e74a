"""Stores collected calls, and exchanges them for tasks.

A caller only inserts a row, so callers never wait for each other. Workers read the rows without locks. One statement
then removes the values and inserts their tasks, provided that no other worker has taken any of those values meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from django.db import connections

from django_dhara.collected.batches import Batch, WaitingCall, form_batches
from django_dhara.collected.calls import NewCall
from django_dhara.conf import Options
from django_dhara.database import sql
from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.insert import StartedTask, insert_from_sql
from django_dhara.tasks.shards import new_task_id

#: How many calls a worker examines at once, unless one batch needs more.
MAX_CALLS = 2000
#: A worker stops reading calls once their payloads have this many characters, or twice as many as a task may have.
MAX_LENGTH = 4_000_000

#: A prepared statement must return rows.
_INSERT = """/* dhara:collect */
INSERT INTO dhara_collected (backend, group_key, due_at, size, is_distinct, function, queue, priority, max_attempts,
                             timeout, metadata, line, number, length, payload)
SELECT %(backend)s, %(group_key)s::uuid, statement_timestamp() + %(wait)s, %(size)s, %(is_distinct)s, %(function)s,
       %(queue)s, %(priority)s, %(max_attempts)s, %(timeout)s::float8, %(metadata)s::jsonb, %(line)s, {}
RETURNING 1
"""
#: Nearly every call has one part, and the server plans this form faster.
_INSERT_ONE = _INSERT.format("%(numbers)s, %(lengths)s, %(payloads)s::jsonb")
_INSERT_MANY = _INSERT.format(
    "unnest(%(numbers)s::int[]), unnest(%(lengths)s::int[]), string_to_table(%(payloads)s, chr(10))::jsonb"
)


def store_call(backend: str, options: Options, call: NewCall) -> None:
    """Insert a call in the caller's transaction."""
    row, connection = call.row, connections[options.database]
    numbers, payloads = zip(*call.parts, strict=True)
    parameters = {
        "backend": backend, "group_key": call.group_key, "wait": call.wait, "size": call.size,
        "is_distinct": call.is_distinct, "function": row.function, "queue": row.queue,
        "priority": int(row.task.priority), "max_attempts": row.max_attempts, "timeout": row.timeout,
        "metadata": row.metadata, "line": row.line, "payloads": "\n".join(payloads),
    }  # fmt: skip
    if len(payloads) == 1:
        statement, sizes = _INSERT_ONE, {"numbers": numbers[0], "lengths": len(payloads[0])}
    else:
        statement, sizes = _INSERT_MANY, {"numbers": array(numbers), "lengths": array([*map(len, payloads)])}
    sql.run(connection, statement, parameters | sizes, prepare=options.prepared_enqueues)


class Round(NamedTuple):
    """The result of `start_batches()`."""

    tasks: list[StartedTask]
    #: Whether another round would probably find more to do.
    has_more: bool = False


def start_batches(execute: Execute, backend: str, options: Options) -> Round:
    """Turn some of the groups that are full or due into tasks."""
    [(keys, size, counted)] = execute(_FIND_GROUPS, {"backend": backend})
    calls, is_cut = _read_calls(execute, keys, max(size, MAX_CALLS), options) if keys else ([], False)
    batches = _form_all_batches(calls, options.max_payload_bytes, is_cut=is_cut)
    tasks = _exchange(execute, backend, batches, calls) if batches else []
    return Round(tasks, bool(tasks) or counted == MAX_CALLS)


#: The oldest calls of a group. With `=`, the planner could walk the primary key instead of the group's index.
_OF_GROUP = """FROM dhara_collected WHERE group_key = ANY (ARRAY[candidate.group_key]) AND size > 0
    ORDER BY group_key, id"""
#: The table is usually empty when it is analyzed. If the planner knew the limits, it would expect fewer rows than that,
#: and read and sort a whole backlog. A subquery hides a limit, so that the index is read in order.
_FIRST_CALLS = f"""(SELECT id, group_key, size, due_at FROM dhara_collected
    WHERE backend = %(backend)s AND {{}} ORDER BY backend, is_new, due_at LIMIT (SELECT {MAX_CALLS}))"""
_IS_DUE = "due_at <= statement_timestamp()"
#: Only a new call can fill a group, so the other groups are not read until they are due. A call stays new until its
#: group has been counted and found too small. Of two calls that commit at once, the later is counted with both.
_FIND_GROUPS = f"""/* dhara:collected_groups */
WITH call AS MATERIALIZED (
    {_FIRST_CALLS.format("is_new")} UNION ALL {_FIRST_CALLS.format(f"NOT is_new AND {_IS_DUE}")}
),
ready AS MATERIALIZED (
    SELECT * FROM (SELECT group_key, size, min(due_at) AS due_at FROM call GROUP BY group_key, size) AS candidate
    WHERE {_IS_DUE} OR size <= (SELECT sum(number) FROM (SELECT number {_OF_GROUP} LIMIT candidate.size) AS oldest)
),
counted AS (
    UPDATE dhara_collected SET is_new = false WHERE id = ANY (ARRAY(
        SELECT id FROM dhara_collected
        WHERE id = ANY (ARRAY(SELECT id FROM call WHERE group_key NOT IN (SELECT group_key FROM ready)))
        FOR UPDATE SKIP LOCKED))
    RETURNING 1
)
SELECT array_agg(group_key ORDER BY due_at)::text, max(size), (SELECT count(*) FROM counted) FROM ready
"""
_READ_CALLS = f"""/* dhara:collected_calls */
SELECT id, group_key::text, number, {_IS_DUE}, size, is_distinct, payload::text, metadata::text, is_last FROM (
    SELECT *, sum(length) OVER earlier - length AS start,
           sum(length) OVER earlier >= %(max_length)s OR count(*) OVER earlier = %(limit)s AS is_last
    FROM (SELECT call.*, position FROM unnest(%(keys)s::uuid[]) WITH ORDINALITY AS candidate(group_key, position)
          CROSS JOIN LATERAL (SELECT * {_OF_GROUP} LIMIT (SELECT %(limit)s::int)) AS call
          ORDER BY position, id LIMIT %(limit)s) AS few
    WINDOW earlier AS (ORDER BY position, id)) AS measured
WHERE start < %(max_length)s ORDER BY position, id
"""


def _read_calls(execute: Execute, keys: str, limit: int, options: Options) -> tuple[list[WaitingCall], bool]:
    """Return the oldest calls of the first of these groups, and whether the last of those may have more."""
    max_length = max(MAX_LENGTH, 2 * options.max_payload_bytes)
    rows = execute(_READ_CALLS, {"keys": keys, "limit": limit, "max_length": max_length})
    return [WaitingCall(*row[:-1]) for row in rows], bool(rows) and rows[-1][-1]


def _form_all_batches(calls: list[WaitingCall], max_bytes: int, *, is_cut: bool) -> list[Batch]:
    groups, batches = [list(group) for _, group in groupby(calls, attrgetter("group_key"))], []
    for group in groups:
        batches += form_batches(group, max_bytes, is_whole_group=not (is_cut and group is groups[-1]))
    if is_cut and len(groups) == 1 and not batches:  # its other arguments are too long to read a full batch
        return form_batches([call._replace(is_due=True) for call in calls], max_bytes)
    return batches


_NEW_TASKS = """
    SELECT backend, NULL::uuid AS parent, batch.id, function, queue, priority, NULL::timestamptz AS run_at,
           NULL::float8 AS delay, batch.payload, NULL::bytea AS hash, NULL AS key, max_attempts, timeout,
           batch.metadata, line, NULL AS awaits, NULL::timestamptz AS expires_at, NULL::float8 AS expires_in
    FROM unnest(%(tasks)s::uuid[], %(firsts)s::bigint[], %(payloads)s::text[]::jsonb[], %(metadata)s::text[]::jsonb[])
         AS batch(id, first, payload, metadata)
    CROSS JOIN LATERAL (SELECT * FROM dhara_collected WHERE id = batch.first OFFSET 0) AS first
    WHERE batch.first IN (SELECT id FROM taken)"""
#: A group is changed only if all of the calls that were read for its batches could be locked, and are unchanged.
_EXCHANGE = f"""/* dhara:collected_exchange */
WITH taken AS MATERIALIZED (
    SELECT id, remaining FROM (
        SELECT given.*, bool_and(locked.id IS NOT NULL) OVER (PARTITION BY group_key) AS is_complete
        FROM unnest(%(ids)s::bigint[], %(keys)s::uuid[], %(numbers)s::int[], %(remaining)s::int[])
             AS given(id, group_key, number, remaining)
        LEFT JOIN LATERAL (
            SELECT id FROM dhara_collected WHERE id = given.id AND number = given.number FOR UPDATE SKIP LOCKED
        ) AS locked ON true) AS call
    WHERE is_complete
),
deleted AS (DELETE FROM dhara_collected WHERE id = ANY (ARRAY(SELECT id FROM taken WHERE remaining = 0))),
shortened AS (
    UPDATE dhara_collected SET number = remaining FROM taken
    WHERE remaining > 0 AND dhara_collected.id = ANY (ARRAY[taken.id])
)
{insert_from_sql(_NEW_TASKS)}
RETURNING id, function, queue
"""


def _exchange(execute: Execute, backend: str, batches: list[Batch], calls: Sequence[WaitingCall]) -> list[StartedTask]:
    remaining = {id_: number for batch in batches for id_, number in batch.remaining.items()}
    used = [(call.id, call.group_key, call.number, remaining[call.id]) for call in calls if call.id in remaining]
    contents = [batch.encode() for batch in batches]
    columns = {
        **dict(zip(("ids", "keys", "numbers", "remaining"), zip(*used, strict=True), strict=True)),
        "tasks": [new_task_id(backend) for _ in batches],
        "firsts": [batch.first.id for batch in batches],
        "payloads": [encoded.text for encoded, _ in contents],
        "metadata": [metadata for _, metadata in contents],
    }
    return [StartedTask(*row) for row in execute(_EXCHANGE, {name: array(values) for name, values in columns.items()})]
