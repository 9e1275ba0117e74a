"""Bulk changes: apply an operation, in batches, to all tasks that match a search. `BulkChange` stores the progress.

Every client that shows a bulk change also advances it, one step at a time. A step locks the row, continues from the
cursor, changes the tasks that it finds and stores the new cursor, all in one transaction. So no task is skipped or
changed twice, even if a server is killed or two browsers run steps at the same time. The cursor starts at the newest
task and moves toward the oldest, so tasks that are enqueued after the start are not changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic
from typing import Any
from uuid import UUID

from django.db import transaction
from django.db.models.functions import Now

from django_dhara import search
from django_dhara.database import sql
from django_dhara.database.schema import supports_held_tasks
from django_dhara.database.sql import TooSlow
from django_dhara.lifecycle import Tally
from django_dhara.lifecycle.wait_again import wait_for_revived
from django_dhara.models import BulkChange, Task
from django_dhara.operate import tasks

#: `AHEAD` is the number of tasks to find per search, and `BATCH` is the number to change per statement. A step starts
#: no new statement once it has run for `SECONDS`.
AHEAD, BATCH, SECONDS = 5000, 500, 0.5

#: The keys in `counts` for tasks that were not changed. The other keys are the results of the operation.
REFUSED, BUSY, MISSING = "refused", "busy", "missing"


def create(
    alias: str,
    verb: tasks.Verb,
    asked: search.Search,
    arguments: Mapping[str, object] | None = None,
    *,
    reason: str = "",
    user_id: object = "",
    user_name: str = "",
) -> BulkChange:
    """Create a bulk change for all tasks that currently match the search `asked`. Call `step` to carry it out.

    Args:
        arguments: the arguments of the operation, as for `tasks.change`.
        reason: a note that explains why the change was made.
        user_id, user_name: the user who started it.

    Raises:
        ValueError: an argument is not valid.
    """
    cleaned = tasks.check_arguments(verb, arguments or {})
    with transaction.atomic(using=alias):
        change = BulkChange.objects.using(alias).create(
            verb=verb, arguments=cleaned, reason=reason, user_id=str(user_id), user_name=user_name
        )
        change.refresh_from_db(using=alias)  # without `using`, a database router could choose a replica
        change.search = str(asked.at(change.created_at))
        newest = Task.objects.using(alias).order_by("-id").values_list("id", flat=True).first()
        change.cursor = UUID(int=newest.int + 1) if newest else None
        change.save(using=alias, update_fields=["search", "cursor"])
    return change


def step(
    alias: str,
    id_: UUID,
    *,
    seconds: float = SECONDS,
    batch: int = BATCH,
    on_changed: Callable[[BulkChange, Tally], None] = lambda change, tally: None,
) -> BulkChange:
    """Change the next tasks for about `seconds`, and return the current state of the bulk change.

    It changes nothing if the bulk change has finished or was stopped, or while another step is running.

    Args:
        batch: the number of tasks that one statement changes.
        on_changed: called after each statement, in the same transaction.

    Raises:
        BulkChange.DoesNotExist: there is no bulk change with this id.
        TooSlow: the search takes too long even for a few rows. Nothing was changed.
    """
    started_at = monotonic()
    with transaction.atomic(using=alias):
        changes = BulkChange.objects.using(alias).select_for_update(skip_locked=True)
        change = changes.filter(pk=id_, finished_at=None, stopped_at=None).first()
        if change:
            _advance(alias, change, started_at + seconds, batch, on_changed)
    return BulkChange.objects.using(alias).get(pk=id_)


def _advance(
    alias: str, change: BulkChange, deadline: float, batch: int, on_changed: Callable[[BulkChange, Tally], None]
) -> None:
    counts = Counter(change.counts)
    for ids, last in _next_batches(alias, change, batch):
        if ids:
            tally = tasks.change(_get_verb(change), ids, database=alias, **change.arguments)
            if (revived := tally.changed.get("revived")) and supports_held_tasks(sql.on(alias)):
                # Tasks are processed newest first, so an earlier batch may have revived tasks that depend on these.
                wait_for_revived(sql.on(alias), revived, since=change.created_at)
            counts.update(count_outcomes(tally))
            on_changed(change, tally)
        change.looked_at += len(ids)
        change.cursor = last
        if monotonic() >= deadline:
            break
    change.counts = dict(counts)
    change.changed_at = Now()
    if change.cursor is None:
        change.finished_at = Now()
    change.save(using=alias, update_fields=["counts", "looked_at", "cursor", "changed_at", "finished_at"])


def _next_batches(alias: str, change: BulkChange, batch: int) -> Iterator[tuple[Sequence[UUID], UUID | None]]:
    """Yield the ids of the next tasks in batches, each with the cursor from which to continue after that batch."""
    task_search, below, is_first = search.parse(change.search, is_kept=True), change.cursor, True
    while below:
        try:
            part = search.walk(alias, task_search, below=below, size=max(AHEAD, batch), until=change.created_at)
        except TooSlow:
            if is_first:
                raise
            return
        chunks = [part.ids[start : start + batch] for start in range(0, len(part.ids), batch)] or [[]]
        for chunk in chunks[:-1]:
            yield chunk, chunk[-1]
        yield chunks[-1], part.last
        below, is_first = part.last, False


def _get_verb(change: BulkChange) -> Any:
    return change.verb


def count_outcomes(tally: Tally) -> dict[str, int]:
    """Count the changed tasks by result, and the unchanged tasks by reason."""
    numbers = {outcome: len(ids) for outcome, ids in tally.changed.items()}
    numbers |= {REFUSED: tally.refused, BUSY: tally.busy, MISSING: tally.missing}
    return {name: number for name, number in numbers.items() if number}


def stop(alias: str, id_: UUID) -> bool:
    """Stop a bulk change, after the current step. Returns False if it has already ended."""
    unfinished = BulkChange.objects.using(alias).filter(pk=id_, finished_at=None, stopped_at=None)
    return bool(unfinished.update(stopped_at=Now(), changed_at=Now()))


def count_remaining(alias: str, change: BulkChange, *, most: int = search.MAX_COUNTED) -> search.MatchCount:
    """Count the tasks that a bulk change has not reached yet."""
    if change.cursor is None or change.stopped_at or change.finished_at:
        return search.MatchCount(
            0, more=False, estimate=None, looked=search.ScanExtent(complete=True, rows=0, until=None)
        )
    task_search = search.parse(change.search, is_kept=True)
    return search.count(alias, task_search, most=most, below=change.cursor, until=change.created_at)


__all__ = [
    "AHEAD",
    "BATCH",
    "BUSY",
    "MISSING",
    "REFUSED",
    "SECONDS",
    "count_outcomes",
    "count_remaining",
    "create",
    "step",
    "stop",
]
