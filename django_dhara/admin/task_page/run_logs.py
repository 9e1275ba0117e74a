"""The "Log" section of a task's page. It shows the log of one run, and links to the logs of the others."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, NamedTuple

from django.db.models import F
from django.utils import timezone
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.access import logs
from django_dhara.access.stored_secrets import secrets_of
from django_dhara.admin.task_page import live, timeline
from django_dhara.admin.text import colored_label, relative_time_html, state_badge
from django_dhara.models import Attempt, RunLog
from django_dhara.states import State

#: The name of the query parameter that selects a run, by its lease number.
PARAMETER = "log"
#: The section keeps refreshing for this long after the task has ended, because a log is written after the outcome.
FINAL_WRITE_TIME = timedelta(seconds=5)

#: The HTML of a line. The spaces and the line break are there for the "Copy log" button. A template would be several
#: times as slow, and a log can have over a thousand lines.
_RECORD = (
    '<pre id="dhara-line-{number}" class="{look}"><time>{time} </time><b>{level} </b><small>{logger} </small>'
    "<samp>{message}\n</samp></pre>"
)
_OUTPUT = '<pre id="dhara-line-{number}" class="dhara-output"><time>{time} </time><samp>{message}\n</samp></pre>'


class RunLink(NamedTuple):
    lease: int
    attempt: int
    time: str
    #: How the run has ended.
    badge: SafeString
    is_shown: bool


class Row(NamedTuple):
    html: SafeString
    #: The number of lines that were left out just before this one.
    left_out: int


def build_section(task: Any, requested: str) -> dict[str, Any]:
    stored = logs.list_logs(task.database, task.pk)
    selected = next((log for log in stored if str(log.lease) == requested), None)
    has_just_ended = task.finished_at is not None and task.now - task.finished_at < FINAL_WRITE_TIME
    seconds = live.PROGRESS_SECONDS * has_just_ended if task.finished_at else live.refresh_interval(task)
    section = {"seconds": seconds, "query": f"?{PARAMETER}={selected.lease}" if selected else ""}
    log = RunLog.objects.using(task.database).filter(pk=(selected or stored[-1]).pk).first() if stored else None
    if log is None:
        return section
    lines, hidden = logs.display_lines(task.function, log, cut=secrets_of(task.database, task.pk).mask)
    is_live = task.state == State.RUNNING and task.lease == log.lease
    is_cut_off = not (log.is_complete or is_live or has_just_ended)
    return section | {
        "runs": [*_link_runs(task, stored, log.lease)],
        "rows": [*_to_rows(lines)],
        "hidden": hidden,
        "is_cut_off": is_cut_off,
    }


def _link_runs(task: Any, stored: list[RunLog], shown: int) -> Iterator[RunLink]:
    attempts = Attempt.objects.using(task.database).filter(task_id=task.pk, lease__in=[log.lease for log in stored])
    attempts = attempts.exclude(started_at=F("ended_at"), message__startswith="The breaker ")  # see `is_given_up()`
    failures = {attempt.lease: attempt for attempt in attempts.only("lease", "ended", "error_class")}
    for log in reversed(stored):
        badge = _outcome_badge(task, log, failures.get(log.lease))
        yield RunLink(log.lease, log.attempt, relative_time_html(log.claimed_at, task.now), badge, log.lease == shown)


def _outcome_badge(task: Any, log: RunLog, failure: Attempt | None) -> SafeString:
    if failure is not None and not timeline.has_stopped(failure):
        return colored_label("dead", "✕", timeline.outcome_label(failure))
    is_latest = log.lease == task.lease
    if is_latest and task.state in (State.RUNNING, State.COMPLETED):
        return state_badge(task.state)
    if log.is_complete and not log.has_failed:
        return colored_label("pending", "○", _("Snoozed"))
    return colored_label("canceled", "⊘", _("Stopped"))


def _to_rows(lines: list[logs.DisplayedLine]) -> Iterator[Row]:
    levels, zone, previous = logging.getLevelNamesMapping(), timezone.get_current_timezone(), 0
    for line in lines:
        level = levels.get(line.level, logging.INFO)
        look = "dhara-dead" if level >= logging.ERROR else "dhara-pending" if level >= logging.WARNING else ""
        time = line.time.astimezone(zone).time().isoformat("milliseconds")
        fields = {**line._asdict(), "time": time, "look": look}
        yield Row(format_html(_RECORD if line.level else _OUTPUT, **fields), line.number - previous - 1)
        previous = line.number
