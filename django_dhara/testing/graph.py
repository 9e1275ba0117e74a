"""Task dependencies for the in-memory backends. The rules are the same as in `flows/release.py`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING

from django.utils import timezone

from django_dhara.encoding import stored_options
from django_dhara.flows.tally import FlowTally, Members
from django_dhara.states import EXPIRED, FINAL, NOT_NEEDED, QUEUED, State

if TYPE_CHECKING:
    from django_dhara.testing.memory import Entry


def release_or_cancel(entries: list[Entry]) -> list[Entry]:
    """Release or cancel the tasks whose dependencies have finished, and cancel expired tasks.

    Return the tasks that were changed.
    """
    all_changes: list[Entry] = []
    while changes := [entry for entry in entries if entry.state in QUEUED and _release_or_cancel_entry(entry)]:
        all_changes += changes
    return all_changes


def _release_or_cancel_entry(entry: Entry) -> bool:
    if entry.expires_at and entry.expires_at <= timezone.now() and not entry.claim.lease:
        can_start, reason = False, EXPIRED
    else:
        can_start, reason = _check_dependencies(entry) if entry.awaits else (False, "")
    if can_start:
        entry.awaits = None
        entry.state, entry.run_at = entry.waits_as, max(entry.run_at, timezone.now())
    elif reason:
        entry.state, entry.reason, entry.finished_at = State.CANCELED, reason, timezone.now()
    return can_start or bool(reason)


def _check_dependencies(entry: Entry) -> tuple[bool, str]:
    """Return a pair: whether the task may start, and the reason to cancel it if it can never start."""
    by_state = {upstream.state: upstream for upstream in reversed(upstreams(entry))}
    have_ended = all(state in FINAL for state in by_state)
    if entry.awaits == "ended":
        return have_ended, ""
    if entry.awaits == "dead":
        return State.DEAD in by_state, NOT_NEEDED if have_ended else ""
    if cause := by_state.get(State.CANCELED):
        return False, f"It waited for {cause.claim.function} {cause.id}, which was canceled."
    return set(by_state) <= {State.COMPLETED}, ""


def upstreams(entry: Entry) -> list[Entry]:
    """Return the tasks that this entry waits for, including their subtasks."""
    return _find_reachable(entry.after, _needed_parts)


def dead_blockers(entry: Entry) -> list[Entry]:
    """Return the dead tasks that hold up this entry, directly or through others."""
    return _dead_upstreams(_find_reachable([entry], lambda each: upstreams(each) if each.awaits else []))


def _dead_upstreams(waiting: Iterable[Entry]) -> list[Entry]:
    return [up for each in waiting if each.awaits == "succeeded" for up in upstreams(each) if up.state is State.DEAD]


def find_incomplete_part(step: Entry) -> Entry | None:
    """Return a subtask that has not completed, preferring a dead or canceled one. Return None if all have completed."""
    incomplete_parts = [
        part for part in _find_reachable(_needed_parts(step), _needed_parts) if part.state is not State.COMPLETED
    ]
    return min(incomplete_parts, key=lambda part: part.state not in FINAL, default=None)


def with_groups(entries: list[Entry]) -> list[Entry]:
    """Add the other tasks of each chain or batch that ends with one of these; see `flows/groups.py`."""

    def in_same_group(entry: Entry) -> list[Entry]:
        name = stored_options.group(entry.claim.metadata)
        return [upstream for upstream in entry.after if stored_options.group(upstream.claim.metadata) == name]

    return list(dict.fromkeys(entries + _find_reachable([*filter(_ends_group, entries)], in_same_group)))


def as_input(upstream: Entry, receiver: Entry) -> Entry:
    """Return the task whose result is passed for `upstream`; see `flows.inputs.read()`."""
    if getattr(receiver.task, "when", None) != "dead" or upstream.state is State.DEAD:
        return upstream
    members = _find_reachable(with_groups([upstream])[1:], _needed_parts)
    dead = [member for member in members if member.state is State.DEAD]
    return min(dead, key=attrgetter("finished_at"), default=upstream)


def find_dead_upstream(end: Entry) -> Entry | None:
    """Return a dead task that keeps the end of a chain or a batch from starting."""
    waiting = _find_reachable([end] * _ends_group(end), lambda node: node.after if node.state is State.HELD else [])
    return next(iter(_dead_upstreams(node for node in waiting if node.state is State.HELD)), None)


def _ends_group(entry: Entry) -> bool:
    return stored_options.ends_group(entry.claim.metadata)


def have_ended(entries: list[Entry]) -> bool:
    """Return whether these tasks and all of their subtasks have ended."""
    return all(entry.state in FINAL for entry in _find_reachable(entries, _needed_parts))


def _needed_parts(step: Entry) -> list[Entry]:
    return [part for part in step.parts if part.reason != NOT_NEEDED]


def would_form_cycle(parts: list[Entry], step: Entry) -> bool:
    """Return whether any of the new subtasks waits, directly or indirectly, for the task that is adding them."""
    return step in _find_reachable(parts, _linked)


def count_flow(member: Entry, entries: list[Entry]) -> dict[str, int]:
    """Count the tasks of a flow by state. States without tasks are left out."""
    owners = defaultdict(list)
    for entry in entries:
        for upstream in _linked(entry):
            owners[upstream].append(entry)
    members = _find_reachable([member], lambda node: [*_linked(node), *owners[node]])
    return Counter(node.state.value for node in members)


def tally(entry: Entry) -> FlowTally:
    """Return the state of a task and count its members, like `flows.tally.read_tally`."""
    members = _find_reachable([entry], _linked)[1:]
    unfinished = [member for member in members if member.state not in FINAL]
    completed = sum(member.state is State.COMPLETED or member.reason == NOT_NEEDED for member in members)
    is_stuck = all(member.awaits for member in unfinished) and bool(_dead_upstreams([entry, *unfinished]))
    has_started = any(member.claim.lease for member in members)
    counts = Members(completed, len(members) - completed - len(unfinished), len(unfinished), has_started, is_stuck)
    state = State.COMPLETED if entry.reason == NOT_NEEDED else entry.state
    return FlowTally(state, bool(entry.claim.lease), entry.progress, counts)


def _linked(entry: Entry) -> list[Entry]:
    """Return the tasks that this one starts after, its subtasks, and the tasks that it has called."""
    return [*entry.after, *entry.parts, *chain.from_iterable(entry.called.values())]


def _find_reachable(frontier: list[Entry], neighbours: Callable[[Entry], Iterable[Entry]]) -> list[Entry]:
    visited_entries: dict[Entry, None] = {}
    while frontier:
        visited_entries |= dict.fromkeys(frontier)
        adjacent_entries = dict.fromkeys(chain.from_iterable(map(neighbours, frontier)))
        frontier = [entry for entry in adjacent_entries if entry not in visited_entries]
    return list(visited_entries)
