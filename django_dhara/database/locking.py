"""Locks many tasks for one transaction, without the risk of a deadlock.

A transaction that waits for one row while it holds others can deadlock with any that takes them in another order, such
as a bulk change or a user's enqueue. So this waits only while it holds nothing, and gives everything back otherwise.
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

#: Seconds before each try to lock the remaining rows. Workers hold a row for one statement, which these outlast.
PAUSES = (0.0, 0.0, 0.005, 0.02, 0.05, 0.1)

_WAIT = "/* dhara:lock_one */ SELECT true FROM dhara_task WHERE id = %(id)s FOR {}"
_BUSY = """/* dhara:lock_all */
SELECT given.id FROM unnest(%(id)s::uuid[]) AS given(id)
WHERE CASE WHEN NOT EXISTS (SELECT FROM dhara_task WHERE id = given.id FOR {} SKIP LOCKED)
           THEN EXISTS (SELECT FROM dhara_task WHERE id = given.id OFFSET 0) END
"""


class RowsLocked(Exception):
    """Another transaction holds a row. The caller must give back the locks that it has, and then try again."""


@contextmanager
def locked(database: str, ids: Iterable[UUID], strength: Strength) -> Iterator[None]:
    """An atomic block in which the rows of these tasks are locked, as far as they exist."""
    execute, ordered = sql.on(database), sorted(ids)
    busy = ordered  # two callers with the same tasks begin with the same one, and so take turns
    while True:
        with transaction.atomic(using=database):
            if busy:
                execute(_WAIT.format(strength), {"id": busy[0]})
            if not (busy := _lock_free_ones(execute, ordered, strength)):
                yield
                return
            transaction.set_rollback(True, using=database)


def lock_more(database: str, ids: list[UUID], strength: Strength) -> None:
    """Lock further tasks in a transaction that holds some already, and so must not wait.

    Raises:
        RowsLocked
    """
    if _lock_free_ones(sql.on(database), ids, strength):
        raise RowsLocked


def _lock_free_ones(execute: sql.Execute, ids: list[UUID], strength: Strength) -> list[UUID]:
    """Returns the tasks that other transactions keep locked."""
    for seconds in PAUSES:
        if ids:
            sleep(seconds)
            ids = [id_ for (id_,) in execute(_BUSY.format(strength), {"id": sql.array(ids)})]
    return ids
