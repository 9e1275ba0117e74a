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

from django_dhara.humanize import capped, grouped, isolated, span
from django_dhara.stats import held_problems, schedules
from django_dhara.stats.aggregates import History, Range, Tally
from django_dhara.stats.current import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    DeadTasks,
    SnapshotHolder,
    StatusCounts,
    Waiting,
    WorkerSeen,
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
NAMED = 5


@dataclass(frozen=True, slots=True)
class Item:
    """Something that needs attention."""

    kind: Kind
    level: Level
    #: In the active language. Names are wrapped in Unicode bidi isolates; see `humanize.plain`.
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
    waiting: Sequence[Waiting] | None
    workers: Sequence[WorkerSeen] | None
    died: Sequence[DeadTasks] | None
    holders: Sequence[SnapshotHolder] | None
    #: The last 5 minutes, which show whether a problem continues.
    lately: History | None
    agenda: schedules.ScheduleOverview | None = None
    held_tasks: Sequence[held_problems.Held] | None = None


def attention(facts: Facts) -> list[Item]:
    """Return what needs attention, the worst first."""
    found: list[Item] = []
    looks = (_queues, _failing, _failed, _dead, _held, _schedules, _gone, _snapshots, _suspects, _retries, _unheard)
    for look in looks:
        items = sorted(look(facts), key=lambda item: (_LEVELS.index(item.level), item.since or facts.now))
        found.extend(_few(items))
    return sorted(found, key=lambda item: _LEVELS.index(item.level))


_LEVELS: tuple[Level, ...] = ("harm", "warning", "notice")


def _few(items: list[Item]) -> Iterator[Item]:
    """Yield the worst items of a kind, and then one item that says how many more there are."""
    yield from items[:NAMED]
    if (more := len(items) - NAMED) > 0:
        last = items[NAMED]
        yield replace(last, sentence=_MORE[last.kind](more) % more, queue="", function="", number=more)


def _queues(facts: Facts) -> Iterator[Item]:
    alone = _without_workers(facts)
    yield from alone.values()
    for queue in facts.waiting or ():
        item = _queue(queue, facts)
        if item and (item.kind == "paused" or queue.backend not in alone):
            yield item


def _without_workers(facts: Facts) -> dict[str, Item]:
    """An item for each backend that has ready tasks but no running worker."""
    found: dict[str, Item] = {}
    if facts.workers is None or facts.waiting is None:
        return found
    for backend in {queue.backend for queue in facts.waiting} - {
        w.backend for w in facts.workers if w.status == "alive"
    }:
        queues = [queue for queue in facts.waiting if queue.backend == backend and not queue.paused_at]
        since = min((queue.ready_since for queue in queues if queue.ready_since), default=None)
        ready = sum(queue.ready for queue in queues)
        if since and queue_problem(_seconds(facts, since), is_served=False):
            told = ngettext(
                "No worker is alive, and %(number)s task is ready.",
                "No worker is alive, and %(number)s tasks are ready.",
                ready,
            ) % {"number": capped(ready, COUNT_LIMIT)}
            found[backend] = Item("no_workers", "harm", told, since, backend, number=ready)
    return found


def _queue(queue: Waiting, facts: Facts) -> Item | None:
    names = {"queue": isolated(queue.queue), "number": _depth(queue)}
    about = {"backend": queue.backend, "queue": queue.queue, "number": queue.ready}
    if queue.paused_at:
        if queue.in_line and not queue.ready:
            told = _("Queue %(queue)s is paused, and tasks under limits are waiting.") % names
            return Item("paused", "warning", told, queue.paused_at, queue.backend, queue.queue, number=queue.in_line)
        if not queue.ready:
            told = _("Queue %(queue)s is paused. None of its tasks is due.") % names
            return Item("paused", "notice", told, queue.paused_at, **about)  # type: ignore[arg-type]
        told = ngettext(
            "Queue %(queue)s is paused, and %(number)s task is waiting.",
            "Queue %(queue)s is paused, and %(number)s tasks are waiting.",
            queue.ready,
        )
        return Item("paused", "warning", told % names, queue.paused_at, **about)  # type: ignore[arg-type]
    waited = _seconds(facts, queue.ready_since) if queue.ready_since else 0.0
    problem = queue_problem(waited, is_served=_is_served(facts, queue.backend, queue.queue))
    if problem == "unserved":
        told = ngettext(
            "No worker serves queue %(queue)s, and %(number)s task is ready.",
            "No worker serves queue %(queue)s, and %(number)s tasks are ready.",
            queue.ready,
        )
        return Item("unserved", "harm", told % names, queue.ready_since, **about)  # type: ignore[arg-type]
    if problem == "behind":
        told = _("Queue %(queue)s is behind: %(number)s ready, the oldest for %(span)s; %(trend)s.")
        told %= {**names, "span": span(waited), "trend": _trend(queue.queue, facts, waited)}
        return Item("behind", "harm", told, queue.ready_since, **about)  # type: ignore[arg-type]
    return None


def _trend(queue: str, facts: Facts, waited: float) -> str:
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


def _held(facts: Facts) -> Iterator[Item]:
    levels: dict[str, Level] = {"held_unserved": "harm", "limit_paused": "notice", "keys_paused": "notice"}
    for each in facts.held_tasks or ():
        for seen in held_problems.holdups(each, facts.now, partial(_is_served, facts, each.backend)):
            level, about = levels.get(seen.reason, "warning"), (seen.backend, seen.queue, seen.function)
            yield Item(seen.reason, level, held_problems.sentence(seen), seen.depth.since, *about, seen.depth.number)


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


def _failures(facts: Facts) -> Iterator[_Failure]:
    seen = set()
    for past in (facts.lately, facts.past):
        for function, tally in (past.functions if past else {}).items():
            if past and function not in seen and failure_level(tally.failed, tally.completed):
                seen.add(function)
                lately = facts.lately.functions.get(function, Tally()) if facts.lately else tally
                yield _Failure(function, tally, past.range, lately)


def _failing(facts: Facts) -> Iterator[Item]:
    for failure in _failures(facts):
        if not failure.is_over:
            told = _("%(function)s is failing: %(failed)s of %(runs)s runs (%(share)s) in %(range)s.")
            yield _failure(failure, told, _level(failure.tally))


def _failed(facts: Facts) -> Iterator[Item]:
    """Report functions that failed earlier in the period.

    If a function has succeeded recently, the item is only a notice. Otherwise the function may still be broken.
    """
    for failure in _failures(facts):
        if failure.is_over:
            told = _(
                "%(function)s failed: %(failed)s of %(runs)s runs (%(share)s) in %(range)s, "
                "%(lately)s in the last 5 minutes."
            )
            has_run = failure.lately.completed > 0
            yield _failure(failure, told, "notice" if has_run else _level(failure.tally))


def _level(tally: Tally) -> Level:
    return failure_level(tally.failed, tally.completed) or "warning"


def _failure(failure: _Failure, sentence: str, level: Level) -> Item:
    function, tally, lately = failure.function, failure.tally, failure.lately
    told = sentence % {
        "function": isolated(function),
        "failed": grouped(tally.failed),
        "runs": grouped(tally.completed + tally.failed),
        "share": f"{tally.failure_share:.0%}",
        "range": in_words(failure.range),
        "lately": _("%(done)s of %(of)s")
        % {"done": grouped(lately.failed), "of": grouped(lately.completed + lately.failed)},
    }
    return Item("failing", level, told, tally.failing_since, function=function, number=tally.failed)


def _dead(facts: Facts) -> Iterator[Item]:
    if not facts.died:
        return
    number = sum(each.number for each in facts.died)
    more = "+" if number >= DEPTH_LIMIT else ""
    named = _listed([f"{isolated(each.function)} {grouped(each.number)}{more}" for each in facts.died])
    told = ngettext(
        "%(number)s task died in %(range)s and is still dead: %(named)s.",
        "%(number)s tasks died in %(range)s and are still dead: %(named)s.",
        number,
    ) % {
        "number": capped(number, DEPTH_LIMIT),
        "range": in_words(facts.range),
        "named": named,
    }
    only = facts.died[0].function if len(facts.died) == 1 else ""
    yield Item("dead", "warning", told, min(each.first for each in facts.died), function=only, number=number)


def _gone(facts: Facts) -> Iterator[Item]:
    for kind, words in _GONE.items():
        gone = [worker for worker in facts.workers or () if worker.status == kind]
        if not gone:
            continue
        gone.sort(key=lambda worker: worker.heartbeat_at, reverse=True)
        named = _listed([_worker_label(worker, facts) for worker in gone])
        told = words(len(gone)) % {"number": len(gone), "named": named}
        yield Item(kind, "warning", told, min(worker.heartbeat_at for worker in gone), number=len(gone))


def _listed(names: Sequence[str]) -> str:
    """The first three names, and whether there are more."""
    named = ", ".join(names[:3])
    return _("%s and others") % named if len(names) > 3 else named


def _worker_label(worker: WorkerSeen, facts: Facts) -> str:
    """The name of a worker, with host and pid if another one has the same name."""
    namesakes = sum(other.name == worker.name for other in facts.workers or ())
    return isolated(worker.name) if namesakes < 2 else f"{isolated(worker.name)} ({isolated(worker.host)}:{worker.pid})"


#: Sentences about workers that stopped without notice.
_GONE: dict[Literal["late", "lost"], Callable[[int], str]] = {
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


def _snapshots(facts: Facts) -> Iterator[Item]:
    for holder in facts.holders or ():
        what = {
            "session": _("Session %(name)s of %(user)s (process %(pid)s)"),
            "prepared": _("Prepared transaction %(name)s of %(user)s"),
            "slot": _("Replication slot %(name)s"),
        }[holder.kind] % {"name": isolated(holder.name or "?"), "user": isolated(holder.user), "pid": holder.pid}
        told = _("%(what)s holds an old snapshot. Until it ends, dead rows cannot be removed, and claims get slower.")
        yield Item("snapshot", "warning", told % {"what": what}, holder.since)


def _suspects(facts: Facts) -> Iterator[Item]:
    if number := facts.standing.suspects if facts.standing else 0:
        told = ngettext(
            "%(number)s pending task was running when a worker died, and may have killed it.",
            "%(number)s pending tasks were running when a worker died, and may have killed it.",
            number,
        )
        yield Item("suspects", "notice", told % {"number": capped(number, COUNT_LIMIT)}, None, number=number)


def _retries(facts: Facts) -> Iterator[Item]:
    number = sum(queue.retries for queue in facts.waiting or ())
    times = [queue.next_retry for queue in facts.waiting or () if queue.next_retry]
    if number and times:
        told = ngettext(
            "%(number)s failed task is waiting for a retry, due in %(span)s.",
            "%(number)s failed tasks are waiting for a retry. The first is due in %(span)s.",
            number,
        )
        told %= {"number": grouped(number), "span": span(max((min(times) - facts.now).total_seconds(), 0))}
        yield Item("retries", "notice", told, None, number=number)


def _schedules(facts: Facts) -> Iterator[Item]:
    served = {worker.backend for worker in facts.workers or () if worker.status == "alive"}
    for seen in facts.agenda.troubled if facts.agenda else ():
        if seen.reason != "late" or facts.workers is not None:
            yield of_schedules(seen, served)


def of_schedules(seen: schedules.ScheduleProblem, served: Collection[str]) -> Item:
    """The item for schedules that need attention.

    Args:
        served: the backends that have a worker.
    """
    is_late = seen.reason == "late"
    remedy = _REMEDIES[schedules.cause(seen, served) if is_late else seen.reason]()
    told = f"{_SCHEDULES[seen.reason](seen.number)} {remedy}" % {
        "name": isolated(seen.name),
        "function": isolated(seen.function),
        "number": grouped(seen.number),
        "skipped": grouped(seen.skipped),
    }
    kind: Any = f"schedule_{seen.reason}"
    level: Level = "harm" if is_late else "warning"
    return Item(kind, level, told, seen.since, seen.backend, function=seen.function, number=seen.number)


_SCHEDULES: dict[str, Callable[[int], str]] = {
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


def _unheard(facts: Facts) -> Iterator[Item]:
    for seen in facts.agenda.unheard if facts.agenda else ():
        told = _("Topic %(topic)s has no subscribers. Add one, or stop publishing to it.")
        yield Item("unheard", "notice", told % {"topic": isolated(seen.topic)}, seen.published_at, seen.backend)


_MORE: dict[Kind, Callable[[int], str]] = {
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


def in_words(range_: Range) -> str:
    """Name a period in a sentence."""
    return {
        "5m": _("the last 5 minutes"),
        "1h": _("the last hour"),
        "24h": _("the last 24 hours"),
        "7d": _("the last 7 days"),
    }[range_.name]


def _depth(queue: Waiting) -> str:
    return f"{grouped(queue.ready)}+" if queue.is_capped else grouped(queue.ready)


def _seconds(facts: Facts, since: datetime) -> float:
    return (facts.now - since) / timedelta(seconds=1)
