"""Finds the problems that need attention, and describes each of them in a sentence.

This module runs no queries. It uses the data that `aggregates`, `current`, `schedules` and `held_problems` have read.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_capped_count, format_duration, format_number, isolate_name
from django_dhara.operate import fleet
from django_dhara.search.state_words import Pending
from django_dhara.search.times import format_moment
from django_dhara.stats import breakers, catalog, failures, held_problems, schedules, throttled
from django_dhara.stats.aggregates import RANGES, History, Range, Tally
from django_dhara.stats.attention_items import CRITICAL, AttentionItem, Level
from django_dhara.stats.current import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    DeadTasks,
    QueueBacklog,
    SnapshotHolder,
    StatusCounts,
    WorkerInfo,
    count_not_due,
    ready_search,
)
from django_dhara.stats.rules import BROKEN_SHARE, FAILED_SHARE, failure_level, queue_problem
from django_dhara.stats.warned import WarnedTasks
from django_dhara.telemetry.task_warnings import describe_kind


@dataclass(frozen=True, slots=True)
class Facts:
    """The data to check for problems. A field is None if its data took too long to load."""

    now: datetime
    range: Range
    past: History | None
    #: The current number of tasks in each status.
    status_counts: StatusCounts | None
    waiting: Sequence[QueueBacklog] | None
    workers: Sequence[WorkerInfo] | None
    died: Sequence[DeadTasks] | None
    holders: Sequence[SnapshotHolder] | None
    #: The statistics for the last 5 minutes, which show whether a problem is ongoing.
    recent_history: History | None
    schedule_overview: schedules.ScheduleOverview | None = None
    held_tasks: Sequence[held_problems.HeldSummary] | None = None
    #: For each backend, the number of runs that nobody rescues, and the seconds since the first lease expired.
    overdue: Mapping[str, tuple[int, float]] | None = None
    warned: Sequence[WarnedTasks] | None = None
    #: A sample of the failed runs of each function that has many.
    failed_runs: Mapping[str, Sequence[failures.FailedRuns]] | None = None
    lasting: Sequence[failures.LastingFailures] | None = None
    is_copy: bool | None = None
    #: Tells whether this code lacks a function of a backend.
    is_missing: Callable[[str, str], bool] = lambda backend, function: False


def find_attention_items(facts: Facts) -> list[AttentionItem]:
    """Return the problems that need attention, most severe first."""
    all_items: list[AttentionItem] = []
    for check in _checks():
        items = sorted(
            map(_with_backend, check(facts)), key=lambda item: (_LEVELS.index(item.level), item.since or facts.now)
        )
        all_items.extend(catalog.truncate_items(items))
    return sorted(all_items, key=lambda item: _LEVELS.index(item.level))


def find_each_problem(facts: Facts) -> Iterator[AttentionItem]:
    """Yield all problems, without leaving any out. Each missing worker and each function with dead tasks is one."""
    for check in _checks():
        if check not in (_check_dead_tasks, _check_missing_workers):
            yield from map(_with_backend, check(facts))
    is_capped = sum(group.number for group in facts.died or ()) >= DEPTH_LIMIT
    for group in facts.died or ():
        yield from _check_dead_tasks(replace(facts, died=[group]), is_capped=is_capped)
    for worker in facts.workers or ():
        for item in _check_missing_workers(replace(facts, workers=[worker])):
            yield replace(item, subject=str(worker.id))


def _with_backend(item: AttentionItem) -> AttentionItem:
    """Name the backend, unless it is the one that a command uses without `--backend`."""
    if item.backend in ("", "default"):
        return item
    addition = _("The backend is %s.") % isolate_name(item.backend)
    return replace(item, sentence=f"{item.sentence} {addition}")


def _checks() -> tuple[Callable[[Facts], Iterator[AttentionItem]], ...]:
    return (
        _check_copy,
        _check_unhealthy_workers,
        _check_queues,
        _check_overdue_leases,
        _check_breakers,
        _check_current_failures,
        _check_past_failures,
        _check_lasting_failures,
        _check_dead_tasks,
        _check_warnings,
        _check_held_tasks,
        _check_schedules,
        _check_missing_workers,
        _check_snapshots,
        _check_suspects,
        _check_retries,
        _check_unsubscribed_topics,
    )


_LEVELS: tuple[Level, ...] = (CRITICAL, "warning", "notice")


def _check_queues(facts: Facts) -> Iterator[AttentionItem]:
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
    for backend in {queue.backend for queue in facts.waiting} - _served_backends(facts):
        queues = [queue.with_suspects() for queue in facts.waiting if queue.backend == backend and not queue.paused_at]
        since = min((queue.ready_since for queue in queues if queue.ready_since), default=None)
        ready_count = sum(queue.ready for queue in queues)
        if since and queue_problem((facts.now - since).total_seconds(), is_served=False):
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
    is_served = _is_served(facts, queue.backend, queue.queue)
    queue = queue if is_served and not queue.paused_at else queue.with_suspects()
    names = {"queue": isolate_name(queue.queue), "number": format_number(queue.ready) + "+" * queue.is_capped}
    fields: dict[str, Any] = {"backend": queue.backend, "queue": queue.queue, "number": queue.ready}
    if queue.paused_at:
        if queue.in_line and not queue.ready:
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
    problem = queue_problem(wait_seconds, is_served=is_served)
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
        addition = _("Most of its time goes to %s, which has had an outage.") % _join_names([*map(isolate_name, down)])
        return replace(behind, sentence=f"{behind.sentence} {addition}", is_consequence=True)
    broken = {each.function for each in find_failures(facts) if each.level == CRITICAL and not each.has_recovered}
    names = sorted(broken & tallies.keys())
    if sum(tallies[name].failed for name in names) <= BROKEN_SHARE * sum(each.runs for each in tallies.values()):
        return behind
    addition = _("Most of its runs are failures of %s.") % _join_names([*map(isolate_name, names)])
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


def _served_backends(facts: Facts) -> set[str]:
    return {worker.backend for worker in facts.workers or () if worker.status == "alive"}


def _is_served(facts: Facts, backend: str, queue: str) -> bool:
    return facts.workers is None or any(worker.serves(backend, queue) for worker in facts.workers)


def _check_held_tasks(facts: Facts) -> Iterator[AttentionItem]:
    for summary in facts.held_tasks or ():
        is_served = partial(_is_served, facts, summary.backend)
        for problem in held_problems.find_held_problems(summary, facts.now, is_served):
            level, sentence = catalog.TYPES[problem.reason].level, held_problems.describe_problem(problem)
            depth, fields = problem.depth, (problem.backend, problem.queue, problem.function)
            yield AttentionItem(problem.reason, level, sentence, depth.since, *fields, depth.number, problem.limit)
        for function, since, level in throttled.find_throttled(summary, facts.now):
            sentence = _("%s keeps being throttled, and completes no runs.") % isolate_name(function)
            yield catalog.THROTTLED.item(sentence, since, level=level, backend=summary.backend, function=function)


def _check_breakers(facts: Facts) -> Iterator[AttentionItem]:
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
            number=limit.whole.waiting.number, subject=limit.name,
        )  # fmt: skip


class Failure(NamedTuple):
    """A function with many failed runs in a period."""

    function: str
    tally: Tally
    range: Range
    level: Level
    #: The function's runs in the last 5 minutes, or in the whole period if the recent ones could not be loaded.
    recent: Tally
    #: Whether the function has recovered, meaning that few or none of its recent runs failed.
    has_recovered: bool
    error_classes: list[str]


def find_failures(facts: Facts) -> Iterator[Failure]:
    """Yield the functions with many failed runs. If too few of those count, the level is only "notice"."""
    periods = [(past.range, past.functions) for past in (facts.recent_history, facts.past) if past]
    for function in dict.fromkeys(name for _range, tallies in periods for name in tallies):
        own = [
            (range_, failures.without_outages(tallies.get(function, Tally()), _sample(facts, function, range_))[0])
            for range_, tallies in periods
        ]
        if many := [(range_, tally) for range_, tally in own if failure_level(tally.failed, tally.completed)]:
            yield _judge_failures(facts, function, many, own[0])


def _sample(facts: Facts, function: str, range_: Range) -> list[failures.FailedRuns]:
    return [each for each in (facts.failed_runs or {}).get(function, ()) if each.is_recent or range_ != RANGES["5m"]]


def _judge_failures(
    facts: Facts, function: str, many: list[tuple[Range, Tally]], recent: tuple[Range, Tally]
) -> Failure:
    def sample(range_: Range) -> list[failures.FailedRuns]:
        return [each for each in _sample(facts, function, range_) if each.fate != "outage"]

    def count(range_: Range, tally: Tally) -> int:
        return failures.count_failed(tally, sample(range_))

    range_, tally = next((period for period in many if failure_level(count(*period), period[1].completed)), many[0])
    level: Level = failure_level(count(range_, tally), tally.completed) or "notice"
    failed = count(*recent)
    has_recovered = level == "notice" or failed < FAILED_SHARE * max(failed + recent[1].completed, 1)
    lasting = [each.error_class for each in facts.lasting or () if each.function == function]
    errors = [*dict.fromkeys(failures.main_errors(tally, sample(range_)) + lasting)]
    return Failure(function, tally, range_, level, recent[1], has_recovered, errors)


def _check_current_failures(facts: Facts) -> Iterator[AttentionItem]:
    for failure in find_failures(facts):
        if not failure.has_recovered:
            message = _("%(function)s is failing: %(failed)s of %(runs)s runs (%(share)s) failed in %(range)s.")
            yield _failure_item(facts, failure, message, failure.level)


def _check_past_failures(facts: Facts) -> Iterator[AttentionItem]:
    """Report functions that failed earlier in the period, unless they are listed for tasks that keep failing.

    If a function has succeeded recently, the item is only a notice. If not, it may still be broken, so it ranks higher.
    """
    lasting = {each.function for each in facts.lasting or ()}
    for failure in find_failures(facts):
        if failure.has_recovered and (_is_serious(failure) or failure.function not in lasting):
            message = _(
                "%(function)s failed in %(failed)s of %(runs)s runs (%(share)s) in %(range)s. "
                "Failed runs in the last 5 minutes: %(recent_failures)s."
            )
            if failure.level == "notice":
                message = _(
                    "%(function)s failed in %(failed)s of %(runs)s runs (%(share)s) in %(range)s, "
                    "but most of those tasks have recovered or have asked for a retry."
                )
            yield _failure_item(facts, failure, message, failure.level if _is_serious(failure) else "notice")


def _is_serious(failure: Failure) -> bool:
    return failure.level != "notice" and not (failure.has_recovered and failure.recent.completed)


def _failure_item(facts: Facts, failure: Failure, sentence: str, level: Level) -> AttentionItem:
    function, tally, recent = failure.function, failure.tally, failure.recent
    recent_counts = {"done": format_number(recent.failed), "of": format_number(recent.completed + recent.failed)}
    message = sentence % {
        "function": isolate_name(function),
        "failed": format_number(tally.failed),
        "runs": format_number(tally.completed + tally.failed),
        "share": f"{tally.failure_share:.0%}",
        "range": describe_range(failure.range),
        "recent_failures": _("%(done)s of %(of)s") % recent_counts,
    }
    item = catalog.FAILING.item(message, tally.failing_since, level=level, function=function, number=tally.failed)
    history = next(each for each in (facts.recent_history, facts.past) if each and each.range == failure.range)
    return _with_errors(replace(item, search=history.failed_search), failure.error_classes)


def _check_lasting_failures(facts: Facts) -> Iterator[AttentionItem]:
    listed = {failure.function for failure in find_failures(facts) if _is_serious(failure)}
    for function in sorted({each.function for each in facts.lasting or ()} - listed):
        groups = [each for each in facts.lasting or () if each.function == function]
        number, attempts = sum(each.number for each in groups), min(each.failures for each in groups)
        message = ngettext(
            "%(number)s task of %(function)s keeps failing. Failed attempts: %(failures)s.",
            "%(number)s tasks of %(function)s keep failing. Failed attempts of each: %(failures)s or more.",
            number,
        ) % {
            "number": format_number(number) + "+" * any(each.is_capped for each in groups),
            "function": isolate_name(function),
            "failures": format_number(attempts),
        }
        item = catalog.KEEPS_FAILING.item(
            message, None, function=function, number=number, search=f"attempts:>={attempts}"
        )
        yield _with_errors(item, [each.error_class for each in groups])


def _with_errors(item: AttentionItem, error_classes: Iterable[str]) -> AttentionItem:
    if not (paths := tuple(dict.fromkeys(filter(None, error_classes)))):
        return item
    names = _join_names([isolate_name(path.removeprefix("builtins.")) for path in paths])
    addition = ngettext("Error: %s.", "Errors: %s.", len(paths)) % names
    return replace(item, sentence=f"{item.sentence} {addition}", error_classes=paths)


def _check_dead_tasks(facts: Facts, *, is_capped: bool = False) -> Iterator[AttentionItem]:
    if not facts.died:
        return
    number = sum(group.number for group in facts.died)
    limit = number if is_capped else DEPTH_LIMIT
    suffix = "+" if number >= limit else ""
    counted = [f"{isolate_name(group.function)} {format_number(group.number)}{suffix}" for group in facts.died]
    function_list = _join_names(counted) if len(counted) > 1 else isolate_name(facts.died[0].function)
    message = ngettext(
        "%(number)s task died in %(range)s and is still dead: %(named)s.",
        "%(number)s tasks died in %(range)s and are still dead: %(named)s.",
        number,
    ) % {
        "number": format_capped_count(number, limit),
        "range": describe_range(facts.range),
        "named": function_list,
    }
    function = facts.died[0].function if len(facts.died) == 1 else ""
    first = min(group.first for group in facts.died)
    search = f"finished_after:{format_moment(first)}"
    yield catalog.DEAD.item(message, first, function=function, number=number, search=search)


def _check_warnings(facts: Facts) -> Iterator[AttentionItem]:
    for group in facts.warned or ():
        kind, function, number, first, is_capped, *_rest = group
        message = ngettext(
            "%(number)s task of %(function)s got a warning in %(range)s: %(title)s.",
            "%(number)s tasks of %(function)s got a warning in %(range)s: %(title)s.",
            number,
        ) % {
            "number": format_number(number) + "+" * is_capped,
            "function": isolate_name(function),
            "range": describe_range(facts.range),
            "title": describe_kind(kind),
        }
        level: Level = "notice" if group.is_minor else "warning"
        item = catalog.WARNED.item(message, first, level=level, function=function, number=number, subject=kind)
        yield replace(item, search=f"warning:{kind} warned_after:{format_moment(first)}")


def _check_overdue_leases(facts: Facts) -> Iterator[AttentionItem]:
    for backend, (number, seconds) in (facts.overdue or {}).items():
        if number:
            message = ngettext(
                "%s running task has lost its worker, and no other worker is rescuing it.",
                "%s running tasks have lost their workers, and no other worker is rescuing them.",
                number,
            ) % format_number(number)
            since = facts.now - timedelta(seconds=seconds)
            yield catalog.NOT_RESCUED.item(message, since, backend=backend, number=number)


def _check_copy(facts: Facts) -> Iterator[AttentionItem]:
    if facts.is_copy:
        message = _(
            "This database is a restored copy. Workers run nothing until you run “manage.py dhara_adopt” or, if this "
            "is the same site with a new SECRET_KEY, add the old one to SECRET_KEY_FALLBACKS."
        )
        yield catalog.COPY.item(message, None)


def _check_unhealthy_workers(facts: Facts) -> Iterator[AttentionItem]:
    if names := [_worker_label(worker, facts) for worker in facts.workers or () if fleet.is_unhealthy(worker)]:
        yield describe_unhealthy(names)


def describe_unhealthy(names: list[str]) -> AttentionItem:
    message = ngettext(
        "%(number)s worker is unhealthy and cannot run tasks: %(named)s.",
        "%(number)s workers are unhealthy and cannot run tasks: %(named)s.",
        len(names),
    ) % {"number": len(names), "named": _join_names(names)}
    return catalog.UNHEALTHY.item(message, None, number=len(names))


def _check_missing_workers(facts: Facts) -> Iterator[AttentionItem]:
    for kind, get_message in _MISSING_WORKER_MESSAGES.items():
        missing_workers = [worker for worker in facts.workers or () if worker.status == kind]
        if not missing_workers:
            continue
        missing_workers.sort(key=lambda worker: worker.heartbeat_at, reverse=True)
        worker_list = _join_names([_worker_label(worker, facts) for worker in missing_workers])
        message = get_message(len(missing_workers)) % {"number": len(missing_workers), "named": worker_list}
        since = min(worker.heartbeat_at for worker in missing_workers)
        yield catalog.TYPES[kind].item(message, since, number=len(missing_workers))


def _join_names(names: Sequence[str]) -> str:
    """Join the first three names, and append "and others" if there are more."""
    text = ", ".join(names[:3])
    return _("%s and others") % text if len(names) > 3 else text


def _worker_label(worker: WorkerInfo, facts: Facts) -> str:
    """Return the worker's name, followed by its host and pid if another worker has the same name."""
    name = isolate_name(worker.name)
    same_name_count = sum(other.name == worker.name for other in facts.workers or ())
    return name if same_name_count < 2 else f"{name} ({isolate_name(worker.host)}:{worker.pid})"


#: The messages for workers that stopped sending heartbeats without shutting down.
_MISSING_WORKER_MESSAGES: dict[Literal["late", "lost"], Callable[[int], str]] = {
    "late": lambda number: ngettext(
        "%(number)s worker is late and has sent no heartbeat for longer than its lease: %(named)s.",
        "%(number)s workers are late and have sent no heartbeat for longer than their lease: %(named)s.",
        number,
    ),
    "lost": lambda number: ngettext(
        "%(number)s worker is lost: it was killed or lost its connection (%(named)s).",
        "%(number)s workers are lost: they were killed or lost their connection (%(named)s).",
        number,
    ),
}


def _check_snapshots(facts: Facts) -> Iterator[AttentionItem]:
    for holder in facts.holders or ():
        holder_label = {
            "session": _("Session %(name)s of %(user)s (process %(pid)s)"),
            "prepared": _("Prepared transaction %(name)s of %(user)s"),
            "slot": _("Replication slot %(name)s"),
        }[holder.kind] % {
            "name": isolate_name(holder.name or "?"),
            "user": isolate_name(holder.user),
            "pid": holder.pid,
        }
        message = _(
            "%(what)s holds an old snapshot. Until it ends, dead rows cannot be removed, and claims get slower."
        )
        subject = f"{holder.kind} {holder.pid if holder.kind == 'session' else holder.name}"
        yield catalog.SNAPSHOT.item(message % {"what": holder_label}, holder.since, subject=subject)


def _check_suspects(facts: Facts) -> Iterator[AttentionItem]:
    if number := facts.status_counts.suspects if facts.status_counts else 0:
        message = ngettext(
            "%(number)s pending task was running when a worker died, and may have killed it.",
            "%(number)s pending tasks were running when a worker died, and may have killed it.",
            number,
        )
        yield catalog.SUSPECTS.item(message % {"number": format_capped_count(number, COUNT_LIMIT)}, None, number=number)


def _check_retries(facts: Facts) -> Iterator[AttentionItem]:
    number, is_capped = count_not_due(facts.waiting or ())[Pending.RETRYING]
    times = [queue.next_retry for queue in facts.waiting or () if queue.next_retry]
    if number and times:
        message = ngettext(
            "%(number)s failed task is waiting for a retry, due in %(span)s.",
            "%(number)s failed tasks are waiting for a retry. The first is due in %(span)s.",
            number,
        )
        message %= {
            "number": format_number(number) + "+" * is_capped,
            "span": format_duration(max((min(times) - facts.now).total_seconds(), 0)),
        }
        yield catalog.RETRIES.item(message, None, number=number)


def _check_schedules(facts: Facts) -> Iterator[AttentionItem]:
    served_backends = _served_backends(facts)
    for problem in facts.schedule_overview.troubled if facts.schedule_overview else ():
        if problem.reason != "late" or facts.workers is not None:
            yield schedule_problem_item(problem, served_backends)


def schedule_problem_item(seen: schedules.ScheduleProblem, served: Collection[str]) -> AttentionItem:
    """Build the attention item for a schedule problem.

    Args:
        served: the backends that have a worker.
    """
    is_late = seen.reason == "late"
    reason = "no_row" if seen.lacks_row else seen.reason
    remedy = _REMEDIES[schedules.diagnose_late_schedule(seen, served) if is_late else reason]()
    message = f"{_SCHEDULE_MESSAGES[reason](seen.number)} {remedy}" % {
        "name": isolate_name(seen.name),
        "function": isolate_name(seen.function),
        "number": format_number(seen.number),
        "skipped": format_number(seen.skipped),
    }
    problem_type = catalog.SCHEDULE_SKIPPING if seen.lacks_row else catalog.TYPES[f"schedule_{seen.reason}"]
    fields: dict[str, Any] = {"backend": seen.backend, "function": seen.function, "number": seen.number}
    return problem_type.item(message, seen.since, subject=reason if seen.lacks_row else "", **fields)


_SCHEDULE_MESSAGES: dict[str, Callable[[int], str]] = {
    "late": lambda number: ngettext(
        "Schedule %(name)s is late.",
        "%(number)s schedules of %(function)s are late, such as %(name)s.",
        number,
    ),
    "skipping": lambda number: ngettext(
        "Schedule %(name)s skipped %(skipped)s slots in a row, because its previous task has not finished.",
        "%(number)s schedules of %(function)s, such as %(name)s, skipped up to %(skipped)s slots in a "
        "row, because their previous tasks have not finished.",
        number,
    ),
    "dead": lambda number: ngettext(
        "The last tasks of schedule %(name)s are dead.",
        "The last tasks of %(number)s schedules of %(function)s, such as %(name)s, are dead.",
        number,
    ),
    "missed": lambda number: ngettext(
        "Schedule %(name)s missed a slot, because no worker started it in time.",
        "%(number)s schedules of %(function)s, such as %(name)s, missed slots, because no worker started them in time.",
        number,
    ),
    "no_row": lambda number: ngettext(
        "Schedule %(name)s starts no tasks, because an argument refers to a deleted row.",
        "%(number)s schedules of %(function)s, such as %(name)s, start no tasks, because their arguments refer to "
        "deleted rows.",
        number,
    ),
}
_REMEDIES: dict[str, Callable[[], str]] = {
    "no_worker": lambda: _("No worker is alive: start one."),
    "failed": lambda: _("A worker could not start it. The reason is in the worker's log."),
    "no_function": lambda: _("%(function)s does not exist in this code: deploy it, or remove the schedule."),
    "workers": lambda: _("Workers are running. Check their logs to see whether they have %(function)s."),
    "skipping": lambda: _("Check what the task is waiting for, or run the schedule less often."),
    "dead": lambda: _("Fix the cause, and retry them."),
    "missed": lambda: _("Run it manually if its work is still needed."),
    "no_row": lambda: _("Change the arguments, or delete the schedule."),
}


def _check_unsubscribed_topics(facts: Facts) -> Iterator[AttentionItem]:
    for activity in facts.schedule_overview.unheard if facts.schedule_overview else ():
        message = _("Topic %(topic)s has no subscribers. Add one, or stop publishing to it.")
        yield catalog.UNHEARD.item(
            message % {"topic": isolate_name(activity.topic)},
            activity.published_at,
            backend=activity.backend,
            subject=activity.topic,
        )


def describe_range(range_: Range) -> str:
    """Return a phrase for the period, such as "the last hour", for use in a sentence."""
    return {
        "5m": _("the last 5 minutes"),
        "1h": _("the last hour"),
        "24h": _("the last 24 hours"),
        "7d": _("the last 7 days"),
    }[range_.name]
