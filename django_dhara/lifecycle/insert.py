"""The statements that insert tasks. Application code runs them on Django's connection, workers on their own session."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.schema import TABLE_FORMAT
from django_dhara.database.sql import Execute, array
from django_dhara.tasks.rows import NewTask as NewTask  # noqa: PLC0414


class StartedTask(NamedTuple):
    """A task that a worker has inserted, for a schedule or for collected calls."""

    id: UUID
    function: str
    queue: str


_INSERT_INTO = """
INSERT INTO dhara_task (backend, parent_id, id, function, queue, priority, run_at, payload, payload_hash,
                        idempotency_key, max_attempts, timeout, metadata, table_format, state, enqueued_at)
"""
_SKIP_DUPLICATE_KEYS = """
ON CONFLICT (function, idempotency_key) WHERE idempotency_key IS NOT NULL DO NOTHING
RETURNING id::text, enqueued_at
"""
#: Inserts a single task. PostgreSQL plans a VALUES row twice as fast as an insert from arrays.
_INSERT_ONE = f"""{_INSERT_INTO}
VALUES (%(backend)s, %(parent)s, %(id)s, %(function)s, %(queue)s, %(priority)s,
        coalesce(%(run_at)s::timestamptz,
                 statement_timestamp() + make_interval(secs => coalesce(%(delay)s::float8, 0))),
        %(payload)s, %(hash)s, %(key)s, %(max_attempts)s, %(timeout)s, %(metadata)s,
        {TABLE_FORMAT}, 'PENDING', statement_timestamp())
{_SKIP_DUPLICATE_KEYS}"""
#: Inserts a task with no idempotency key or start time, which is the most common case. Omitting the unused
#: values and clauses, and spelling out the defaults, makes the statement faster to parse.
INSERT_PLAIN = f"""
INSERT INTO dhara_task (backend, parent_id, id, function, queue, priority, payload, max_attempts, timeout, metadata,
                        table_format, state, enqueued_at, run_at, failures, lost, interrupted, snoozed, lease)
VALUES (%(backend)s, %(parent)s, %(id)s, %(function)s, %(queue)s, %(priority)s, %(payload)s, %(max_attempts)s,
        %(timeout)s, %(metadata)s, {TABLE_FORMAT}, 'PENDING', statement_timestamp(), statement_timestamp(),
        0, 0, 0, 0, '0')
RETURNING enqueued_at
"""
_ARRAYS = """%(id)s::uuid[], %(function)s::text[], %(queue)s::text[], %(priority)s::smallint[],
            %(run_at)s::timestamptz[], %(delay)s::float8[], %(payload)s::text[]::jsonb[], %(hash)s::bytea[],
            %(key)s::text[], %(max_attempts)s::int[], %(timeout)s::float8[], %(metadata)s::text[]::jsonb[]"""
#: Inserts many tasks, using one array per column. COPY is not used because it cannot skip duplicate idempotency keys.
INSERT_CALLS = f"""{_INSERT_INTO}
SELECT %(backend)s, %(parent)s::uuid, call.id, call.function, call.queue, call.priority,
       coalesce(call.run_at, statement_timestamp() + make_interval(secs => coalesce(call.delay, 0))),
       call.payload, call.hash, call.key, call.max_attempts, call.timeout, call.metadata,
       {TABLE_FORMAT}, 'PENDING', statement_timestamp()
FROM unnest({_ARRAYS})
     AS call(id, function, queue, priority, run_at, delay, payload, hash, key, max_attempts, timeout, metadata)
"""
_INSERT_KEYED = f"{INSERT_CALLS}{_SKIP_DUPLICATE_KEYS}"
#: Inserts tasks that have no idempotency keys. No row can be skipped as a duplicate, so the statement returns a single
#: enqueue time instead of one row per task.
_INSERT_KEYLESS = f"""WITH inserted AS ({INSERT_CALLS} RETURNING 1)
SELECT statement_timestamp() FROM inserted LIMIT 1"""
#: Inserts many calls of one task that differ only in their arguments. The payloads are sent as one newline-separated
#: string, which needs no escaping because the JSON contains no newlines.
_INSERT_SIMILAR = f"""WITH inserted AS ({_INSERT_INTO}
SELECT %(backend)s, %(parent)s::uuid, unnest(%(id)s::uuid[]), %(function)s, %(queue)s, %(priority)s,
       coalesce(%(run_at)s::timestamptz,
                statement_timestamp() + make_interval(secs => coalesce(%(delay)s::float8, 0))),
       string_to_table(%(payload)s, chr(10))::jsonb, NULL, NULL, %(max_attempts)s, %(timeout)s::float8,
       %(metadata)s::jsonb, {TABLE_FORMAT}, 'PENDING', statement_timestamp())
SELECT statement_timestamp()"""
_TYPES = (
    *("uuid[]", "text[]", "text[]", "smallint[]", "timestamptz[]", "float8[]", "text[]::jsonb[]", "bytea[]", "text[]"),
    *("int[]", "float8[]", "text[]::jsonb[]", "text[]", "text[]", "timestamptz[]", "float8[]"),
)


def unnest_arguments_sql(prefix: str = "") -> str:
    """Return SQL for the arguments of `unnest`: one array parameter for each field of `NewTask`.

    `column_parameters` returns the values of these parameters.
    """
    return ", ".join(f"%({prefix}{name})s::{type_}" for name, type_ in zip(NewTask._fields, _TYPES, strict=True))


def stall_mark_sql(now: str) -> str:
    """Return SQL for an interval to add to a new task's `run_at`: a microsecond if the insert was stalled, else 0.

    A search for the oldest `fifo` task may already have passed the `enqueued_at` of a stalled insert. But it always
    finds the tasks whose `run_at` differs from their `enqueued_at`; see `limits/fifo.py`.
    """
    return f"""CASE WHEN line IS NOT NULL AND clock_timestamp() > {now} + interval '0.5 s'
            THEN interval '1 microsecond' ELSE interval '0' END"""


def insert_from_sql(source: str, now: str = "statement_timestamp()") -> str:
    """Return a general INSERT statement that supports all task options.

    Args:
        source: a query with the columns `backend` and `parent`, and one for each field of `NewTask`.
        now: an SQL expression for the enqueue time.
    """
    return f"""{_INSERT_INTO.replace("enqueued_at", "enqueued_at, line, awaits, expires_at")}
SELECT backend, parent, id, function, queue, priority,
       coalesce(run_at, {now} + make_interval(secs => coalesce(delay, 0))) + {stall_mark_sql(now)},
       payload, hash, key, max_attempts, timeout, metadata, {TABLE_FORMAT},
       CASE WHEN line IS NULL AND awaits IS NULL THEN 'PENDING' ELSE 'HELD' END, {now},
       line, awaits, coalesce(expires_at, {now} + make_interval(secs => expires_in))
FROM ({source}) AS new_task"""


#: The `source` argument of `insert_from_sql` for ordinary calls. Its SQL parameters are `backend`, `parent` and those
#: returned by `column_parameters`.
CALLS = f"""SELECT %(backend)s::text AS backend, %(parent)s::uuid AS parent, call.*
FROM unnest({unnest_arguments_sql()}) AS call({", ".join(NewTask._fields)})"""
_INSERT_ANY = insert_from_sql(CALLS, "coalesce(%(now)s::timestamptz, statement_timestamp())") + _SKIP_DUPLICATE_KEYS


_OPTIONAL_FIELDS = attrgetter("key", "run_at", "delay", "line", "awaits", "expires_at", "expires_in")
_ALL_NONE = (None,) * 7


def insert(
    execute: Execute, backend: str, parent: UUID | None, tasks: Sequence[NewTask], *, now: datetime | None = None
) -> Mapping[str, datetime]:
    """Insert pending or held tasks. Return their enqueue times by id, omitting those with a duplicate idempotency key.

    Args:
        parent: the id of the running task that is enqueuing these tasks.
        now: the enqueue time, according to the database's clock. It defaults to the time of the statement.
    """
    shared_parameters = {"backend": backend, "parent": parent}
    if now is None and len(tasks) == 1 and _OPTIONAL_FIELDS(task := tasks[0]) == _ALL_NONE:
        return {task.id: execute(INSERT_PLAIN, shared_parameters | task._asdict())[0][0]}
    if now is not None or any(task[-4:] != (None, None, None, None) for task in tasks):
        return dict(execute(_INSERT_ANY, {**shared_parameters, **column_parameters(tasks), "now": now}))
    if len(tasks) == 1:
        return dict(execute(_INSERT_ONE, shared_parameters | tasks[0]._asdict()))
    if any(task.key is not None for task in tasks):
        return dict(execute(_INSERT_KEYED, {**shared_parameters, **column_parameters(tasks)}))
    [[inserted_at]] = execute(_INSERT_KEYLESS, {**shared_parameters, **column_parameters(tasks)})
    return {task.id: inserted_at for task in tasks}


def insert_similar(
    execute: Execute, backend: str, parent: UUID | None, like: NewTask, payloads: Mapping[str, str]
) -> datetime:
    """Insert pending tasks that differ only in id and payload, and have no idempotency key, limit or expiry."""
    per_task = {"id": "{" + ",".join(payloads) + "}", "payload": "\n".join(payloads.values())}
    now: datetime = execute(_INSERT_SIMILAR, {**like._asdict(), "backend": backend, "parent": parent, **per_task})[0][0]
    return now


def column_parameters(tasks: Sequence[NewTask], prefix: str = "") -> dict[str, Any]:
    """Return the parameters that `INSERT_CALLS` and `unnest_arguments_sql` need to insert these tasks."""
    values = zip(*tasks, strict=True) if tasks else [()] * len(NewTask._fields)
    return {prefix + name: array(column) for name, column in zip(NewTask._fields, values, strict=True)}
