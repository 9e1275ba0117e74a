"""Locks many tasks for one transaction, without the risk of a deadlock.

A transaction that waits for one row while it holds others can deadlock with a transaction that locks them in another
order, such as a bulk change or a call to `enqueue()`. So this module waits for a row only while it holds no locks. If a
later row stays locked, it releases all of its locks and starts again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from time import sleep
from typing import Literal
from uuid import UUID

from django.db import transaction

from django_dhara.database import sql

Strength = Literal["UPDATE", "NO KEY UPDATE"]

#: The pauses, in seconds, before each attempt to lock the remaining rows. Short pauses are enough, because a worker
#: holds a row lock for only one statement.
PAUSES = (0.0, 0.0, 0.005, 0.02, 0.05, 0.1)

_LOCK_ONE = "/* dhara:lock_one */ SELECT true FROM dhara_task WHERE id = %(id)s FOR {}"
_TRY_LOCK_ALL = """/* dhara:lock_all */
SELECT given.id FROM unnest(%(id)s::uuid[]) AS given(id)
WHERE CASE WHEN NOT EXISTS (SELECT FROM dhara_task WHERE id = given.id FOR {} SKIP LOCKED)
           THEN EXISTS (SELECT FROM dhara_task WHERE id = given.id OFFSET 0) END
"""


class RowsLocked(Exception):
    """Another transaction has locked one of the rows. The caller must release its own locks and then try again."""


@contextmanager
def lock_tasks(database: str, ids: Iterable[UUID], strength: Strength) -> Iterator[None]:
    """Open an atomic block in which the rows of these tasks are locked. Ids that do not exist are ignored."""
    execute, sorted_ids = sql.on(database), sorted(ids)
    locked_ids = sorted_ids  # sorted, so that concurrent callers wait for the same row first
    while True:
        with transaction.atomic(using=database):
            if locked_ids:
                execute(_LOCK_ONE.format(strength), {"id": locked_ids[0]})
            if not (locked_ids := _lock_available_rows(execute, sorted_ids, strength)):
                yield
                return
            transaction.set_rollback(True, using=database)


def lock_more(database: str, ids: list[UUID], strength: Strength) -> None:
    """Lock additional tasks without waiting. The transaction already holds row locks, so waiting could deadlock.

    Call this directly inside `lock_tasks()`, before any nested atomic block has locked or changed a row. A session that
    waits for a row of a nested block that has ended keeps waiting, even after a rollback to an earlier savepoint. The
    next attempt would then queue behind that session, which is a deadlock.

    Raises:
        RowsLocked: another transaction has locked one of the rows.
    """
    if _lock_available_rows(sql.on(database), ids, strength):
        raise RowsLocked


def _lock_available_rows(execute: sql.Execute, ids: list[UUID], strength: Strength) -> list[UUID]:
    """Lock the available rows, and return the ids of the rows that are still locked by other transactions."""
    for seconds in PAUSES:
        if ids:
            sleep(seconds)
            ids = [id_ for (id_,) in execute(_TRY_LOCK_ALL.format(strength), {"id": sql.array(ids)})]
    return ids
