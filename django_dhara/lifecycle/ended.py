"""What follows from the end of a task: the tasks of the functions that subscribe to it, by `@on(task, "dead")`.

The statement that ends the task inserts them, so a worker that dies right after it loses none. While nobody subscribes
to any end, these statements stay as they are.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from typing import Any

from django_dhara import registry
from django_dhara.database.sql import array
from django_dhara.encoding import rare_options

#: Where a statement that ends tasks has room for what follows.
MARK = "/* after the end */"

#: A UUIDv7, as `enqueue.new_id` makes them: 48 bits of milliseconds, and the version in place of that of a random one.
_NEW_ID = """encode(set_bit(set_bit(overlay(
        uuid_send(gen_random_uuid())
        PLACING substring(int8send((extract(epoch FROM statement_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
    ), 52, 1), 53, 1), 'hex')::uuid"""

#: `ended` has the id and the new state of each task. The function of a task is read from its row, which no statement
#: changes.
_FOLLOW = """, followed AS (
    INSERT INTO dhara_task (id, parent_id, backend, function, queue, priority, max_attempts, timeout, metadata,
                            payload, state, enqueued_at, run_at)
    SELECT {new_id}, task.id, follower.backend, follower.function, follower.queue, follower.priority,
           follower.max_attempts, follower.timeout, follower.metadata,
           jsonb_build_object('args', jsonb_build_array(), 'kwargs', jsonb_build_object(), 'ended', task.id),
           'PENDING', statement_timestamp(), statement_timestamp()
    FROM ({ended}) AS ended JOIN dhara_task AS task ON task.id = ended.id
    JOIN unnest(%(followed)s::text[], %(at)s::text[], %(follower_backend)s::text[], %(follower)s::text[],
                %(follower_queue)s::text[], %(follower_priority)s::smallint[], %(follower_attempts)s::int[],
                %(follower_timeout)s::float8[], %(follower_metadata)s::text[]::jsonb[])
         AS follower(followed, state, backend, function, queue, priority, max_attempts, timeout, metadata)
    ON follower.followed = task.function AND follower.state = ended.state
)"""
_PARAMETERS = (
    "followed",
    "at",
    "follower_backend",
    "follower",
    "follower_queue",
    "follower_priority",
    "follower_attempts",
    "follower_timeout",
    "follower_metadata",
)


def with_followers(statement: str, ended: str) -> tuple[str, dict[str, Any]]:
    """Return the statement to run, and its further parameters.

    Args:
        statement: a statement that ends tasks, with `MARK` after its CTEs.
        ended: a query of the CTEs with the columns `id` and `state`.
    """
    if MARK not in statement:
        return statement, {}
    with suppress(Exception):  # a site that cancels a task, or a reaper, may not have imported the subscribers yet
        registry.discover()
    if not registry.followers:
        return statement, {}
    rows = [
        (path, state, each.backend, each.module_path, each.queue_name, each.priority, *_budgets(each))
        for (path, state), followers in registry.followers.items()
        for each in followers.values()
        if hasattr(each.get_backend(), "settings")  # a system check reports the others
    ]
    if not rows:
        return statement, {}
    columns = map(array, zip(*rows, strict=True))
    return _extended(statement, ended), dict(zip(_PARAMETERS, columns, strict=True))


def _budgets(task: Any) -> tuple[int, float | None, str | None]:
    return task.max_attempts or task.get_backend().settings.max_attempts, task.timeout, rare_options.added(None, task)


@cache
def _extended(statement: str, ended: str) -> str:
    return statement.replace(MARK, _FOLLOW.format(new_id=_NEW_ID, ended=ended))
