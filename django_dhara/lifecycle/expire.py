"""Cancels pending and held tasks that have not started in time."""

from __future__ import annotations

from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER, with_followers
from django_dhara.states import EXPIRED


class DecidedTask(NamedTuple):
    """A task that has stopped waiting, because it was either released to run or canceled for `reason`."""

    id: UUID
    backend: str
    queue: str
    function: str
    reason: str | None
    state: str


OVERDUE = """SELECT id FROM dhara_task
    WHERE expires_at <= statement_timestamp() AND started_at IS NULL AND finished_at IS NULL
      AND backend = %(backend)s AND state <> 'RUNNING' ORDER BY expires_at"""
_EXPIRE = f"""/* dhara:expire */
WITH decided AS (
    UPDATE dhara_task SET state = 'CANCELED', finished_at = statement_timestamp(), reason = '{EXPIRED}'
    WHERE id = ANY (ARRAY({OVERDUE} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED))
    RETURNING id, backend, queue, function, reason, state
)
{FOLLOWERS_PLACEHOLDER}
SELECT * FROM decided
"""


def expire(execute: Execute, backend: str, *, limit: int) -> list[DecidedTask]:
    """Cancel at most `limit` pending or held tasks that have not started by their `expires_at`."""
    return execute_decision(execute, _EXPIRE, backend=backend, limit=limit)


def is_past_expiry(execute: Execute, task: UUID) -> bool:
    statement = "SELECT 1 FROM dhara_task WHERE id = %(id)s AND expires_at <= statement_timestamp()"
    return bool(execute(statement, {"id": task}))


def execute_decision(execute: Execute, statement: str, **parameters: object) -> list[DecidedTask]:
    statement, followers = with_followers(statement, "SELECT id, state FROM decided")
    return [DecidedTask(*row) for row in execute(statement, parameters | followers)]
