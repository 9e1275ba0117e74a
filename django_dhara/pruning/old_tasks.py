"""Finds and deletes the finished tasks that are older than the backend's retention."""

from __future__ import annotations

from functools import cache
from math import inf
from typing import Any

from django_dhara.database.fragments import compile_queryset, condition
from django_dhara.database.link_sql import IS_NEEDED
from django_dhara.database.sql import Execute
from django_dhara.models import Task, TaskQuerySet
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.pruning.pins import IS_PINNED
from django_dhara.pruning.remove import AMONG, IS_REMOVABLE, RemovalResult, remove_tasks
from django_dhara.pruning.retention import IS_PAST_KEEP, count_unneeded, keep_sections
from django_dhara.states import State


def prune_batch(
    execute: Execute,
    alias: str,
    backend: str,
    state: State,
    *,
    older_than: float,
    keyed_older_than: float,
    limit: int,
    since: float = -inf,
    among: list[str] | None = None,
) -> RemovalResult:
    """Delete at most `limit` tasks that ended in `state` at least `older_than` seconds ago, the oldest first.

    Tasks that other tasks still need are kept, and are discarded if they are DEAD, as in `delete_all`. If a task has
    the `keep` option, that period must have passed too. Tasks with a shorter `keep` are deleted by `retention.py`.

    Args:
        keyed_older_than: replaces `older_than` for tasks with an idempotency key, if it is longer.
        since: Unix time in seconds. Tasks that ended before it are left out.
        among: consider only the tasks with these ids.
    """
    parameters = {**_retention_parameters(backend, older_than, keyed_older_than), "limit": limit, "since": since}
    lock_query = _lock_prunable_sql(alias, state, by_id=among is not None)
    return remove_tasks(execute, "prune", lock_query, {**parameters, "id": among})


def count_expired(
    execute: Execute, alias: str, backend: str, state: State, *, older_than: float, keyed_older_than: float
) -> int:
    """Count the tasks that pruning would delete now, including tasks with the `keep` option."""
    expired_tasks = _tasks_past_retention(state, f"{KEEP_SECONDS} IS NULL AND NOT {IS_NEEDED}")
    statement = f"SELECT count(*) FROM ({compile_queryset(expired_tasks.values_list('id'), alias)}) AS expired"
    [[count]] = execute(statement, _retention_parameters(backend, older_than, keyed_older_than))
    sections = keep_sections(backend, state, older_than=older_than, keyed_older_than=keyed_older_than)
    return int(count) + sum(count_unneeded(execute, section) for section in sections)


def _retention_parameters(backend: str, older_than: float, keyed_older_than: float) -> dict[str, Any]:
    return {"backend": backend, "age": older_than, "keyed_age": max(older_than, keyed_older_than)}


@cache
def _lock_prunable_sql(alias: str, state: State, *, by_id: bool = False) -> str:
    """Return SQL that locks the tasks to prune.

    Tasks protected from deletion by `pins.py` are filtered out before the LIMIT. Otherwise they could fill every batch,
    and nothing would be pruned.
    """
    is_prunable = f"finished_at >= to_timestamp(%(since)s::float8) AND NOT {IS_PINNED} AND {IS_REMOVABLE}"
    rows = _tasks_past_retention(state, is_prunable, by_id=by_id).values_list("id", "finished_at")
    return compile_queryset(rows.select_for_update(skip_locked=True), alias, limit="%(limit)s")


def _tasks_past_retention(state: State, extra_condition: str, *, by_id: bool = False) -> TaskQuerySet:
    """Select a backend's tasks in `state` that are past their retention. Parameters: `backend`, `age`, `keyed_age`."""
    is_expired = f"""state = '{state}' AND backend = %(backend)s
        AND finished_at < statement_timestamp() - make_interval(secs => %(age)s)
        AND (idempotency_key IS NULL OR finished_at < statement_timestamp() - make_interval(secs => %(keyed_age)s))
        AND {IS_PAST_KEEP} AND {extra_condition}"""
    return Task.objects.filter(condition(AMONG.format(is_expired) if by_id else is_expired)).order_by("finished_at")
