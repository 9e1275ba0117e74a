"""Decides which held tasks need attention. The overview, the doctor and the metrics all use these rules."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.database import tuning
from django_dhara.database.link_sql import DEAD
from django_dhara.database.sql import Execute, array
from django_dhara.flows.explain import OldestTask, find_oldest
from django_dhara.humanize import format_number, isolate_name
from django_dhara.limits import rules
from django_dhara.limits.keys import make_limit_key, split_line
from django_dhara.models import PAUSED
from django_dhara.stats import breakers, current, limits
from django_dhara.stats.aggregates import LIMIT_SECONDS
from django_dhara.stats.limit_backlog import Backlog, Depth, Line, sum_depths
from django_dhara.stats.limits import LimitsSummary, PauseInfo
from django_dhara.stats.throttled import find_throttled
from django_dhara.tasks import registry

#: Due tasks that no worker can claim are reported after this many seconds.
UNCLAIMED_SECONDS = 60
#: It is normal for tasks with limits to wait. A backlog, or a pause with no end time, is therefore reported as a
#: problem only after this many seconds.
LONG_WAIT_SECONDS = 3600
#: These values limit the search for tasks that are blocked by a dead task. It reads up to `MAX_DEPENDENTS` dependent
#: tasks and task sets, newest first, and follows up to `PARTS` links from each of them.
MAX_DEPENDENTS, PARTS = 2_000, 1_000

Reason = Literal[
    "held_unserved", "limit_unknown", "line_behind", "pause_forgotten", "limit_paused", "keys_paused", "upstream_dead"
]


class HeldProblem(NamedTuple):
    """A group of held tasks that all need attention for the same reason; see `describe_problem`."""

    reason: Reason
    backend: str
    #: The number of affected tasks (or of keys, for "keys_paused"), and the time at which the problem began.
    depth: Depth
    queue: str = ""
    function: str = ""
    limit: str = ""
    #: The reason that the operator gave for the pause, if any.
    note: str = ""
    #: For "line_behind", the older task of a `fifo` key, if that is what the tasks are waiting for.
    oldest: OldestTask | None = None


class HeldSummary(NamedTuple):
    """A backend's limits, and the reasons why its tasks are held."""

    backend: str
    survey: LimitsSummary
    #: The backlogs with at least one task that is due and not paused. `depth.since` is when the oldest of those tasks
    #: became due.
    due: list[Backlog]
    behind_dead: list[HeldProblem]
    #: The oldest task of the `fifo` key of each line that has waited long.
    oldest: Mapping[str, OldestTask] = {}
    outages: Sequence[breakers.Outage] = ()
    #: The lines that have waited long because of a breaker.
    behind_breaker: Collection[str] = ()

    def functions_in_outage(self, now: datetime) -> set[str]:
        return {function for each in self.outages if each.is_recent(now) for function in each.limit.functions}


_BACKENDS = "/* dhara:stats_limited */ SELECT backend FROM dhara_limit UNION SELECT backend FROM dhara_override"


def read_held_summaries(alias: str, backend: str | None, with_held_tasks: Collection[str] = ()) -> list[HeldSummary]:
    """Summarize one backend or, if `backend` is None, every backend that has limits or held tasks.

    Raises:
        TooSlow: a statement takes longer than `LIMIT_SECONDS`.
    """
    with tuning.time_limit(alias, LIMIT_SECONDS, jit="off") as execute:
        backends = [backend] if backend else sorted({*with_held_tasks, *(row[0] for row in execute(_BACKENDS, {}))})
        return [read_held_summary(execute, backend_alias) for backend_alias in backends]


def read_held_summary(execute: Execute, backend: str) -> HeldSummary:
    survey = limits.summarize_limits(execute, backend)
    due = list(_due_backlogs(execute, backend, survey))
    fifo_rules = {limit.name: limit.rule for limit in survey.limits if limit.rule.fifo}
    outages = list(breakers.read_outages(execute, backend, survey, due))
    lines = _long_lines(due, current.read_time(execute)) if (fifo_rules or outages) and due else []
    oldest = find_oldest(execute, backend, fifo_rules, [line.text for line in lines if fifo_rules])
    held = breakers.find_held_lines(execute, backend, lines) if outages and lines else ()
    return HeldSummary(backend, survey, due, _count_blocked_by_dead(execute, backend), oldest, outages, held)


_PAUSED_KEYS = f"""/* dhara:stats_paused_keys */
SELECT name, value FROM dhara_override
WHERE backend = %(backend)s AND NOT is_function AND name = ANY (%(names)s::text[]) AND {PAUSED}
LIMIT {limits.MAX_KEYS}
"""


def _due_backlogs(execute: Execute, backend: str, survey: LimitsSummary) -> Iterator[Backlog]:
    names = [limit.name for limit in survey.limits if limit.paused_keys or limit.whole.change.pause]
    rows = execute(_PAUSED_KEYS, {"backend": backend, "names": array(names)}) if names else ()
    keys = {make_limit_key(*row) for row in rows}
    functions = {name for paused in survey.paused_functions for name in registry.all_names(paused.function)}
    for backlog in survey.backlogs:
        if backlog.is_queue_paused or backlog.lane.function in functions or keys & backlog.names:
            continue
        if lines := [line for line in backlog.lines if line.is_due and keys.isdisjoint(split_line(line.text))]:
            yield backlog._replace(depth=backlog.depth._replace(since=lines[0].run_at), lines=lines)


def _long_lines(lanes: list[Backlog], now: datetime) -> list[Line]:
    return [line for backlog in lanes for line in backlog.lines if _has_lasted(line.run_at, now, LONG_WAIT_SECONDS)]


_OWNER = f"SELECT owner_id FROM dhara_link WHERE status = {DEAD} AND {{}} ORDER BY owner_id DESC LIMIT 1"
#: The statement below consists of these CTEs:
#: - `owner`: the owners of DEAD links. This is a skip scan, so even a set with a million dead members needs only one
#:   index lookup.
#: - `waiting`: the waiting tasks that require their dependencies (upstreams) to succeed, grouped by upstream.
#: - `cause`: a dead task in each upstream. A link stays DEAD when its task is revived, so the task's state is checked.
_BLOCKED_BY_DEAD = f"""/* dhara:stats_behind_dead */
WITH RECURSIVE owner(id) AS (
    ({_OWNER.format("true")})
    UNION ALL
    SELECT next.* FROM owner CROSS JOIN LATERAL ({_OWNER.format("owner_id < owner.id")}) AS next
),
newest AS MATERIALIZED (SELECT id FROM owner LIMIT {MAX_DEPENDENTS}),
waiting AS (
    SELECT upstream_id, array_agg(id) AS ids FROM newest CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE status = {DEAD} AND owner_id = newest.id AND kind = 'AFTER' LIMIT {PARTS}) AS link
    WHERE (SELECT state = 'HELD' AND awaits = 'succeeded' AND backend = %(backend)s
           FROM dhara_task WHERE id = newest.id)
    GROUP BY upstream_id
),
cause AS MATERIALIZED (
    SELECT ids, dead.* FROM waiting CROSS JOIN LATERAL (
        WITH RECURSIVE part(id) AS (
            SELECT waiting.upstream_id
            UNION
            SELECT link.* FROM part CROSS JOIN LATERAL (
                SELECT upstream_id FROM dhara_link
                WHERE status = {DEAD} AND owner_id = part.id AND kind = 'PART' OFFSET 0) AS link
        )
        SELECT function, finished_at FROM (SELECT id FROM part LIMIT {PARTS}) AS few CROSS JOIN LATERAL (
            SELECT state, function, finished_at FROM dhara_task WHERE id = few.id OFFSET 0) AS task
        WHERE state = 'DEAD' LIMIT 1) AS dead
)
SELECT function, count(*), (SELECT count(*) = {MAX_DEPENDENTS} FROM newest), min(finished_at)
FROM (SELECT DISTINCT ON (id) function, finished_at FROM cause, unnest(ids) AS id ORDER BY id, finished_at) AS task
GROUP BY function ORDER BY function
"""


def _count_blocked_by_dead(execute: Execute, backend: str) -> list[HeldProblem]:
    """Count the tasks that depend directly on a dead task, grouped by the dead task's function."""
    rows = execute(_BLOCKED_BY_DEAD, {"backend": backend})
    return [HeldProblem("upstream_dead", backend, Depth(*depth), function=function) for function, *depth in rows]


def find_held_problems(held: HeldSummary, now: datetime, is_served: Callable[[str], bool]) -> Iterator[HeldProblem]:
    """Yield the groups of held tasks that need attention.

    Args:
        is_served: a function that takes a queue name and returns whether any worker claims tasks from that queue.
    """
    overdue_backlogs = [backlog for backlog in held.due if _has_lasted(backlog.depth.since, now, UNCLAIMED_SECONDS)]
    for queue in sorted({backlog.lane.queue for backlog in overdue_backlogs}):
        lanes = [backlog for backlog in overdue_backlogs if backlog.lane.queue == queue]
        if is_served(queue):
            yield from _served_queue_problems(held, now, queue, lanes)
        else:
            yield HeldProblem("held_unserved", held.backend, _total_depth(lanes), queue)
    yield from _pause_problems(held, now)
    yield from held.behind_dead


def _served_queue_problems(
    summary: HeldSummary, now: datetime, queue: str, lanes: list[Backlog]
) -> Iterator[HeldProblem]:
    """Yield the problems that affect a queue's held tasks. The queue must have at least one worker.

    Each worker registers the limits that its code defines.
    """
    undeclared_limits = rules.limits_in_code(summary.backend).keys() - {
        limit.name for limit in summary.survey.limits if limit.is_live
    }
    throttled = {function for function, *_rest in find_throttled(summary, now)}
    for function in sorted({backlog.lane.function for backlog in lanes}):
        function_backlogs = [backlog for backlog in lanes if backlog.lane.function == function]
        depth = _total_depth(function_backlogs)
        if names := {name for backlog in function_backlogs for name in backlog.names & undeclared_limits}:
            yield HeldProblem("limit_unknown", summary.backend, depth, queue, function, min(names))
        elif function not in throttled and (lines := _late_lines(summary, function_backlogs, now)):
            is_stuck = all((task := summary.oldest.get(line.text)) and task.holds_up(line.lane) for line in lines)
            oldest = summary.oldest[lines[0].text] if is_stuck else None
            yield HeldProblem("line_behind", summary.backend, depth, queue, function, oldest=oldest)


def _late_lines(summary: HeldSummary, lanes: list[Backlog], now: datetime) -> list[Line]:
    """Return the long lines that do not wait for a breaker, not even through the older task of a `fifo` key."""
    down = summary.functions_in_outage(now)
    lines = [line for line in _long_lines(lanes, now) if line.text not in summary.behind_breaker]
    return [line for line in lines if not ((task := summary.oldest.get(line.text)) and task.function in down)]


def _pause_problems(summary: HeldSummary, now: datetime) -> Iterator[HeldProblem]:
    def make_problem(pause: PauseInfo, waiting: Depth, **fields: Any) -> HeldProblem:
        is_forgotten = waiting.since and pause.until is None and _has_lasted(pause.since, now, LONG_WAIT_SECONDS)
        reason: Reason = "pause_forgotten" if is_forgotten else "limit_paused"
        return HeldProblem(reason, summary.backend, waiting._replace(since=pause.since), note=pause.reason, **fields)

    for paused_function in summary.survey.paused_functions:
        yield make_problem(paused_function.pause, paused_function.waiting, function=paused_function.function)
    for limit in summary.survey.limits:
        if limit.whole.change.pause:
            yield make_problem(limit.whole.change.pause, limit.whole.waiting, limit=limit.name)
        elif limit.paused_keys:
            yield HeldProblem("keys_paused", summary.backend, Depth(limit.paused_keys), limit=limit.name)


def _total_depth(lanes: Iterable[Backlog]) -> Depth:
    return sum_depths(backlog.depth for backlog in lanes)


def _has_lasted(since: datetime | None, now: datetime, seconds: float) -> bool:
    return since is not None and (now - since).total_seconds() >= seconds


def describe_problem(seen: HeldProblem) -> str:
    """Describe the problem in the active language."""
    name, number = isolate_name(seen.limit or seen.function or seen.queue), seen.depth.number
    if seen.reason == "keys_paused":
        message = ngettext("%(number)s key of %(name)s is paused.", "%(number)s keys of %(name)s are paused.", number)
        return message % {"number": format_number(number), "name": name}
    message = {
        "held_unserved": _("No worker serves queue %(name)s."),
        "limit_unknown": _("No live worker declares the limit %(name)s: deploy this code to the workers."),
        "line_behind": _("Tasks of %(name)s have waited for more than an hour: raise its limits, or add workers."),
        "pause_forgotten": _("%(name)s is still paused%(reason)s, with no end time."),
        "limit_paused": _("%(name)s is paused%(reason)s."),
        "upstream_dead": _("Dead tasks of %(name)s are blocking their flows: retry or delete them."),
    }[seen.reason] % {"name": name, "reason": f" ({isolate_name(seen.note)})" if seen.note else ""}
    if seen.oldest:
        message = _("Tasks of %(name)s have waited for more than an hour %(behind)s. Fix or cancel that task.")
        message %= {"name": name, "behind": seen.oldest.describe()}
    tasks = ngettext("%s task is held.", "%s tasks are held.", number) % seen.depth.shown
    return f"{message} {tasks}" if number else message
