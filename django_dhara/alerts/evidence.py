"""Finds out what the overview does not say: the error behind a problem, and how the problem has ended."""

from __future__ import annotations

from typing import Any

from django_dhara.alerts.incidents import Incident, subject_of
from django_dhara.database import sql
from django_dhara.stats.catalog import TYPES
from django_dhara.stats.endings import Ended, dead_letters
from django_dhara.stats.failures import LAST_CAUSE
from django_dhara.stats.overview_data import Overview
from django_dhara.stats.recovery import LAST_ERROR


def awaits_next_outcome(database: str, incident: Incident) -> bool:
    """Return whether a schedule's newest task is unfinished, and the one before it is dead."""
    return bool(sql.on(database)(_AWAITS_OUTCOME, {"backend": incident.backend, "function": incident.function}))


_AWAITS_OUTCOME = """/* dhara:alert_schedule */
SELECT 1 FROM dhara_schedule AS schedule
WHERE backend = %(backend)s AND function = %(function)s AND paused_at IS NULL
  AND (SELECT finished_at IS NULL FROM dhara_task WHERE id = last_task_id)
  AND (SELECT task.state FROM dhara_slot AS slot JOIN dhara_task AS task ON task.id = slot.task_id
       WHERE slot.schedule_id = schedule.id AND task.finished_at IS NOT NULL
       ORDER BY slot.slot DESC LIMIT 1) = 'DEAD'
LIMIT 1
"""


_ERROR_OF_TASK = f"""/* dhara:alert_error */
SELECT coalesce({LAST_CAUSE}, error_class) FROM dhara_task AS task WHERE id = %(id)s
"""


def find_error_class(database: str, incident: Incident) -> str:
    """Return the path of the latest error's class, or "" if the problem is not about errors."""
    rows: Any = ()
    if incident.kind == "keeps_failing":
        rows = [(path,) for path in incident.error_classes]
    elif incident.kind == "failing":
        rows = sql.on(database)(LAST_ERROR, {"function": incident.function})
    elif incident.kind in ("dead", "schedule_dead", "upstream_dead"):
        latest = dead_letters(database, incident.function).order_by("-finished_at").values_list("id", flat=True).first()
        rows = sql.on(database)(_ERROR_OF_TASK, {"id": latest}) if latest else ()
    return next((path for path, *_rest in rows if path), "")


def describe_end(database: str, overview: Overview, incident: Incident) -> str:
    """Say how a problem has ended. Return "" for a kind that only a newer version knows."""
    if incident.kind not in TYPES:
        return ""
    names = incident.backend, incident.queue, incident.function, subject_of(incident)
    state = overview.alive, overview.waiting or [], overview.held_tasks or []
    return TYPES[incident.kind].describe_end(Ended(database, *state, incident.kind, *names, incident.began_at))
