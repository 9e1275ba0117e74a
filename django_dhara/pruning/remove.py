"""Deletes finished tasks, for both the pruner and operators. `link_sql.IS_NEEDED` defines which ones must stay.

Deleting takes two statements. A single statement would use a snapshot from before it got its locks, and miss the links
of a task that was enqueued in between. So the first statement locks the rows, and the second one checks and deletes
them.

An operator's transaction holds the locks across both statements. A worker cannot do the same, because it might freeze
in the middle of a transaction and block others. Instead, the first statement also returns each row's `xmax`, which
identifies the last transaction that locked it. Enqueuing a task locks the finished tasks that it depends on, and the
second statement skips rows whose `xmax` has changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.link_sql import COMPLETED, IS_NEEDED, OWN_LINKS, UNLINK
from django_dhara.database.sql import Execute, array
from django_dhara.encoding.private import MAIL_KEY, MAIL_TASKS
from django_dhara.encoding.stored_options import KEEP, all_snoozes_sql, with_option_sql
from django_dhara.lifecycle.resolve import resolve_originals
from django_dhara.pruning.cleanup import delete_steps_and_logs
from django_dhara.pruning.pins import IS_PINNED
from django_dhara.states import DISCARDED, FINAL

#: SQL condition: this finished task can be deleted or discarded. A DEAD task that is still needed is discarded instead
#: of deleted, but only once.
IS_REMOVABLE = f"((dhara_task.state = 'DEAD' AND dhara_task.reason IS NULL) OR NOT {IS_NEEDED})"
#: Restricts an SQL condition to the tasks in the parameter `id`. `coalesce()` rules out every other index.
AMONG = "id = ANY (%(id)s::uuid[]) AND coalesce({}, false)"


class RemovalResult(NamedTuple):
    """The ids of the deleted tasks, and of the DEAD tasks that were discarded instead because they are still needed."""

    deleted: list[UUID]
    discarded: list[UUID]
    #: How many candidates were locked and not protected by `pins.py`, including those that were left unchanged.
    found: int = 0
    #: The latest `finished_at` of the tasks counted in `found`, as a Unix timestamp.
    last_ended: float = -inf
    #: The ids and states of tasks that may have been kept only for the deleted ones, such as their subtasks.
    freed: Sequence[tuple[UUID, str]] = ()


_LOCK = f"""/* dhara:{{verb}} */
WITH held(id, finished_at) AS MATERIALIZED ({{locked}})
SELECT id, (SELECT xmax::text FROM dhara_task WHERE id = held.id), date_part('epoch', finished_at)
FROM held WHERE NOT {IS_PINNED}
"""
#: The opening part of the statement that deletes or erases tasks. It relocks the tasks that `lock()` selected, and
#: skips any that another transaction has locked since. `lock()` returns its parameters.
LOCK_IF_UNCHANGED = """/* dhara:{verb} */
WITH held AS MATERIALIZED (
    SELECT task.* FROM unnest(%(id)s::uuid[], %(locker)s::text[]) AS given(id, locker) CROSS JOIN LATERAL (
        SELECT id, state FROM dhara_task WHERE id = given.id AND xmax::text = given.locker
        FOR UPDATE SKIP LOCKED) AS task
)"""

#: A task is only deleted together with all its links, since nothing would delete leftover links later. If a link is
#: locked or has changed since the snapshot, the task is kept for now. Attempts are deleted explicitly, because they
#: have no foreign key that would cascade.
_REMOVE = f"""{LOCK_IF_UNCHANGED.format(verb="remove")},
unneeded AS MATERIALIZED (
    SELECT id FROM held AS dhara_task WHERE id <> ALL (%(kept)s::uuid[]) AND NOT {IS_NEEDED}
),
own AS MATERIALIZED (SELECT id, link.* FROM unneeded AS dhara_task CROSS JOIN LATERAL ({OWN_LINKS}) AS link(place)),
locked AS MATERIALIZED (
    SELECT ctid AS place FROM dhara_link WHERE ctid = ANY (ARRAY(SELECT place FROM own)) FOR UPDATE SKIP LOCKED
),
deleted AS (
    DELETE FROM dhara_task WHERE id = ANY (ARRAY(
        SELECT id FROM unneeded EXCEPT SELECT id FROM own WHERE place NOT IN (SELECT place FROM locked)))
    RETURNING id
),
history AS (DELETE FROM dhara_attempt WHERE task_id = ANY (ARRAY(SELECT id FROM deleted)))
{UNLINK},
discarded AS (
    UPDATE dhara_task SET reason = '{DISCARDED}'
    WHERE id = ANY (ARRAY(SELECT id FROM held WHERE state = 'DEAD' EXCEPT SELECT id FROM unneeded)) AND reason IS NULL
    RETURNING id
)
SELECT id, 'deleted' FROM deleted UNION ALL SELECT id, 'discarded' FROM discarded
UNION ALL (SELECT upstream_id, (SELECT state::text FROM dhara_task WHERE id = upstream_id) FROM unlinked
           WHERE status <> {COMPLETED} ORDER BY status LIMIT 1000)
"""

_AGE = "date_part('epoch', statement_timestamp() - finished_at)"
#: Finds the messages that a further run of their sender might send again; see `mail/repeats.py`. Each gets a `keep`
#: of up to a day beyond its age, so that the pruner does not read it again in every round.
_KEEP_MAIL = f"""/* dhara:keep_mail */
WITH needed AS MATERIALIZED (
    SELECT given.id FROM unnest(%(id)s::uuid[]) AS given(id) WHERE (
        SELECT (SELECT starts_with(mail.idempotency_key, '{MAIL_KEY}' || {all_snoozes_sql("sender")} || ' ')
                FROM dhara_task AS sender WHERE id = mail.parent_id AND state <> 'COMPLETED')
        FROM dhara_task AS mail WHERE id = given.id AND starts_with(function, '{MAIL_TASKS}')
          AND (state = 'COMPLETED' OR state = 'CANCELED' AND reason IS NULL))
),
kept AS (
    UPDATE dhara_task SET metadata = {with_option_sql("metadata", KEEP, f"ceil({_AGE} + least({_AGE} / 4, 86400))")}
    WHERE id = ANY (ARRAY(SELECT id FROM dhara_task WHERE id = ANY (ARRAY(TABLE needed)) FOR NO KEY UPDATE SKIP LOCKED))
)
TABLE needed
"""


def remove_tasks(execute: Execute, verb: str, locked: str, parameters: Mapping[str, Any]) -> RemovalResult:
    """Delete finished tasks with their attempts, links, steps and logs, unless other tasks need them.

    Args:
        verb: the name of the statement in the server's log.
        locked: a query that returns the `id` and `finished_at` of finished tasks, and locks their rows FOR UPDATE.
    """
    lock_parameters, finish_times = lock(execute, verb, locked, parameters)
    if not finish_times:
        return RemovalResult([], [])
    resolve_originals(execute, lock_parameters["id"])
    kept_ids = [id_ for (id_,) in execute(_KEEP_MAIL, lock_parameters)] if verb == "prune" else []
    rows = execute(_REMOVE, {**lock_parameters, "kept": array(kept_ids)})
    deleted_ids = [id_ for id_, label in rows if label == "deleted"]
    discarded_ids = [id_ for id_, label in rows if label == "discarded"]
    freed = [(id_, label) for id_, label in rows if label in FINAL]
    delete_steps_and_logs(execute, deleted_ids)
    return RemovalResult(deleted_ids, discarded_ids, len(finish_times), max(finish_times), freed)


def lock(execute: Execute, verb: str, locked: str, parameters: Mapping[str, Any]) -> tuple[dict[str, str], list[float]]:
    """Lock the tasks selected by the query `locked`.

    Return the parameters for `LOCK_IF_UNCHANGED`, and the timestamp that the query returned for each task.
    """
    rows = execute(_LOCK.format(verb=verb, locked=locked), parameters)
    return {"id": array([row[0] for row in rows]), "locker": array([row[1] for row in rows])}, [row[2] for row in rows]
