"""Checks a database for problems, and stores the messages about them.

Workers take turns, and the state is in the database, so it does not matter how many workers there are or when they
restart. No lock is held during a check, so a frozen worker cannot stop the others.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TypeVar

from django.utils.translation import gettext as _

from django_dhara.alerts import evidence, outbox, wording
from django_dhara.alerts.incidents import LEVELS, Alert, Incident, Tracker, subject_of
from django_dhara.conf import project
from django_dhara.database import tuning
from django_dhara.database.sql import Execute
from django_dhara.humanize import isolate_name
from django_dhara.models import AlertState
from django_dhara.stats import breakers, overview_data, recovery
from django_dhara.stats.aggregates import LIMIT_SECONDS, RANGES
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.catalog import KEYS_PAUSED, TYPES
from django_dhara.stats.current import DEPTH_LIMIT
from django_dhara.stats.overview_data import Overview
from django_dhara.stats.problems.checks import find_each_problem
from django_dhara.telemetry import log_lines

_Result = TypeVar("_Result")

_LEVELS = dict(zip((CRITICAL, "warning", "notice"), LEVELS, strict=True))

# With ON CONFLICT alone, each worker whose turn it is not would lock the row, and so write to the disk.
_TAKE_TURN = """/* dhara:alert_turn */
INSERT INTO dhara_alert_state AS state (id, checked_at, incidents) SELECT 1, statement_timestamp(), '{}'
WHERE NOT EXISTS (
    SELECT FROM dhara_alert_state WHERE checked_at > statement_timestamp() - make_interval(secs => %(pause)s))
ON CONFLICT (id) DO UPDATE SET checked_at = excluded.checked_at
WHERE state.checked_at <= statement_timestamp() - make_interval(secs => %(pause)s)
RETURNING true
"""


def take_turn(execute: Execute, pause: float) -> bool:
    """Begin a turn, unless the last one began less than `pause` ago. Return whether one has begun."""
    return bool(execute(_TAKE_TURN, {"pause": pause}))


def check(database: str) -> None:
    """Look for problems, and store a message for each channel if any has begun or ended."""
    # Use the time of the latest turn. If this process was frozen, its own turn is older than the state that it reads.
    state, turn = AlertState.objects.using(database).values_list("incidents", "checked_at").get()
    settings, overview = project.read_with_fallbacks(), overview_data.overview(database, None, RANGES["1h"])
    if overview.slow:
        log_lines.ALERT_CHECK_SLOW.log_throttled(database, database=database, parts=", ".join(overview.slow))
    tracker = Tracker(state, turn, after=settings.alert_after_seconds, clear=settings.alert_clear_seconds)
    problems = {each.key: each for each in _find_problems(database, overview, turn, tracker.announced)}
    problems |= {each.key: each for each in _review_failures(database, overview, problems, tracker.announced)}
    problems |= {each.key: each for each in _review_schedules(database, problems, tracker.announced)}
    problems |= {each.key: each for each in _review_breakers(overview, problems, tracker.announced)}
    levels = LEVELS[: LEVELS.index(settings.alert_level) + 1]
    tracker.see([each for each in problems.values() if each.level in levels], partial(_may_last, overview, problems))
    began = [each if each.is_worse else _with_error_class(database, each) for each in tracker.take_began()]
    ended = [_with_ending(database, overview, each, problems.get(each.key)) for each in tracker.take_ended()]
    alert = Alert(database, began, ended)
    if state | tracker.state != state:
        # The time makes each state unique, so a check that was frozen during a whole incident cannot save its result.
        outbox.add(alert, tracker.state | {"changed_at": turn.isoformat()}, state)


def _read(database: str, read: Callable[[], _Result]) -> _Result | None:
    """Return None if the query takes too long, because a missing detail must not hold up an alert."""
    try:
        with tuning.time_limit(database, LIMIT_SECONDS, jit="off"):
            return read()
    except tuning.TooSlow:
        log_lines.ALERT_CHECK_SLOW.log_throttled(database, database=database, parts="details")
        return None


def _with_error_class(database: str, incident: Incident) -> Incident:
    path = _read(database, partial(evidence.find_error_class, database, incident))
    return replace(incident, error_class=path or "")


def _review_failures(
    database: str, overview: Overview, problems: dict[str, Incident], announced: list[Incident]
) -> Iterator[Incident]:
    """Yield the failing functions that the overview misjudges, because its sums hide which runs came last."""
    listed, known = ([each for each in group if each.kind == "failing"] for group in (problems.values(), announced))
    if not ((listed or known) and overview.recent_history):
        return
    runs = _read(database, partial(recovery.read_runs, database, {each.function for each in listed + known}))
    if runs is None:
        yield from (replace(each, ended_at=None) for each in known)
        return
    current = {*overview.recent_history.functions, *(each.function for each in overview.lasting or ())}
    for each in listed:
        if each.function not in current and recovery.works_again(runs[each.function]):
            yield replace(each, level="note")
    for each in known:
        minutes = runs[each.function]
        is_listed = each.key in problems and problems[each.key].level != "note"
        if is_listed or recovery.works_again(minutes):
            continue
        if minutes or _read(database, partial(recovery.awaits_retry, database, each.function)) is not False:
            yield replace(each, ended_at=None)


def _review_schedules(database: str, problems: dict[str, Incident], announced: list[Incident]) -> Iterator[Incident]:
    """Yield the dying schedules that the overview leaves out only because their next task has not ended yet."""
    for each in announced:
        is_unlisted = each.kind == "schedule_dead" and each.key not in problems
        if is_unlisted and _read(database, partial(evidence.awaits_next_outcome, database, each)) is not False:
            yield replace(each, ended_at=None)


def _review_breakers(
    overview: Overview, problems: dict[str, Incident], announced: list[Incident]
) -> Iterator[Incident]:
    """Yield the flapping breakers that have not been closed for long enough."""
    outages = [each for held in overview.held_tasks or () for each in held.outages]
    names = {(o.limit.backend, o.limit.name) for o in outages if o.is_recent(overview.now, breakers.FLAPPING)}
    for each in announced:
        if each.kind == "breaker_flapping" and (each.backend, subject_of(each)) in names:
            yield replace(problems.get(each.key, each), kind=each.kind, ended_at=None)


def _with_ending(database: str, overview: Overview, incident: Incident, rest: Incident | None) -> Incident:
    """Add how a problem has ended. `rest` is the same problem, if it goes on below `ALERT_LEVEL`."""
    if rest and (rest.kind, rest.level) != ("failing", "note"):
        return replace(incident, ending=_("The problem is less severe now. %s") % rest.sentence)
    ending = _read(database, partial(evidence.describe_end, database, overview, incident)) or ""
    if ending and incident.backend not in ("", "default"):
        ending += " " + _("The backend is %s.") % isolate_name(incident.backend)
    return replace(incident, ending=ending)


def _may_last(overview: Overview, problems: dict[str, Incident], incident: Incident) -> bool:
    """Return whether a problem that the overview does not list may still exist."""
    if incident.kind not in TYPES:
        return False
    problem_type = TYPES[incident.kind]
    if any(section in problem_type.needs for section in overview.slow):
        return True
    if incident.kind in ("keeps_failing", "line_behind", "throttled", "schedule_skipping") and any(
        incident.function in held.functions_in_outage(overview.now) for held in overview.held_tasks or ()
    ):
        return True
    if incident.kind == "dead":  # only the newest dead tasks were read
        return sum(group.number for group in overview.died or ()) >= DEPTH_LIMIT
    if incident.kind == "warned":
        return any(group.is_capped and group.kind == subject_of(incident) for group in overview.warned or ())
    return any(
        each.kind in problem_type.hidden_by
        and each.backend == incident.backend
        and each.queue in ("", incident.queue)
        and each.function in ("", incident.function)
        and (problem_type is not KEYS_PAUSED or subject_of(each) == subject_of(incident))
        for each in problems.values()
    )


def _find_problems(database: str, overview: Overview, now: datetime, announced: list[Incident]) -> Iterator[Incident]:
    known_keys = {each.key for each in announced}
    for item in find_each_problem(overview):
        kind = TYPES[item.kind].continues or item.kind
        key = json.dumps([kind, item.backend, item.queue, item.function, item.subject])
        if item.is_consequence and key not in known_keys:
            continue
        yield Incident(
            key=key,
            kind=item.kind,
            level=_LEVELS[item.level],
            sentence=item.sentence,
            remedy=str(TYPES[item.kind].remedy),
            url=wording.find_url(database, item),
            backend=item.backend,
            queue=item.queue,
            function=item.function,
            began_at=now,
            since=item.since,
            error_classes=item.error_classes,
        )
