"""Bulk changes: apply an operation, in batches, to all tasks that match a search. `BulkChange` stores the progress.

A bulk change is carried out one step at a time by any client that displays its progress. A step locks the row,
continues from the cursor, changes the tasks that it finds and stores the new cursor, all in one transaction. As a
result, no task is skipped or changed twice, even if a server is killed or two browsers run steps at the same time. The
cursor starts at the newest task and moves toward the oldest, so tasks that are enqueued later are not changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic
from typing import cast
from uuid import UUID

from django.db import transaction
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara import search
from django_dhara.database import sql, tuning
from django_dhara.database.link_sql import CANCELED, DEAD, NOT_COMPLETED
from django_dhara.database.tuning import TooSlow
from django_dhara.flows.wait_again import wait_for_earlier, wait_for_revived
from django_dhara.models import BulkChange, Task
from django_dhara.operate import tasks
from django_dhara.operate.transitions import ChangeResult
from django_dhara.search.conditions import conditions
from django_dhara.search.sources import resolve_ids
from django_dhara.states import REVIVABLE

#: The number of tasks to fetch per search.
SEARCH_SIZE = 5000
#: The number of tasks to change per statement.
BATCH_SIZE = 500
#: The time budget of one call to `step()`, in seconds. No new statement is started once it is used up.
STEP_SECONDS = 0.5
#: The timeout for counting the tasks to spread.
COUNT_SECONDS = 10.0
#: The tasks that a spread applies to. Each term is the condition of an index, so that a count need not read the table.
_IS_QUEUED = Q(Q(lost=0) | Q(lost__gt=0), state="PENDING") | Q(Q(awaits=None) | Q(awaits__isnull=False), state="HELD")
_CHANGED_BY = {
    "revive": Q(state__in=REVIVABLE, finished_at__isnull=False),
    "run_now": (_IS_QUEUED & Q(run_at__gt=Now())) | Q(state="HELD", awaits=None),
}

#: The keys in `counts` for tasks that were not changed. The other keys are the results of the operation.
REFUSED, BUSY, MISSING = "refused", "busy", "missing"
STOPPING, SUPERSEDED, DOOMED = "stopping", "superseded", "doomed"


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
    """Create a bulk change for all tasks that currently match a search. Call `step` to carry it out.

    Args:
        asked: the search that selects the tasks.
        arguments: the arguments of the operation, as for `tasks.change`.
        reason: a note that explains why the change was made.
        user_id, user_name: the user who started it.

    Raises:
        ValueError: an argument is not valid.
        TooSlow: the tasks to spread cannot be counted in time.
    """
    cleaned_arguments = tasks.check_arguments(verb, arguments or {})
    with transaction.atomic(using=alias):
        change = BulkChange.objects.using(alias).create(
            verb=verb, arguments=cleaned_arguments, reason=reason, user_id=str(user_id), user_name=user_name
        )
        change.refresh_from_db(using=alias)  # without `using`, a database router could choose a replica
        change.search = str(resolve_ids(asked, alias).at(change.created_at))
        newest_id = Task.objects.using(alias).order_by("-id").values_list("id", flat=True).first()
        change.cursor = UUID(int=newest_id.int + 1) if newest_id else None
        if change.spread:
            found = conditions(search.parse(change.search, is_kept=True), alias, change.created_at) & _CHANGED_BY[verb]
            with tuning.time_limit(alias, COUNT_SECONDS, jit="off"):
                change.arguments["spread"]["total"] = Task.objects.using(alias).filter(found).count()
        change.save(using=alias, update_fields=["search", "cursor", "arguments"])
    return change


def step(
    alias: str,
    id_: UUID,
    *,
    seconds: float = STEP_SECONDS,
    batch: int = BATCH_SIZE,
    on_changed: Callable[[BulkChange, ChangeResult], None] = lambda change, tally: None,
) -> BulkChange:
    """Process the next batches of tasks for about `seconds` seconds, and return the updated bulk change.

    Nothing is changed if the bulk change has finished or was stopped, or if another step is running.

    Args:
        batch: the number of tasks that one statement changes.
        on_changed: called after each statement, in the same transaction.

    Raises:
        BulkChange.DoesNotExist: there is no bulk change with this id.
        TooSlow: the search takes too long even for a few rows. Nothing was changed.
    """
    started_at = monotonic()
    with transaction.atomic(using=alias), tuning.without_jit(alias):
        changes = BulkChange.objects.using(alias).select_for_update(skip_locked=True)
        change = changes.filter(pk=id_, finished_at=None, stopped_at=None).first()
        if change:
            _advance(alias, change, started_at + seconds, batch, on_changed)
    return BulkChange.objects.using(alias).get(pk=id_)


def _advance(
    alias: str, change: BulkChange, deadline: float, batch: int, on_changed: Callable[[BulkChange, ChangeResult], None]
) -> None:
    counts = Counter(change.counts)
    batches = _next_batches(alias, change, batch)
    for ids, cursor in _with_upstreams_first(alias, change, batch, batches) if change.verb == "revive" else batches:
        is_ahead, tally = cursor == change.cursor, ChangeResult({})
        if ids:
            verb = cast("tasks.Verb", change.verb)
            tally = tasks.change(verb, ids, database=alias, skip_doomed=True, **change.arguments)
            if revived_ids := tally.changed.get("revived"):
                # An earlier batch may already have revived tasks that depend on the tasks in this batch.
                wait_for_revived(sql.on(alias), revived_ids, since=change.created_at, spread=change.spread)
                wait_for_earlier(sql.on(alias), revived_ids, since=change.created_at)
            if is_ahead:  # the cursor has yet to reach the upstreams that were left alone, and will count them then
                tally = ChangeResult(tally.changed, answers=tally.answers, parts=tally.parts)
            counts.update(count_outcomes(tally))
            on_changed(change, tally)
        change.looked_at += len(tally.outcomes.keys() & ids if is_ahead else ids)
        change.cursor = cursor
        if (tally.changed or not is_ahead) and monotonic() >= deadline:  # the next step would repeat the same batch
            break
    change.counts = dict(counts)
    change.changed_at = Now()
    if change.cursor is None:
        change.finished_at = Now()
    change.save(using=alias, update_fields=["arguments", "counts", "looked_at", "cursor", "changed_at", "finished_at"])


def _next_batches(alias: str, change: BulkChange, batch: int) -> Iterator[tuple[Sequence[UUID], UUID | None]]:
    """Yield the next batches of task ids, each paired with the cursor at which to resume after that batch."""
    task_search, cursor, is_first = search.parse(change.search, is_kept=True), change.cursor, True
    while cursor:
        try:
            scan = search.walk(alias, task_search, below=cursor, size=max(SEARCH_SIZE, batch), until=change.created_at)
        except TooSlow:
            if is_first:
                raise
            return
        chunks = [*sql.chunks(scan.ids, batch)] or [[]]
        for chunk in chunks[:-1]:
            yield chunk, chunk[-1]
        yield chunks[-1], scan.last
        cursor, is_first = scan.last, False


#: Selects the older tasks that the given ones wait for, directly or indirectly, and that may have failed.
_UPSTREAMS = f"""/* dhara:failed_upstreams */
WITH RECURSIVE node(id) AS (
    SELECT id FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND state || '' IN ('DEAD', 'CANCELED')
    UNION
    SELECT link.* FROM node CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link WHERE {NOT_COMPLETED} AND owner_id = node.id
          AND (kind = 'AFTER' OR (kind = 'PART' AND status IN ({DEAD}, {CANCELED}))) OFFSET 0) AS link
)
SELECT id FROM node WHERE id < %(below)s AND (SELECT finished_at <= %(since)s FROM dhara_task WHERE id = node.id)
ORDER BY id
"""
#: Selects the upstreams that have been revived ahead of the cursor. They may even have died again.
_REVIVED_AHEAD = """/* dhara:revived_ahead */
SELECT id FROM dhara_task AS task
WHERE id = ANY (%(id)s::uuid[]) AND run_at > %(since)s AND coalesce(finished_at > %(since)s, true)
  AND EXISTS (SELECT FROM dhara_link WHERE upstream_id = task.id AND kind <> 'WATCH' OFFSET 0)
"""


def _with_upstreams_first(
    alias: str, change: BulkChange, batch: int, batches: Iterator[tuple[Sequence[UUID], UUID | None]]
) -> Iterator[tuple[Sequence[UUID], UUID | None]]:
    """Before each batch of a retry, yield the matching tasks that it waits for, oldest first, and keep the cursor.

    Each step commits, so a task that was revived before its upstreams could start, or be canceled again.
    """
    execute, since = sql.on(alias), change.created_at
    matches = conditions(resolve_ids(search.parse(change.search, is_kept=True), alias), alias, since)
    failed = (
        Task.objects.using(alias).filter(matches, state__in=REVIVABLE).select_for_update(skip_locked=True, no_key=True)
    )
    for ids, cursor in batches:
        parameters = {"id": sql.array(ids), "below": min(ids, default=None), "since": since}
        upstreams = [id_ for (id_,) in execute(_UPSTREAMS, parameters)]
        # The next step repeats that query, so each step takes at least a fixed share of its rows.
        for chunk in sql.chunks(upstreams, max(batch, len(upstreams) // 20)):
            with tuning.time_limit(alias, COUNT_SECONDS, jit="off"):  # the planner overestimates searches by argument
                matching_ids = list(failed.filter(id__in=chunk).values_list("id", flat=True))
            if matching_ids:
                yield matching_ids, change.cursor
        revived = {id_ for (id_,) in execute(_REVIVED_AHEAD, parameters)}
        yield [id_ for id_ in ids if id_ not in revived], cursor


def count_outcomes(tally: ChangeResult) -> dict[str, int]:
    """Count the changed tasks by result, and the unchanged tasks by reason."""
    counts = {outcome: len(ids) for outcome, ids in tally.changed.items()}
    counts |= {REFUSED: tally.refused, BUSY: tally.busy, MISSING: tally.missing}
    counts |= {STOPPING: tally.stopping, SUPERSEDED: tally.superseded, DOOMED: tally.doomed}
    return {outcome: count for outcome, count in counts.items() if count}


def stop(alias: str, id_: UUID) -> bool:
    """Stop a bulk change, after the current step. Returns False if it has already ended."""
    unfinished_change = BulkChange.objects.using(alias).filter(pk=id_, finished_at=None, stopped_at=None)
    return bool(unfinished_change.update(stopped_at=Now(), changed_at=Now()))


def count_remaining(alias: str, change: BulkChange, *, most: int = search.MAX_COUNTED) -> search.MatchCount:
    """Count the tasks that a bulk change has not processed yet. `most` is the maximum number to count."""
    if change.cursor is None or change.stopped_at or change.finished_at:
        return search.MatchCount(
            0, more=False, estimate=None, looked=search.ScanExtent(complete=True, rows=0, until=None)
        )
    task_search = search.parse(change.search, is_kept=True)
    return search.count(alias, task_search, most=most, below=change.cursor, until=change.created_at)
