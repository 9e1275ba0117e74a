"""What needs attention, the worst first. Each item has a sentence, a time, and the queue or function it is about.

It uses only the data that `aggregates`, `current`, `schedules` and `held_problems` have read.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, NamedTuple, get_args

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_capped_count, format_duration, format_number, isolate_name
from django_dhara.stats import held_problems, schedules
from django_dhara.stats.aggregates import History, Range, Tally
from django_dhara.stats.current import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    DeadTasks,
    QueueBacklog,
    SnapshotHolder,
    StatusCounts,
    WorkerInfo,
)
from django_dhara.stats.rules import (  # noqa: F401 - the released path of the thresholds
    BEHIND_SECONDS,
    BROKEN_SHARE,
    FAILED_RUNS,
    FAILED_SHARE,
    UNSERVED_SECONDS,
    failure_level,
    queue_problem,
)

Level = Literal["harm", "warning", "notice"]
Kind = Literal[
    "no_workers", "unserved", "behind", "paused", "failing", "dead", "schedule_late", "schedule_skipping",
    "schedule_dead", "late", "lost", "snapshot", "suspects", "retries", "unheard", held_problems.Reason,
]  # fmt: skip

#: The maximum number of items of one kind that are listed individually.
MAX_LISTED = 5


@dataclass(frozen=True, slots=True)
class AttentionItem:
    """Something that needs attention."""

    kind: Kind
    level: Level
    #: In the active language. Names are wrapped in Unicode bidi isolates; see `humanize.strip_isolates`.
    sentence: str
    since: datetime | None
    backend: str = ""
    queue: str = ""
    function: str = ""
    #: The number of tasks, runs or workers. The count for a queue stops at its limit.
    number: int = 0


@dataclass(frozen=True, slots=True)
class Facts:
    """The data to examine. None means that reading it took too long."""

    now: datetime
    range: Range
    past: History | None
    standing: StatusCounts | None
    waiting: Sequence[QueueBacklog] | None
    workers: Sequence[WorkerInfo] | None
    died: Sequence[DeadTasks] | None
    holders: Sequence[SnapshotHolder] | None
    #: The last 5 minutes, which show whether a problem continues.
    lately: History | None
    agenda: schedules.ScheduleOverview | None = None
    held_tasks: Sequence[held_problems.HeldSummary] | None = None


def find_attention_items(facts: Facts) -> list[AttentionItem]:
    """Return what needs attention, the worst first."""
    found: list[AttentionItem] = []
    checks = (
        _check_queues,
        _check_current_failures,
        _check_past_failures,
        _check_dead_tasks,
        _check_held_tasks,
        _check_schedules,
        _check_missing_workers,
        _check_snapshots,
        _check_suspects,
        _check_retries,
        _check_unsubscribed_topics,
    )
    for check in checks:
        items = sorted(check(facts), key=lambda item: (_LEVELS.index(item.level), item.since or facts.now))
        found.extend(_truncate_items(items))
    return sorted(found, key=lambda item: _LEVELS.index(item.level))


_LEVELS: tuple[Level, ...] = ("harm", "warning", "notice")


def _truncate_items(items: list[AttentionItem]) -> Iterator[AttentionItem]:
    """Yield the worst items of a kind, and then one item that says how many more there are."""
    yield from items[:MAX_LISTED]
    if (more := len(items) - MAX_LISTED) > 0:
        last = items[MAX_LISTED]
        yield replace(last, sentence=_OVERFLOW_MESSAGES[last.kind](more) % more, queue="", function="", number=more)


def _check_queues(facts: Facts) -> Iterator[AttentionItem]:
    alone = _backends_without_workers(facts)
    yield from alone.values()
    for queue in facts.waiting or ():
        item = _check_queue(queue, facts)
        if item and (item.kind == "paused" or queue.backend not in alone):
            yield item


def _backends_without_workers(facts: Facts) -> dict[str, AttentionItem]:
    """An item for each backend that has ready tasks but no running worker."""
    found: dict[str, AttentionItem] = {}
    if facts.workers is None or facts.waiting is None:
        return found
    for backend in {queue.backend for queue in facts.waiting} - {
        w.backend for w in facts.workers if w.status == "alive"
    }:
        queues = [queue for queue in facts.waiting if queue.backend == backend and not queue.paused_at]
        since = min((queue.ready_since for queue in queues if queue.ready_since), default=None)
        ready = sum(queue.ready for queue in queues)
        if since and queue_problem(_seconds_since(facts, since), is_served=False):
            message = ngettext(
                "No worker is alive, and %(number)s task is ready.",
                "No worker is alive, and %(number)s tasks are ready.",
                ready,
            ) % {"number": format_capped_count(ready, COUNT_LIMIT)}
            found[backend] = AttentionItem("no_workers", "harm", message, since, backend, number=ready)
    return found


def _check_queue(queue: QueueBacklog, facts: Facts) -> AttentionItem | None:
    names = {"queue": isolate_name(queue.queue), "number": _format_ready_count(queue)}
    about = {"backend": queue.backend, "queue": queue.queue, "number": queue.ready}
    if queue.paused_at:
        if queue.in_line and not queue.ready:
            message = _("Queue %(queue)s is paused, and tasks under limits are waiting.") % names
            return AttentionItem(
                "paused", "warning", message, queue.paused_at, queue.backend, queue.queue, number=queue.in_line
            )
        if not queue.ready:
            message = _("Queue %(queue)s is paused. None of its tasks is due.") % names
            return AttentionItem("paused", "notice", message, queue.paused_at, **about)  # type: ignore[arg-type]
        message = ngettext(
            "Queue %(queue)s is paused, and %(number)s task is waiting.",
            "Queue %(queue)s is paused, and %(number)s tasks are waiting.",
            queue.ready,
        )
        return AttentionItem("paused", "warning", message % names, queue.paused_at, **about)  # type: ignore[arg-type]
    waited = _seconds_since(facts, queue.ready_since) if queue.ready_since else 0.0
    problem = queue_problem(waited, is_served=_is_served(facts, queue.backend, queue.queue))
    if problem == "unserved":
        message = ngettext(
            "No worker serves queue %(queue)s, and %(number)s task is ready.",
            "No worker serves queue %(queue)s, and %(number)s tasks are ready.",
            queue.ready,
        )
        return AttentionItem("unserved", "harm", message % names, queue.ready_since, **about)  # type: ignore[arg-type]
    if problem == "behind":
        message = _("Queue %(queue)s is behind: %(number)s ready, the oldest for %(span)s; %(trend)s.")
        message %= {**names, "span": format_duration(waited), "trend": _describe_trend(queue.queue, facts, waited)}
        return AttentionItem("behind", "harm", message, queue.ready_since, **about)  # type: ignore[arg-type]
    return None


def _describe_trend(queue: str, facts: Facts, waited: float) -> str:
    """Say whether the wait is growing, compared with the median wait of the last 5 minutes."""
    lately = facts.lately.queues.get(queue) if facts.lately else None
    usual = lately.latency(0.5) if lately else None
    if usual is None:
        return _("no task was claimed in the last 5 minutes")
    if waited > 1.2 * usual:
        return _("the wait is growing")
    return _("the wait is shrinking") if waited < 0.8 * usual else _("the wait is stable")


def _is_served(facts: Facts, backend: str, queue: str) -> bool:
    return facts.workers is None or any(worker.serves(backend, queue) for worker in facts.workers)


def _check_held_tasks(facts: Facts) -> Iterator[AttentionItem]:
    levels: dict[str, Level] = {"held_unserved": "harm", "limit_paused": "notice", "keys_paused": "notice"}
    for each in facts.held_tasks or ():
        for seen in held_problems.find_held_problems(each, facts.now, partial(_is_served, facts, each.backend)):
            level, about = levels.get(seen.reason, "warning"), (seen.backend, seen.queue, seen.function)
            yield AttentionItem(
                seen.reason, level, held_problems.describe_problem(seen), seen.depth.since, *about, seen.depth.number
            )


class _Failure(NamedTuple):
    """A function with many failed runs in a period."""

    function: str
    tally: Tally
    range: Range
    #: The function's runs in the last 5 minutes, or in the whole period if those could not be read.
    lately: Tally

    @property
    def is_over(self) -> bool:
        """Whether few or none of its recent runs failed."""
        return self.lately.failure_share < FAILED_SHARE


def _find_failures(facts: Facts) -> Iterator[_Failure]:
    seen = set()
    for past in (facts.lately, facts.past):
        for function, tally in (past.functions if past else {}).items():
            if past and function not in seen and failure_level(tally.failed, tally.completed):
                seen.add(function)
                lately = facts.lately.functions.get(function, Tally()) if facts.lately else tally
                yield _Failure(function, tally, past.range, lately)


def _check_current_failures(facts: Facts) -> Iterator[AttentionItem]:
    for failure in _find_failures(facts):
        if not failure.is_over:
            message = _("%(function)s is failing: %(failed)s of %(runs)s runs (%(share)s) in %(range)s.")
            yield _failure_item(failure, message, _failure_severity(failure.tally))


def _check_past_failures(facts: Facts) -> Iterator[AttentionItem]:
    """Report functions that failed earlier in the period.

    If a function has succeeded recently, the item is only a notice. Otherwise the function may still be broken.
    """
    for failure in _find_failures(facts):
        if failure.is_over:
            message = _(
                "%(function)s failed: %(failed)s of %(runs)s runs (%(share)s) in %(range)s, "
                "%(lately)s in the last 5 minutes."
            )
            has_run = failure.lately.completed > 0
            yield _failure_item(failure, message, "notice" if has_run else _failure_severity(failure.tally))


def _failure_severity(tally: Tally) -> Level:
    return failure_level(tally.failed, tally.completed) or "warning"


def _failure_item(failure: _Failure, sentence: str, level: Level) -> AttentionItem:
    function, tally, lately = failure.function, failure.tally, failure.lately
    message = sentence % {
        "function": isolate_name(function),
        "failed": format_number(tally.failed),
        "runs": format_number(tally.completed + tally.failed),
        "share": f"{tally.failure_share:.0%}",
        "range": describe_range(failure.range),
        "lately": _("%(done)s of %(of)s")
        % {"done": format_number(lately.failed), "of": format_number(lately.completed + lately.failed)},
    }
    return AttentionItem("failing", level, message, tally.failing_since, function=function, number=tally.failed)


def _check_dead_tasks(facts: Facts) -> Iterator[AttentionItem]:
    if not facts.died:
        return
    number = sum(each.number for each in facts.died)
    more = "+" if number >= DEPTH_LIMIT else ""
    named = _join_names([f"{isolate_name(each.function)} {format_number(each.number)}{more}" for each in facts.died])
    message = ngettext(
        "%(number)s task died in %(range)s and is still dead: %(named)s.",
        "%(number)s tasks died in %(range)s and are still dead: %(named)s.",
        number,
    ) % {
        "number": format_capped_count(number, DEPTH_LIMIT),
        "range": describe_range(facts.range),
        "named": named,
    }
    only = facts.died[0].function if len(facts.died) == 1 else ""
    yield AttentionItem(
        "dead", "warning", message, min(each.first for each in facts.died), function=only, number=number
    )


def _check_missing_workers(facts: Facts) -> Iterator[AttentionItem]:
    for kind, words in _MISSING_WORKER_MESSAGES.items():
        gone = [worker for worker in facts.workers or () if worker.status == kind]
        if not gone:
            continue
        gone.sort(key=lambda worker: worker.heartbeat_at, reverse=True)
        named = _join_names([_worker_label(worker, facts) for worker in gone])
        message = words(len(gone)) % {"number": len(gone), "named": named}
        yield AttentionItem(kind, "warning", message, min(worker.heartbeat_at for worker in gone), number=len(gone))


def _join_names(names: Sequence[str]) -> str:
    """The first three names, and whether there are more."""
    named = ", ".join(names[:3])
    return _("%s and others") % named if len(names) > 3 else named


def _worker_label(worker: WorkerInfo, facts: Facts) -> str:
    """The name of a worker, with host and pid if another one has the same name."""
    namesakes = sum(other.name == worker.name for other in facts.workers or ())
    return (
        isolate_name(worker.name)
        if namesakes < 2
        else f"{isolate_name(worker.name)} ({isolate_name(worker.host)}:{worker.pid})"
    )


#: Sentences about workers that stopped without notice.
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
        what = {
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
        yield AttentionItem("snapshot", "warning", message % {"what": what}, holder.since)


def _check_suspects(facts: Facts) -> Iterator[AttentionItem]:
    if number := facts.standing.suspects if facts.standing else 0:
        message = ngettext(
            "%(number)s pending task was running when a worker died, and may have killed it.",
            "%(number)s pending tasks were running when a worker died, and may have killed it.",
            number,
        )
        yield AttentionItem(
            "suspects", "notice", message % {"number": format_capped_count(number, COUNT_LIMIT)}, None, number=number
        )


def _check_retries(facts: Facts) -> Iterator[AttentionItem]:
    number = sum(queue.retries for queue in facts.waiting or ())
    times = [queue.next_retry for queue in facts.waiting or () if queue.next_retry]
    if number and times:
        message = ngettext(
            "%(number)s failed task is waiting for a retry, due in %(span)s.",
            "%(number)s failed tasks are waiting for a retry. The first is due in %(span)s.",
            number,
        )
        message %= {
            "number": format_number(number),
            "span": format_duration(max((min(times) - facts.now).total_seconds(), 0)),
        }
        yield AttentionItem("retries", "notice", message, None, number=number)


def _check_schedules(facts: Facts) -> Iterator[AttentionItem]:
    served = {worker.backend for worker in facts.workers or () if worker.status == "alive"}
    for seen in facts.agenda.troubled if facts.agenda else ():
        if seen.reason != "late" or facts.workers is not None:
            yield schedule_problem_item(seen, served)


def schedule_problem_item(seen: schedules.ScheduleProblem, served: Collection[str]) -> AttentionItem:
    """The item for schedules that need attention.

    Args:
        served: the backends that have a worker.
    """
    is_late = seen.reason == "late"
    remedy = _REMEDIES[schedules.diagnose_late_schedule(seen, served) if is_late else seen.reason]()
    message = f"{_SCHEDULE_MESSAGES[seen.reason](seen.number)} {remedy}" % {
        "name": isolate_name(seen.name),
        "function": isolate_name(seen.function),
        "number": format_number(seen.number),
        "skipped": format_number(seen.skipped),
    }
    kind: Any = f"schedule_{seen.reason}"
    level: Level = "harm" if is_late else "warning"
    return AttentionItem(kind, level, message, seen.since, seen.backend, function=seen.function, number=seen.number)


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
}
_REMEDIES: dict[str, Callable[[], str]] = {
    "no_worker": lambda: _("No worker is alive: start one."),
    "failed": lambda: _("A worker could not start it. The reason is in the worker's log."),
    "no_function": lambda: _("%(function)s does not exist in this code: deploy it, or remove the schedule."),
    "workers": lambda: _("Workers are running. Check their logs to see whether they have %(function)s."),
    "skipping": lambda: _("Check what the task is waiting for, or run the schedule less often."),
    "dead": lambda: _("Fix the cause, and retry them."),
}


def _check_unsubscribed_topics(facts: Facts) -> Iterator[AttentionItem]:
    for seen in facts.agenda.unheard if facts.agenda else ():
        message = _("Topic %(topic)s has no subscribers. Add one, or stop publishing to it.")
        yield AttentionItem(
            "unheard", "notice", message % {"topic": isolate_name(seen.topic)}, seen.published_at, seen.backend
        )


_OVERFLOW_MESSAGES: dict[Kind, Callable[[int], str]] = {
    "no_workers": lambda more: ngettext("%s more backend has no worker.", "%s more backends have no worker.", more),
    "unserved": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "behind": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "paused": lambda more: ngettext("%s more queue needs attention.", "%s more queues need attention.", more),
    "failing": lambda more: ngettext("%s more function is failing.", "%s more functions are failing.", more),
    **dict.fromkeys(
        ("schedule_late", "schedule_skipping", "schedule_dead"),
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
    "unheard": lambda more: ngettext("%s more topic has no subscriber.", "%s more topics have no subscriber.", more),
    "snapshot": lambda more: ngettext("%s more holds an old snapshot.", "%s more hold old snapshots.", more),
}


def describe_range(range_: Range) -> str:
    """Name a period in a sentence."""
    return {
        "5m": _("the last 5 minutes"),
        "1h": _("the last hour"),
        "24h": _("the last 24 hours"),
        "7d": _("the last 7 days"),
    }[range_.name]


def _format_ready_count(queue: QueueBacklog) -> str:
    return f"{format_number(queue.ready)}+" if queue.is_capped else format_number(queue.ready)


def _seconds_since(facts: Facts, since: datetime) -> float:
    return (facts.now - since) / timedelta(seconds=1)
