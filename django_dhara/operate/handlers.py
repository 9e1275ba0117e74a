"""Finds the tasks that have reacted to a task's failure, so that an operator can be warned before a retry.

Such a *failure handler* is a task with `when="dead"`, which includes the errbacks of the Celery layer, or a follower
that only follows failures, such as `@on(task, "dead")`, or a durable task that has continued after a failed
`context.run()`. It may have refunded the order that the retry would ship. A task that a user has started with "Edit
and run again" counts too, since it has done the same work. So does a task with `when="ended"` that has gone on.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID

from django_dhara import search
from django_dhara.database import sql, tuning
from django_dhara.database.link_sql import COMPLETED, IS_CLOSING, NEWEST_CHILD, RELEASED_WHEN, is_child_of
from django_dhara.lifecycle.resolve import BY_HAND, COPY_OF
from django_dhara.models import Task
from django_dhara.operate.transitions import COPY_KEY
from django_dhara.states import State
from django_dhara.tasks import registry

#: The maximum number of handlers to return, and of tasks to check.
MAX_LISTED, MAX_CHECKED = 10, 20_000
#: The maximum number of queries with which to look for the tasks that match a search.
MAX_SEARCHES = 5
#: The statement timeout, in seconds.
TIMEOUT_SECONDS = 2.0


class Handler(NamedTuple):
    """A failure handler that has run, is running or is about to run."""

    id: UUID
    function: str
    queue: str
    state: str
    has_started: bool
    #: True if it is not a handler in the strict sense, but comes from "Edit and run again".
    is_copy: bool = False
    #: True if it is not a handler either, but has gone on without the failed task because of `when="ended"`.
    is_closing: bool = False


class FailureHandlers(NamedTuple):
    """The result of `failure_handlers()`."""

    #: Up to `MAX_LISTED` handlers. Those that have started come first.
    tasks: Sequence[Handler] = ()
    has_more: bool = False
    #: False if there were too many tasks to check all of them.
    is_complete: bool = True

    @property
    def needs_warning(self) -> bool:
        return bool(self.tasks) or not self.is_complete

    @property
    def are_copies(self) -> bool:
        return all(task.is_copy for task in self.tasks) and not self.has_more

    @property
    def are_closing(self) -> bool:
        return all(task.is_closing for task in self.tasks) and not self.has_more


#: The statement consists of these CTEs:
#: - `same`: the given tasks, their originals and their copies. A handler stays linked to the task that triggered it.
#: - `whole`: these tasks, the sets that they are members of, and the tasks that they are subtasks of.
#: - `candidate`: the tasks that wait for one of those, the callers that have gone on, and the followers. Followers
#:   are enqueued when a task ends, so they are among its newest children. Large payloads are not read, because a
#:   follower's payload is always small.
#:
#: A handler that still waits for a DEAD task is about to be released. Table format 2 lacks the `when` of released
#: tasks, so each of them that was released after a failure counts as a handler.
_HANDLERS = f"""/* dhara:failure_handlers */
WITH RECURSIVE same(id) AS (
    SELECT unnest(%(id)s::uuid[])
    UNION
    SELECT other.id FROM same
    CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = same.id OFFSET 0) AS task
    CROSS JOIN LATERAL (
        SELECT task.parent_id WHERE starts_with(task.idempotency_key, '{COPY_OF}' || task.parent_id)
        UNION ALL
        SELECT id FROM dhara_task WHERE function = task.function AND idempotency_key = {COPY_KEY.format(task="task")}
    ) AS other(id)
),
whole(id, is_dead) AS (
    SELECT id, id = ANY (%(id)s::uuid[]) AND (SELECT state = 'DEAD' FROM dhara_task WHERE id = same.id) FROM same
    UNION
    SELECT owner_id, is_dead FROM whole CROSS JOIN LATERAL (
        SELECT owner_id FROM dhara_link WHERE upstream_id = whole.id AND kind = 'PART' OFFSET 0) AS link
),
candidate(id, is_handler, is_dead) AS (
    SELECT owner_id, kind = 'CALL', is_dead FROM whole CROSS JOIN LATERAL (
        SELECT owner_id, kind FROM dhara_link
        WHERE upstream_id = whole.id AND status + 0 <> {COMPLETED}
          AND (kind = 'AFTER' OR (kind = 'CALL' AND (
              argument IS NULL OR (SELECT state = 'COMPLETED' FROM dhara_task WHERE id = owner_id))))
        OFFSET 0) AS link
    UNION
    SELECT child.id, true, false FROM same
    CROSS JOIN LATERAL (SELECT function FROM dhara_task WHERE id = same.id OFFSET 0) AS task
    CROSS JOIN LATERAL (
        SELECT id, function, payload, idempotency_key FROM dhara_task
        WHERE {is_child_of("same.id")} ORDER BY {NEWEST_CHILD} LIMIT 1000) AS child
    WHERE starts_with(child.idempotency_key, '{BY_HAND}')
       OR CASE WHEN pg_column_size(payload) < 500 THEN payload ->> 'ended' = same.id::text END
          AND task.function || ' ' || child.function <> ALL (%(follows_success)s::text[])
)
SELECT DISTINCT task.id, function, queue, state, lease > 0 AS has_started,
                (starts_with(idempotency_key, '{BY_HAND}') AND parent_id IN (SELECT id FROM same)) IS TRUE,
                NOT is_handler AND {IS_CLOSING}
FROM candidate CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = candidate.id OFFSET 0) AS task
WHERE (is_handler OR coalesce(awaits, {RELEASED_WHEN}, 'dead') = 'dead'
       OR {IS_CLOSING} AND state NOT IN ('DEAD', 'CANCELED'))
  AND (lease > 0 OR (finished_at IS NULL AND (awaits IS NULL OR is_dead)))
ORDER BY has_started DESC, task.id LIMIT %(limit)s
"""


def failure_handlers(database: str, ids: Sequence[UUID]) -> FailureHandlers:
    """Return the failure handlers of these tasks that have run, are running or are about to run."""
    execute = sql.on(database)
    if not ids:
        return FailureHandlers()
    parameters = {
        "id": sql.array(ids[:MAX_CHECKED]),
        "follows_success": sql.array(_followers_of_success()),
        "limit": MAX_LISTED + 1,
    }
    try:
        with tuning.time_limit(database, TIMEOUT_SECONDS, jit="off"):
            handlers = [Handler(*row) for row in execute(_HANDLERS, parameters)]
    except tuning.TooSlow:
        return FailureHandlers(is_complete=False)
    return FailureHandlers(handlers[:MAX_LISTED], len(handlers) > MAX_LISTED, len(ids) <= MAX_CHECKED)


def _followers_of_success() -> list[str]:
    """Return "function follower" for each follower that also runs after a success, and so does not undo anything."""
    registry.try_discover()  # a follower that cannot be imported counts as a handler
    return [
        f"{function} {follower}"
        for (function, state), followers in registry.followers.items()
        if state == State.COMPLETED
        for follower in followers
    ]


def newest_matches(database: str, query: search.Search) -> tuple[list[UUID], bool]:
    """Return the ids of the newest tasks that match a search, and whether those are all of them."""
    ids: list[UUID] = []
    cursor: UUID | None = UUID(int=2**128 - 1)
    with suppress(tuning.TooSlow):
        for _ in range(MAX_SEARCHES):
            if cursor is None or len(ids) >= MAX_CHECKED:
                break
            scan = search.walk(database, query, below=cursor, size=MAX_CHECKED - len(ids))
            ids, cursor = [*ids, *scan.ids], scan.last
    return ids, cursor is None


def revivable_ids(database: str, ids: Sequence[UUID]) -> list[UUID]:
    """Return the ids of those tasks that a retry applies to."""
    return list(Task.objects.using(database).revivable().filter(id__in=ids).values_list("id", flat=True))
