"""Wakes tasks whose wait is over: a message has arrived, or the tasks that they called have ended.

The answer can arrive while the task is still running, after the run has looked for it. So each side commits first, and
then calls `wake_answered`: the sender after storing the answer, and the worker after settling the run. At least one of
them sees both changes. If either dies in between, the periodic sweep makes the call.
"""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.link_sql import OPEN
from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.expire import DecidedTask


def step_id_sql(name: str) -> str:
    """Return SQL for the UUID that stands for the step with this name, in the links to the tasks that it has called."""
    return f"encode(substr(sha256(convert_to({name}, 'UTF8')), 1, 16), 'hex')::uuid"


_IS_OPEN_CALL = "kind = 'CALL' AND state = 'OPEN'"
_ANSWERED = f"""SELECT ctid FROM dhara_step WHERE task_id = given.id AND wakes
    UNION ALL
    SELECT ctid FROM dhara_step AS step WHERE task_id = given.id AND {_IS_OPEN_CALL} AND (
        SELECT true FROM dhara_link
        WHERE status = {OPEN} AND owner_id = given.id AND kind = 'CALL' AND argument = {step_id_sql("step.name")}
        ORDER BY upstream_id DESC LIMIT 1) IS NULL"""
#: Each answer wakes its task only once, because the task may never get to that step, for example after a deploy. A
#: running task is left alone, and keeps its answers until it has been settled.
_WAKE = f"""/* dhara:wake_answered */
WITH answered AS MATERIALIZED (
    SELECT given.id, step.place FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL ({_ANSWERED}) AS step(place)
),
held AS MATERIALIZED (
    SELECT task.* FROM (SELECT DISTINCT id FROM answered) AS given CROSS JOIN LATERAL (
        SELECT id, finished_at FROM dhara_task WHERE id = given.id AND state || '' <> 'RUNNING'
        FOR NO KEY UPDATE SKIP LOCKED) AS task
),
noted AS (
    UPDATE dhara_step SET wakes = false, state = 'SENT' WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM dhara_step WHERE ctid = ANY (ARRAY(SELECT place FROM answered JOIN held USING (id)))
                                          AND state IN ('OPEN', 'SENT')
        FOR NO KEY UPDATE SKIP LOCKED))
)
UPDATE dhara_task SET run_at = least(run_at, statement_timestamp())
WHERE id = ANY (ARRAY(SELECT id FROM held WHERE finished_at IS NULL))
RETURNING id, backend, queue, function, NULL, state
"""


def wake_answered(execute: Execute, ids: Sequence[UUID]) -> list[DecidedTask]:
    """Make those of the tasks due whose wait is over, and return them."""
    return [DecidedTask(*row) for row in execute(_WAKE, {"id": array(ids)})]


#: SQL conditions: a message has not woken its task yet, and a task is waiting for other tasks.
HAS_MESSAGES = "(SELECT true FROM dhara_step WHERE wakes ORDER BY task_id LIMIT 1) IS NOT NULL"
HAS_CALLERS = f"(SELECT true FROM dhara_step WHERE {_IS_OPEN_CALL} ORDER BY task_id LIMIT 1) IS NOT NULL"

_WITH_MESSAGES = """/* dhara:sweep_messages */
SELECT task_id FROM dhara_step AS step
WHERE wakes AND (SELECT state <> 'RUNNING' FROM dhara_task WHERE id = step.task_id) ORDER BY task_id LIMIT %(limit)s"""
_CALLERS = f"""/* dhara:sweep_callers */
SELECT task_id FROM dhara_step WHERE {_IS_OPEN_CALL} AND task_id > %(after)s::uuid ORDER BY task_id LIMIT %(limit)s"""


def tasks_with_messages(execute: Execute, *, limit: int) -> list[UUID]:
    """Return tasks that have not been woken for a message."""
    return [id_ for (id_,) in execute(_WITH_MESSAGES, {"limit": limit})]


def callers(execute: Execute, after: str, *, limit: int) -> list[UUID]:
    """Return the next tasks that are waiting for the tasks that they have called, in order of their ids."""
    return [id_ for (id_,) in execute(_CALLERS, {"after": after, "limit": limit})]
