"""Enqueues followers: tasks whose functions subscribe to the end of another task, as with `@on(task, "dead")`.

Followers are inserted by the same statement that ends the task, so they cannot be lost if the worker dies right
afterward. If the project has no such subscriptions, the statement is left unchanged.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import Any
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured

from django_dhara.conf import Options
from django_dhara.database.sql import array
from django_dhara.encoding.payload import Encoded, encode_metadata
from django_dhara.errors import PayloadError
from django_dhara.lifecycle.insert import column_parameters, insert_from_sql, unnest_arguments_sql
from django_dhara.tasks import Task, registry, scopes
from django_dhara.tasks.definition import copy_task
from django_dhara.tasks.rows import NewTask, Row, RowBuilder, new_task, one_time_options, without_options
from django_dhara.tasks.shards import any_backend_of, is_sharded

#: The placeholder in a statement that ends tasks. It is replaced with the CTE that inserts their followers.
FOLLOWERS_PLACEHOLDER = "/* after the end */"

#: A UUIDv7 like those of `new_id`: a random UUID with a 48-bit millisecond timestamp and the version set to 7.
_NEW_ID = """encode(set_bit(set_bit(overlay(
        uuid_send(gen_random_uuid())
        PLACING substring(int8send((extract(epoch FROM statement_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
    ), 52, 1), 53, 1), 'hex')::uuid"""

#: The follower's columns that are computed separately for each ended task. `inherits` names the entries of the
#: metadata that hold the scope and the locale.
_PER_ENDED_TASK = {
    "id": _NEW_ID,
    "payload": "jsonb_build_object('args', jsonb_build_array(), 'kwargs', jsonb_build_object(), 'ended', task.id)",
    "metadata": """CASE WHEN follower.inherits IS NULL THEN follower.metadata ELSE (
        SELECT coalesce(jsonb_object_agg(name, task.metadata -> name) || coalesce(follower.metadata, '{{}}'),
                        follower.metadata)
        FROM jsonb_array_elements_text(follower.inherits) AS name WHERE task.metadata ? name) END""",
}
_COLUMNS = ", ".join(f"{_PER_ENDED_TASK.get(name, 'follower.' + name)} AS {name}" for name in NewTask._fields)

#: Selects the followers to insert. `ended` has the id and new state of each task that ended. It is safe to read the
#: task's function from `dhara_task`, because that column never changes. A follower without a backend is sharded,
#: and stays in the shard of the task that ended.
_FOLLOWERS = f"""
    SELECT coalesce(nullif(follower.backend, ''), task.backend) AS backend, task.id AS parent,
           {_COLUMNS}
    FROM ({{ended}}) AS ended JOIN dhara_task AS task ON task.id = ANY (ARRAY[ended.id])
    JOIN unnest(%(followed)s::text[], %(at)s::text[], %(follower_backend)s::text[], %(inherits)s::text[]::jsonb[],
                {unnest_arguments_sql("follower_")})
         AS follower(followed, state, backend, inherits, {", ".join(NewTask._fields)})
    ON follower.followed = task.function AND follower.state = ended.state
"""


def with_followers(statement: str, ended: str) -> tuple[str, dict[str, Any]]:
    """Return the statement to run, and its additional parameters.

    Args:
        statement: a statement that ends tasks, with `FOLLOWERS_PLACEHOLDER` after its CTEs.
        ended: a query of the CTEs with the columns `id` and `state`.
    """
    if FOLLOWERS_PLACEHOLDER not in statement:
        return statement, {}
    with suppress(Exception):  # a web process or a reaper may not have imported the `@on` functions yet
        registry.discover()
    if not registry.followers:
        return statement, {}
    subscriptions = tuple(
        _Subscription(
            path, state, id(follower), follower, options, "" if is_sharded(follower.backend) else follower.backend
        )
        for (path, state), followers in registry.followers.items()
        for follower in followers.values()
        # Skip followers that use a non-Dhara backend. A system check reports them.
        if (options := _backend_options(follower))
    )
    if not subscriptions:
        return statement, {}
    return _add_followers_cte(statement, ended), _follower_parameters(subscriptions)


def _backend_options(follower: Task) -> Options | None:
    backend = any_backend_of(follower) if is_sharded(follower.backend) else follower.get_backend()
    return getattr(backend, "settings", None)


@dataclass(frozen=True, slots=True)
class _Subscription:
    """The values that determine the row of an `@on` task (a follower), used as a cache key.

    The key includes `identity` because two `Task` objects can compare equal even if their options differ.
    """

    path: str
    state: str
    identity: int
    follower: Task = field(compare=False)
    options: Options = field(hash=False)
    backend: str


@lru_cache(maxsize=4)
def _follower_parameters(subscriptions: tuple[_Subscription, ...]) -> dict[str, Any]:
    """Return the SQL parameters for `@on` tasks. They are cached, since every statement that ends tasks needs them."""
    return {
        "followed": array([item.path for item in subscriptions]),
        "at": array([item.state for item in subscriptions]),
        "follower_backend": array([item.backend for item in subscriptions]),
        "inherits": array([_inherited_names(item.options) for item in subscriptions]),
        **column_parameters([new_task(follower_row(item.follower)) for item in subscriptions], "follower_"),
    }


def _inherited_names(options: Options) -> str | None:
    with suppress(ImproperlyConfigured):  # a check and each run report a broken hook; tasks must still be able to end
        return json.dumps(scopes.inherited_names(options))
    return None


def follower_row(follower: Task, ended: UUID | None = None, metadata: str | None = None) -> Row:
    """Build the row of an `@on` task (a follower) that is triggered by the task `ended`, which has `metadata`."""
    task, options = without_options(follower, ignored_options(follower)), any_backend_of(follower).settings
    if metadata and (inherited := scopes.inherited_entries(metadata, options)):
        task = copy_task(task, metadata={**inherited, **(getattr(task, "metadata", None) or {})})
    text = json.dumps({"args": [], "kwargs": {}, "ended": ended and str(ended)})
    return RowBuilder(task, options, has_caller=False).build(Encoded([], {}, text))


def ignored_options(follower: Task) -> list[str]:
    """Return the names of the options that have no effect on an `@on` task (a follower).

    One of these options is `unique`: each follower is triggered by a different task, so it is never a duplicate.
    """
    names = [*one_time_options(follower), *["unique"] * (follower.unique is not None)]
    return names if _has_valid_metadata(follower) else [*names, "metadata"]


def _has_valid_metadata(follower: Task) -> bool:
    """Check the follower's metadata, so that invalid metadata cannot break the statement that ends other tasks."""
    try:
        if follower.metadata:
            encode_metadata(follower.metadata, max_bytes=any_backend_of(follower).settings.max_payload_bytes)
    except PayloadError:
        return False
    return True


@cache
def _add_followers_cte(statement: str, ended: str) -> str:
    return statement.replace(
        FOLLOWERS_PLACEHOLDER, f", followed AS ({insert_from_sql(_FOLLOWERS.format(ended=ended))})"
    )
