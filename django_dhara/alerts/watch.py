"""Checks a database for problems, and stores the messages about them.

Workers take turns, and the state is in the database, so it does not matter how many workers there are or when they
restart. No lock is held during a check, so a frozen worker cannot stop the others.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import get_args

from django_dhara import stats
from django_dhara.alerts import outbox, wording
from django_dhara.alerts.incidents import LEVELS, Alert, Incident, Tracker
from django_dhara.conf import project
from django_dhara.database.sql import Execute
from django_dhara.models import AlertState
from django_dhara.stats.held_problems import Reason
from django_dhara.stats.problems import find_each_problem
from django_dhara.telemetry import log_lines

_LEVELS = dict(zip(("harm", "warning", "notice"), LEVELS, strict=True))
#: Kinds that continue another kind's incident.
_CONTINUES = {"lost": "late", "unserved": "behind", "pause_forgotten": "limit_paused"}
#: The kinds of problems that cannot be seen if a section of the overview took too long to read.
_NEEDED_FOR = {
    "past": ("failing",),
    "lately": ("failing",),
    "standing": ("suspects",),
    "waiting": ("no_workers", "unserved", "behind", "paused", "retries", *get_args(Reason)),
    "workers": ("no_workers", "unserved", "late", "lost", "unhealthy", "schedule_late", "held_unserved"),
    "schedules": ("schedule_late", "schedule_skipping", "schedule_dead", "schedule_missed", "unheard"),
    "limits": get_args(Reason),
    "died": ("dead",),
    "warnings": ("warned",),
    "leases": ("not_rescued",),
    "holders": ("snapshot",),
}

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
    settings, overview = project.read_with_fallbacks(), stats.overview(database, None, stats.RANGES["1h"])
    if overview.slow:
        log_lines.ALERT_CHECK_SLOW.log_throttled(database, database=database, parts=", ".join(overview.slow))
    problems = list(_find_problems(database, overview, turn, settings.alert_level))
    tracker = Tracker(state, turn, after=settings.alert_after_seconds, clear=settings.alert_clear_seconds)
    tracker.see(problems, partial(_may_last, overview))
    alert = Alert(database, tracker.take_began(), tracker.take_ended())
    if state | tracker.state != state:
        # The time makes each state unique, so a check that was frozen during a whole incident cannot save its result.
        outbox.add(alert, tracker.state | {"changed_at": turn.isoformat()}, state)


def _may_last(overview: stats.Overview, incident: Incident) -> bool:
    """Return whether a problem that the overview does not list may still exist."""
    facts = overview.facts
    if facts is None or any(incident.kind in _NEEDED_FOR[section] for section in overview.slow):
        return True
    if incident.kind == "dead":  # only the newest dead tasks were read
        return sum(group.number for group in facts.died or ()) >= stats.DEPTH_LIMIT
    if incident.kind == "warned":
        return any(group.is_capped and group.kind == json.loads(incident.key)[-1] for group in facts.warned or ())
    if incident.kind == "failing":  # a function that seldom runs has too few failures to be listed
        tallies = (
            [each for (_, name), each in facts.past.pairs.items() if name == incident.function] if facts.past else []
        )
        return bool(sum(each.failed for each in tallies)) and not sum(each.completed for each in tallies)
    # A backend without workers has one item instead of one for each queue.
    return incident.kind in ("behind", "unserved") and any(
        (item.kind, item.backend) == ("no_workers", incident.backend) for item in overview.attention
    )


def _find_problems(database: str, overview: stats.Overview, now: datetime, min_level: str) -> Iterator[Incident]:
    for item in find_each_problem(overview.facts) if overview.facts else ():
        if LEVELS.index(_LEVELS[item.level]) <= LEVELS.index(min_level):
            key = [_CONTINUES.get(item.kind, item.kind), item.backend, item.queue, item.function, item.subject]
            yield Incident(
                key=json.dumps(key),
                kind=item.kind,
                level=_LEVELS[item.level],
                sentence=item.sentence,
                remedy=wording.REMEDIES[item.kind](),
                url=wording.find_url(database, item),
                backend=item.backend,
                queue=item.queue,
                function=item.function,
                began_at=now,
            )
