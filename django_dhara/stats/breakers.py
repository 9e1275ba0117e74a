"""Decides when a breaker needs attention, and which other problems are only effects of its outage."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.database.sql import Execute, array, can_use_table
from django_dhara.humanize import format_duration, format_number, isolate_name
from django_dhara.limits import breakers
from django_dhara.limits.keys import split_line
from django_dhara.states import EXPECTED
from django_dhara.stats import current
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.stats.endings import Ended
    from django_dhara.stats.limit_backlog import Backlog, Line
    from django_dhara.stats.limits import LimitsSummary, LimitState

#: A key is still reported for a moment after it closes, so that checks see one that keeps opening briefly.
JUST_CLOSED = timedelta(seconds=20)
#: A key that reopens within `FLAPPING` is flapping, and its incident lasts until it has been closed for that long.
MINUTE, FLAPPING, HOUR = timedelta(minutes=1), timedelta(minutes=30), timedelta(hours=1)

#: SQL for whether the last error of the row `task` counts for a breaker with `per`.
IS_MARKED = f"(starts_with(task.error_fingerprint, '{EXPECTED}') AND strpos(task.line, E'\\t') > 0) IS TRUE"
#: Placeholders for `with_outages()`: whether a breaker accounts for the failed `run` of `task`, or for its delay.
IS_OUTAGE, WAS_HELD = "false /* is outage */", "false /* was held */"
ENDED_IN_OUTAGE = f"""EXISTS (SELECT FROM (
    SELECT error_class, started_at FROM dhara_attempt WHERE task_id = task.id ORDER BY id DESC LIMIT 1) AS run
    WHERE {IS_OUTAGE})"""
_KEYS = f"""({IS_MARKED} OR EXISTS (SELECT FROM dhara_breaker
    WHERE key = ANY (string_to_array(task.line, E'\\n')) AND backend = task.backend AND ({{}}) OFFSET 0))"""
# A streak gets two minutes for each of its tasks to open the key, before its errors are reported as usual.
_IS_OUTAGE = """(error_classes || '["django_dhara.errors.TaskTimeout"]') ? run.error_class AND (
    strpos(key, E'\\t') > 0 OR opened_at IS NOT NULL OR run.started_at < closed_at
    OR (strpos(streak::text, task.id::text) > 0
        AND failing_since > statement_timestamp() - jsonb_array_length(streak) * interval '2 min'))"""


def with_outages(execute: Execute, statement: str) -> str:
    """Fill in a statement's placeholders, if there are breakers."""
    if not (registry.breakers and can_use_table(execute, "dhara_breaker")):
        return statement
    was_held = _KEYS.format("opened_at IS NOT NULL OR closed_at > task.enqueued_at")
    return statement.replace(IS_OUTAGE, _KEYS.format(_IS_OUTAGE)).replace(WAS_HELD, was_held)


class Outage(NamedTuple):
    """The keys of one breaker that have recently failed."""

    limit: LimitState
    open_keys: int
    failing_keys: int
    opened_at: datetime | None
    closed_at: datetime | None
    probe_at: datetime | None
    error_class: str | None
    #: Whether tasks are running or will soon be due, so that a key can close, or one has failed within the hour.
    is_in_use: bool
    #: If most of the keys in use fail together: since when, and how many.
    most_since: datetime | None = None
    most_keys: int = 0

    def is_recent(self, now: datetime, span: timedelta = HOUR) -> bool:
        """Return whether the whole service is down, or has been within `span`."""
        if self.limit.rule.per:
            return self.most_since is not None
        return bool(self.opened_at or (self.closed_at and now - self.closed_at < span))


_OUTAGES = """/* dhara:stats_breakers */
SELECT split_part(key, E'\\t', 1), strpos(key, E'\\t') > 0, count(opened_at), count(failing_since), min(opened_at),
       max(closed_at), min(due_at), mode() WITHIN GROUP (ORDER BY error_classes ->> 0) FILTER (WHERE streak <> '[]'),
       max(kept_until) > statement_timestamp() + %(kept)s - interval '1 hour'
FROM dhara_breaker WHERE backend = %(backend)s GROUP BY 1, 2 ORDER BY 1
"""
#: Looks for a time since which 2 keys have opened or 10 have begun to fail, and fewer other keys have had a success.
#: - `start`: a few dozen candidates. A failure can take longer than a success, so successes count from `since`.
#: - `sample`: the keys of the newest successes.
#: - `missed`: the successes that the sample lacks. Those before the failures began may have had the same keys, so they
#:   count only if they outnumber the waiting tasks, and not once the incident has been announced.
#: - `share`: how many of those had a key of their own, by the Good-Turing estimate. The keys in use change over the
#:   day, so an incident that is over an hour old is only announced if it holds without this estimate.
_MOST_KEYS = """/* dhara:stats_failing_keys */
WITH failing AS MATERIALIZED (
    SELECT key, failing_since, row_number() OVER newest AS keys, count(opened_at) OVER newest AS open FROM dhara_breaker
    WHERE backend = %(backend)s AND starts_with(key, %(prefix)s) AND failing_since IS NOT NULL
    WINDOW newest AS (ORDER BY failing_since DESC, key)),
start AS MATERIALIZED (
    SELECT min(failing_since) AS at, min(failing_since) - interval '3 min' AS since, max(keys) AS keys,
           min(failing_since) >= (SELECT min((known ->> 'since')::timestamptz)
                                  FROM dhara_alert_state, jsonb_array_elements(incidents -> 'announced') AS known
                                  WHERE known @> %(incident)s::jsonb) AS is_announced
    FROM failing WHERE (keys >= 10 OR open >= 2) AND failing_since <= statement_timestamp() - interval '1 min'
    GROUP BY floor(5 * ln(keys))),
sample AS MATERIALIZED (
    SELECT finished_at, key NOT IN (SELECT key FROM failing) AS works,
           lag(finished_at, 1, 'infinity') OVER own = 'infinity' AS is_last, lead(finished_at) OVER own AS previous
    FROM (SELECT backend, line, finished_at FROM dhara_task WHERE state = 'COMPLETED' AND finished_at IS NOT NULL
          ORDER BY finished_at DESC LIMIT 5000) AS task, unnest(string_to_array(line, E'\\n')) AS key
    WHERE backend = %(backend)s AND starts_with(key, %(prefix)s)
    WINDOW own AS (PARTITION BY key ORDER BY finished_at DESC)),
runs AS MATERIALIZED (
    SELECT minute, minute + interval '1 min' * span AS until, sum(completed) AS completed FROM (
        SELECT minute, 1 AS span, backend, function, completed FROM dhara_minute UNION ALL
        SELECT start, CASE WHEN start < statement_timestamp() - interval '1 day' THEN 120 ELSE 15 END, backend,
               function, completed FROM dhara_quarter) AS period
    WHERE backend = %(backend)s AND function = ANY (%(functions)s::text[]) GROUP BY minute, span)
SELECT at, keys FROM start, LATERAL (
    SELECT count(*) AS sampled, count(*) FILTER (WHERE works AND is_last) AS seen,
           avg((works AND is_last AND (previous >= since) IS NOT TRUE)::int)
               FILTER (WHERE is_announced OR at > statement_timestamp() - interval '1 hour') AS share
    FROM sample WHERE finished_at >= since) AS found, LATERAL (
    SELECT greatest(sum(completed) FILTER (WHERE minute >= at), sampled,
                    sum(completed) FILTER (WHERE is_announced IS NOT TRUE) - %(waiting)s::bigint) - sampled AS missed
    FROM runs WHERE until > since) AS counted
WHERE keys > seen + missed * coalesce(share, 1) ORDER BY keys DESC LIMIT 1
"""


def read_outages(execute: Execute, backend: str, survey: LimitsSummary, due: Sequence[Backlog]) -> Iterator[Outage]:
    """`due` are the backlogs that are due and not paused."""
    declared = {(limit.name, bool(limit.rule.per)): limit for limit in survey.limits if limit.rule.give_up_after}
    if not (declared and can_use_table(execute, "dhara_breaker")):
        return
    soon = current.read_time(execute) + 2 * HOUR
    waiting = [*due, *(each for each in survey.backlogs if not each.depth.since and each.lines[0].run_at < soon)]
    for name, has_per, *row, has_failed in execute(_OUTAGES, {"backend": backend, "kept": breakers.KEEP_FAILING}):
        if limit := declared.get((name, has_per)):
            has_tasks = limit.whole.running or any(name in each.names for each in waiting)
            is_in_use = has_tasks or (has_failed and not limit.whole.change.pause)
            most = _find_most_keys(execute, limit) if is_in_use and row[1] >= 2 else ()
            fields: list[Any] = [*row, bool(is_in_use), *most]
            yield Outage(limit, *fields)


def _find_most_keys(execute: Execute, limit: LimitState) -> Sequence[Any]:
    key = json.dumps(["keys_open", limit.backend, "", "", limit.name])
    incident = json.dumps({"key": key, "kind": "keys_failing", "ended_at": None})
    parameters = {"backend": limit.backend, "prefix": f"{limit.name}\t", "functions": array(limit.functions)}
    waiting = None if limit.whole.waiting.is_capped else limit.whole.waiting.number
    return next(iter(execute(_MOST_KEYS, {**parameters, "incident": incident, "waiting": waiting})), ())


def find_held_lines(execute: Execute, backend: str, lines: Sequence[Line]) -> set[str]:
    """Return the lines with a key that is open or recovering, or has closed within the last hour."""
    now, states = breakers.read(execute, backend, {key for line in lines for key in split_line(line.text)})
    keys = {
        key for key, each in states.items()
        if each.opened_at or each.permits_at(now) or (each.closed_at and now - each.closed_at < HOUR)
    }  # fmt: skip
    return {line.text for line in lines if not keys.isdisjoint(split_line(line.text))}


def describe(outage: Outage, now: datetime) -> str:
    """Describe a breaker that is open, or has just been, or has failing keys."""
    seconds = (now - (outage.most_since or outage.opened_at or now)).total_seconds()
    values = {"name": isolate_name(outage.limit.name), "span": format_duration(seconds)}
    values["number"] = format_number(outage.most_keys or outage.open_keys)
    if outage.most_since:
        text = _("Most keys of the breaker %(name)s that are in use are failing: %(number)s in the last %(span)s.")
    elif outage.limit.rule.per:
        return ngettext(
            "%(number)s key of the breaker %(name)s is open.",
            "%(number)s keys of the breaker %(name)s are open.",
            outage.open_keys,
        ) % values  # fmt: skip
    elif not outage.opened_at:
        return _("The breaker %(name)s was open, and has just closed.") % values
    elif not outage.is_in_use:
        return _("The breaker %(name)s is still open, but has no task to find out if its service is back.") % values
    else:
        text = _("The breaker %(name)s has been open for %(span)s, and no probe has succeeded.")
    waiting, error = outage.limit.whole.waiting, isolate_name((outage.error_class or "").removeprefix("builtins."))
    parts = [text % values, ngettext("Error: %s.", "Errors: %s.", 1) % error]
    parts.append(ngettext("%s task is held.", "%s tasks are held.", waiting.number) % waiting.shown)
    if outage.probe_at and not outage.most_since:
        pause = format_duration(max((outage.probe_at - now).total_seconds(), 0))
        parts.append(
            _("The next probe is due in %s.") % pause
            if outage.probe_at > now
            else _("The next due task will be a probe.")
        )
    return " ".join(parts)


def describe_end(ended: Ended) -> str:
    outages = [each for held in ended.held if held.backend == ended.backend for each in held.outages]
    outage = next((each for each in outages if each.limit.name == ended.subject), None)
    if outage and not (outage.limit.rule.per or outage.opened_at):
        return _("The breaker %s has closed, because a probe has succeeded.") % ended.name
    if outage and outage.limit.rule.per and (outage.is_in_use or not outage.failing_keys):
        text = _("The breaker %(name)s has no open keys. Keys that have yet to recover: %(number)s.")
        return text % {"name": ended.name, "number": format_number(outage.failing_keys)}
    return _("The breaker %s has no task to find out if its service is back.") % ended.name
