"""Defines `AttentionItem`, which describes a problem found by `problems.py`, and a helper that shortens long lists."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Literal, get_args

from django.utils.translation import ngettext

from django_dhara.stats import held_problems

Level = Literal["harm", "warning", "notice"]
Kind = Literal[
    "no_workers", "unserved", "behind", "paused", "failing", "dead", "schedule_late", "schedule_skipping",
    "schedule_dead", "late", "lost", "snapshot", "suspects", "retries", "unheard", "not_rescued", "unhealthy",
    "warned", "schedule_missed", held_problems.Reason,
]  # fmt: skip

#: The maximum number of items of one kind that are listed individually.
MAX_LISTED = 5


@dataclass(frozen=True, slots=True)
class AttentionItem:
    """A problem that needs attention."""

    kind: Kind
    level: Level
    #: The description, in the active language. Names are wrapped in Unicode bidi isolates; see
    #: `humanize.strip_isolates`.
    sentence: str
    since: datetime | None
    backend: str = ""
    queue: str = ""
    function: str = ""
    #: The number of tasks, runs or workers. For a queue, the count is capped.
    number: int = 0
    #: Tells apart items whose other fields are equal: a worker, a limit, a topic, a snapshot or a kind of warning.
    subject: str = ""


def truncate_items(items: list[AttentionItem]) -> Iterator[AttentionItem]:
    """Yield the first `MAX_LISTED` items, followed by one item that reports how many were left out."""
    yield from items[:MAX_LISTED]
    if (omitted_count := len(items) - MAX_LISTED) > 0:
        first_omitted = items[MAX_LISTED]
        yield replace(
            first_omitted,
            sentence=_OVERFLOW_MESSAGES[first_omitted.kind](omitted_count) % omitted_count,
            queue="",
            function="",
            number=omitted_count,
        )


_OVERFLOW_MESSAGES: dict[Kind, Callable[[int], str]] = {
    **dict.fromkeys(
        ("no_workers", "not_rescued"),
        lambda more: ngettext("%s more backend has no worker.", "%s more backends have no worker.", more),
    ),
    "unserved": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "behind": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "paused": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "failing": lambda more: ngettext("%s more function is failing.", "%s more functions are failing.", more),
    **dict.fromkeys(
        ("schedule_late", "schedule_skipping", "schedule_dead", "schedule_missed"),
        lambda more: ngettext(
            "%s more function has schedules that need attention.",
            "%s more functions have schedules that need attention.",
            more,
        ),
    ),
    **dict.fromkeys(
        get_args(held_problems.Reason),
        lambda more: ngettext("Tasks are held for %s more reason.", "Tasks are held for %s more reasons.", more),
    ),
    "warned": lambda more: ngettext("%s more problem is not listed.", "%s more problems are not listed.", more),
    "unheard": lambda more: ngettext("%s more topic has no subscriber.", "%s more topics have no subscriber.", more),
    "snapshot": lambda more: ngettext(
        "%s more old snapshot is being held.", "%s more old snapshots are being held.", more
    ),
}
