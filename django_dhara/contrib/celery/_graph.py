"""Follows the dependencies between the tasks of a flow, in the database or in a test backend's in-memory store."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_dhara.contrib.celery import _lookup, _metadata
from django_dhara.database.link_sql import CANCELED, DEAD, OPEN
from django_dhara.states import State

if TYPE_CHECKING:
    from django_dhara.results import TaskResult

_FAILED = (State.DEAD, State.CANCELED)


def find_dead_upstream(task: str) -> TaskResult | None:
    """Return the nearest DEAD task that the given task depends on, directly or indirectly."""
    for edges in _unmet_dependencies(UUID(task)):
        states = _get_states({upstream for _, upstream in edges})
        if dead_ids := [id_ for id_, state in states.items() if state == State.DEAD]:
            return _lookup.find_row(min(dead_ids))
    return None


def has_runnable_upstream(task: str) -> bool:
    """Return whether any dependency of the given task can still run.

    A dependency that is itself waiting for a failed task cannot run.
    """
    edges = [edge for level in _unmet_dependencies(UUID(task)) for edge in level]
    unblocked_ids = {upstream for _, upstream in edges} - {owner for owner, _ in edges}
    return any(state not in _FAILED for state in _get_states(unblocked_ids).values())


def _unmet_dependencies(task: UUID) -> Iterator[list[tuple[UUID, UUID]]]:
    """Yield unmet dependencies breadth-first, as one list of (task, dependency) pairs per level.

    A task's dependencies are the tasks it waits for and the subtasks it has added.
    """
    seen_ids = owners = {task}
    while edges := _direct_unmet_dependencies(owners):
        yield edges
        owners = {upstream for _, upstream in edges} - seen_ids
        seen_ids = seen_ids | owners


def _direct_unmet_dependencies(owners: Collection[UUID]) -> list[tuple[UUID, UUID]]:
    if _lookup.uses_database():
        unmet_links = _link_queryset().filter(status__in=(OPEN, DEAD, CANCELED), owner_id__in=owners)
        return list(unmet_links.values_list("owner_id", "upstream_id"))
    entries = map(_lookup.memory_store().find, owners)
    return [
        (entry.id, dependency.id)
        for entry in entries
        for dependency in (*entry.after, *entry.parts)
        if not _is_done(dependency)
    ]


def _is_done(entry: Any) -> bool:
    entries = [entry]
    for current_entry in entries:  # the list grows during the loop
        entries += current_entry.parts
    return all(current_entry.state == State.COMPLETED for current_entry in entries)


def _get_states(ids: Collection[UUID]) -> dict[UUID, str]:
    if _lookup.uses_database():
        return dict(_lookup.task_queryset().filter(id__in=ids).values_list("id", "state"))
    return {id_: _lookup.memory_store().find(id_).state for id_ in ids}


def find_followers(task: str, celery_id: str, roles: Collection[str]) -> dict[UUID, dict[str, Any]]:
    """Return the metadata of the chain steps or callbacks waiting on a task, keyed by their ids.

    If the task is a retry or a replacement of an earlier task, the steps and callbacks waiting on the earlier task are
    included too.
    """
    return _select(_find_waiting_tasks(UUID(task)), celery_id, roles)


def find_later_steps(task: str) -> list[UUID]:
    """Return the chain steps, chord bodies and callbacks that wait for a task."""
    return [
        id_
        for id_, metadata in _load_metadata(_find_waiting_tasks(UUID(task))).items()
        if _metadata.get_section(metadata, _metadata.FLOW).get("role") in ("chain", "body", "callbacks")
    ]


def find_children(task: str, celery_id: str) -> dict[UUID, dict[str, Any]]:
    """Return the metadata of the tasks that this task enqueued. For a flow, only the first step is included."""
    if _lookup.uses_database():
        return _select(_lookup.task_queryset().filter(parent_id=task).values_list("id", flat=True), celery_id, [None])
    return _select([entry.id for entry in _lookup.memory_store().entries], celery_id, [None])


def _select(ids: Any, parent_id: str, roles: Collection[str | None]) -> dict[UUID, dict[str, Any]]:
    """Return the metadata of the given tasks that have this parent and one of these roles in their flow."""
    return {
        id_: metadata
        for id_, metadata in _load_metadata(ids).items()
        if _metadata.get_section(metadata, _metadata.REQUEST).get("parent_id") == parent_id
        and _metadata.get_section(metadata, _metadata.FLOW).get("role") in roles
    }


def _find_waiting_tasks(task: UUID) -> set[UUID]:
    """Return the ids of the tasks waiting on the given task, on a task that added it, or on a set it is in."""
    waiting_ids, containers = set(), {task}
    while containers:
        owners = _find_link_owners(containers)
        waiting_ids |= {owner for owner, kind in owners if kind == "AFTER"}
        containers = {owner for owner, kind in owners if kind == "PART"}
    return waiting_ids


def _find_link_owners(ids: Collection[UUID]) -> list[tuple[UUID, str]]:
    if _lookup.uses_database():
        return list(_link_queryset().filter(upstream_id__in=ids).values_list("owner_id", "kind"))
    return [
        (entry.id, kind)
        for entry in _lookup.memory_store().entries
        for kind, upstreams in (("AFTER", entry.after), ("PART", entry.parts))
        if any(upstream.id in ids for upstream in upstreams)
    ]


def _load_metadata(ids: Any) -> dict[UUID, dict[str, Any]]:
    if _lookup.uses_database():
        rows = _lookup.task_queryset().filter(id__in=ids).order_by("id").values_list("id", "metadata")
        return {id_: metadata or {} for id_, metadata in rows}
    return {id_: json.loads(_lookup.memory_store().find(id_).claim.metadata or "{}") for id_ in sorted(ids)}


def _link_queryset() -> Any:
    from django_dhara.models import Link

    return Link.objects.using(_lookup.task_queryset().db)
