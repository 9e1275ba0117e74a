"""Finds the queues, limits and breakers whose tasks are waiting for too long."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_duration, format_number, isolate_name
from django_dhara.stats import breakers, catalog, held_problems, throttled
from django_dhara.stats.attention_items import CRITICAL, AttentionItem
from django_dhara.stats.current import (
    DEPTH_LIMIT,
    QueueBacklog,
    ready_search,
)
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.functions import find_failures
from django_dhara.stats.problems.phrases import join_names
from django_dhara.stats.rules import BROKEN_SHARE, queue_problem


def check_queues(facts: Facts) -> Iterator[AttentionItem]:
    no_worker_items = _backends_without_workers(facts)
    yield from no_worker_items.values()
    for queue in facts.waiting or ():
        item = _check_queue(queue, facts)
        if item and (item.kind == "paused" or queue.backend not in no_worker_items):
            yield item
        if queue.collected.is_overdue(facts.now) and queue.backend not in no_worker_items:
            message = _("No worker has turned the collected values of queue %s into tasks.") % isolate_name(queue.queue)
            fields: dict[str, Any] = {"backend": queue.backend, "queue": queue.queue, "number": queue.collected.number}
            yield catalog.COLLECTED_OVERDUE.item(message, queue.collected.due_at, **fields)


def _backends_without_workers(facts: Facts) -> dict[str, AttentionItem]:
    """Return an item for each backend that has ready tasks but no running worker."""
    items: dict[str, AttentionItem] = {}
    if facts.workers is None or facts.waiting is None:
        return items
    for backend in {queue.backend for queue in facts.waiting} - facts.served_backends:
        queues = [queue.with_suspects() for queue in facts.waiting if queue.backend == backend and not queue.paused_at]
        since = min((queue.ready_since for queue in queues if queue.ready_since), default=None)
        ready_count = sum(queue.ready for queue in queues)
        if since and queue_problem((facts.now - since).total_seconds(), facts.ready_seconds, is_served=False):
            message = ngettext(
                "No worker is alive, and %(number)s task is ready.",
                "No worker is alive, and %(number)s tasks are ready.",
                ready_count,
            ) % {
                "number": format_number(ready_count) + "+" * any(q.is_capped and q.ready >= DEPTH_LIMIT for q in queues)
            }
            items[backend] = catalog.NO_WORKERS.item(message, since, backend=backend, number=ready_count)
    return items


def _check_queue(queue: QueueBacklog, facts: Facts) -> AttentionItem | None:
    is_served = facts.is_served(queue.backend, queue.queue)
    queue = queue if is_served and not queue.paused_at else queue.with_suspects()
    names = {"queue": isolate_name(queue.queue), "number": format_number(queue.ready) + "+" * queue.is_capped}
    fields: dict[str, Any] = {"backend": queue.backend, "queue": queue.queue, "number": queue.ready}
    if queue.paused_at:
        if queue.shown_as_held > queue.awaiting and not queue.ready:  # some tasks in line are due
            message = _("Queue %(queue)s is paused, and tasks with limits are held.") % names
            return replace(catalog.PAUSED.item(message, queue.paused_at, **fields), number=queue.in_line)
        if not queue.ready:
            message = _("Queue %(queue)s is paused. None of its tasks is due.") % names
            return catalog.PAUSED.item(message, queue.paused_at, level="notice", **fields)
        message = ngettext(
            "Queue %(queue)s is paused, and %(number)s task is ready.",
            "Queue %(queue)s is paused, and %(number)s tasks are ready.",
            queue.ready,
        )
        return catalog.PAUSED.item(message % names, queue.paused_at, **fields)
    wait_seconds = (facts.now - queue.ready_since).total_seconds() if queue.ready_since else 0.0
    problem = queue_problem(wait_seconds, facts.ready_seconds, is_served=is_served)
    if problem == "unserved":
        message = ngettext(
            "No worker serves queue %(queue)s, and %(number)s task is ready.",
            "No worker serves queue %(queue)s, and %(number)s tasks are ready.",
            queue.ready,
        )
        return catalog.UNSERVED.item(message % names, queue.ready_since, **fields)
    if problem == "behind":
        message = _("Queue %(queue)s is behind: %(number)s ready, the oldest waiting for %(span)s; %(trend)s.")
        message %= {
            **names,
            "span": format_duration(wait_seconds),
            "trend": _describe_trend(queue.queue, facts, wait_seconds),
        }
        search = ready_search(facts.status_counts)
        return _with_cause(catalog.BEHIND.item(message, queue.ready_since, search=search, **fields), queue, facts)
    return None


def _with_cause(behind: AttentionItem, backlog: QueueBacklog, facts: Facts) -> AttentionItem:
    """More workers would not help a queue that lacks a function, or whose runs mostly fail or go to an outage."""
    if backlog.oldest_function and facts.is_missing(backlog.backend, backlog.oldest_function):
        addition = _("Its oldest task needs %s, which does not exist in this code.")
        addition %= isolate_name(backlog.oldest_function)
        return replace(behind, kind=catalog.FUNCTION_MISSING.id, sentence=f"{behind.sentence} {addition}")
    pairs = facts.recent_history.pairs.items() if facts.recent_history else ()
    tallies = {function: tally for (queue, function), tally in pairs if queue == behind.queue}
    down = sorted(
        {name for held in facts.held_tasks or () for name in held.functions_in_outage(facts.now)} & {*tallies}
    )
    if sum(tallies[name].run_seconds for name in down) > BROKEN_SHARE * sum(t.run_seconds for t in tallies.values()):
        addition = _("Most of its time goes to %s, which has had an outage.") % join_names([*map(isolate_name, down)])
        return replace(behind, sentence=f"{behind.sentence} {addition}", is_consequence=True)
    broken = {each.function for each in find_failures(facts) if each.level == CRITICAL and not each.has_recovered}
    names = sorted(broken & tallies.keys())
    if sum(tallies[name].failed for name in names) <= BROKEN_SHARE * sum(each.runs for each in tallies.values()):
        return behind
    addition = _("Most of its runs are failures of %s.") % join_names([*map(isolate_name, names)])
    return replace(behind, sentence=f"{behind.sentence} {addition}", is_consequence=True)


def _describe_trend(queue: str, facts: Facts, wait_seconds: float) -> str:
    """Describe whether a queue's wait time is growing, compared with its median over the last 5 minutes."""
    recent_tally = facts.recent_history.queues.get(queue) if facts.recent_history else None
    median_wait = recent_tally.latency(0.5) if recent_tally else None
    if median_wait is None:
        return _("no task was claimed in the last 5 minutes")
    if wait_seconds > 1.2 * median_wait:
        return _("the wait is growing")
    return _("the wait is shrinking") if wait_seconds < 0.8 * median_wait else _("the wait is stable")


def check_held_tasks(facts: Facts) -> Iterator[AttentionItem]:
    for summary in facts.held_tasks or ():
        is_served = partial(facts.is_served, summary.backend)
        for problem in held_problems.find_held_problems(summary, facts.now, is_served):
            level, sentence = catalog.TYPES[problem.reason].level, held_problems.describe_problem(problem)
            depth, fields = problem.depth, (problem.backend, problem.queue, problem.function)
            item = AttentionItem(problem.reason, level, sentence, depth.since, *fields, depth.number, problem.limit)
            yield replace(item, cause="fifo" if problem.oldest else "", details={"limit": problem.limit})
        for function, since, level in throttled.find_throttled(summary, facts.now):
            sentence = _("%s keeps being throttled, and completes no runs.") % isolate_name(function)
            yield catalog.THROTTLED.item(sentence, since, level=level, backend=summary.backend, function=function)


def check_breakers(facts: Facts) -> Iterator[AttentionItem]:
    for outage in (each for summary in facts.held_tasks or () for each in summary.outages):
        limit, opened_at, closed_at = outage.limit, outage.opened_at, outage.closed_at
        if not (opened_at or outage.is_recent(facts.now, breakers.JUST_CLOSED)):
            continue
        is_flapping = opened_at and closed_at and breakers.MINUTE < opened_at - closed_at < breakers.FLAPPING
        problem_type = catalog.BREAKER_FLAPPING if is_flapping else catalog.BREAKER_OPEN
        if limit.rule.per:
            problem_type = catalog.KEYS_FAILING if outage.most_since else catalog.KEYS_OPEN
        yield problem_type.item(
            breakers.describe(outage, facts.now), outage.most_since or opened_at,
            level="notice" if opened_at and not outage.is_in_use else None, backend=limit.backend,
            number=limit.whole.waiting.number, subject=limit.name, details={"limit": limit.name},
            cause="" if outage.is_recent(facts.now, timedelta(0)) else "closed",
        )  # fmt: skip
