"""Runs all checks, and sorts the problems that they find."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from django.utils.translation import gettext as _

from django_dhara.humanize import isolate_name
from django_dhara.stats import catalog
from django_dhara.stats.attention_items import CRITICAL, AttentionItem, Level
from django_dhara.stats.current import DEPTH_LIMIT
from django_dhara.stats.problems import functions, queues, schedules, servers
from django_dhara.stats.problems.facts import Facts

CHECKS: tuple[Callable[[Facts], Iterator[AttentionItem]], ...] = (
    servers.check_copy,
    servers.check_unhealthy_workers,
    queues.check_queues,
    servers.check_overdue_leases,
    queues.check_breakers,
    functions.check_current_failures,
    functions.check_past_failures,
    functions.check_lasting_failures,
    functions.check_dead_tasks,
    functions.check_warnings,
    queues.check_held_tasks,
    schedules.check_schedules,
    servers.check_missing_workers,
    servers.check_snapshots,
    functions.check_suspects,
    functions.check_retries,
    schedules.check_unsubscribed_topics,
)
_LEVELS: tuple[Level, ...] = (CRITICAL, "warning", "notice")


def find_attention_items(facts: Facts) -> list[AttentionItem]:
    """Return the problems that need attention, most severe first."""
    all_items: list[AttentionItem] = []
    for check in CHECKS:
        items = sorted(
            map(_with_backend, check(facts)), key=lambda item: (_LEVELS.index(item.level), item.since or facts.now)
        )
        all_items.extend(catalog.truncate_items(items))
    return sorted(all_items, key=lambda item: _LEVELS.index(item.level))


def find_each_problem(facts: Facts) -> Iterator[AttentionItem]:
    """Yield all problems, without leaving any out. Each missing worker and each function with dead tasks is one."""
    for check in CHECKS:
        if check not in (functions.check_dead_tasks, servers.check_missing_workers):
            yield from map(_with_backend, check(facts))
    is_capped = sum(group.number for group in facts.died or ()) >= DEPTH_LIMIT
    for group in facts.died or ():
        yield from functions.check_dead_tasks(replace(facts, died=[group]), is_capped=is_capped)
    for worker in facts.workers or ():
        for item in servers.check_missing_workers(replace(facts, workers=[worker])):
            yield replace(item, subject=str(worker.id))


def _with_backend(item: AttentionItem) -> AttentionItem:
    """Name the backend, unless it is the one that a command uses without `--backend`."""
    if item.backend in ("", "default"):
        return item
    addition = _("The backend is %s.") % isolate_name(item.backend)
    return replace(item, sentence=f"{item.sentence} {addition}")
