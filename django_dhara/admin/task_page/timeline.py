"""The status of a task in sentences, and its timeline."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.admin.utils import quote
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.access import reasons
from django_dhara.admin import audit, links
from django_dhara.admin.overview_page.page import sentence_to_html
from django_dhara.admin.queue_pages.queue_data import make_key
from django_dhara.admin.task_page.task_data import TaskData
from django_dhara.admin.text import (
    age_html,
    attempts_allowed,
    first_line,
    format_name,
    relative_time_html,
    span,
    visible,
    worker_name,
)
from django_dhara.errors import WorkerLost
from django_dhara.models import Attempt
from django_dhara.states import DISCARDED, EXPIRED, NOT_NEEDED, NOT_STORED, QUEUED, REPLACED, State

_WORKER_LOST = f"{WorkerLost.__module__}.{WorkerLost.__qualname__}"


class Event(NamedTuple):
    """An event of the timeline; `kind` names its color."""

    when: datetime
    shown: SafeString | str
    kind: str
    title: SafeString | str
    detail: SafeString | str = ""


def describe_status(scene: TaskData) -> Iterator[SafeString | str]:
    """The status of a task, and what it waits for, in sentences."""
    match scene.task.state:
        case State.PENDING:
            yield _describe_pending(scene)
            yield from _describe_obstacles(scene)
        case State.HELD:
            yield from _describe_held(scene)
            yield from _describe_obstacles(scene)
        case State.RUNNING:
            yield from _describe_running(scene)
        case State.DEAD:
            yield from _describe_dead(scene)
            yield from _describe_end_reason(scene)
        case State.COMPLETED | State.CANCELED:
            yield _describe_ended(scene)
            yield from _describe_end_reason(scene)
    if not scene.backend_known:
        text = _(
            "The backend {} is not in this project's TASKS setting. It was removed, or belongs to another project."
        )
        yield format_html(text, format_name(scene.task.backend))


def _describe_pending(scene: TaskData) -> SafeString:
    task, used = scene.task, scene.task.failures + scene.task.lost
    due = task.run_at <= scene.now
    if due and not used:
        return format_html(_("Ready: waiting for a worker on queue {}."), format_name(task.queue))
    if due:
        text = _("Ready for attempt {} of {}: waiting for a worker on queue {}.")
        return format_html(text, used + 1, attempts_allowed(task), format_name(task.queue))
    when = relative_time_html(task.run_at, scene.now)
    if used:
        return format_html(
            _("Waiting for a retry: attempt {} of {} is due {}."), used + 1, attempts_allowed(task), when
        )
    if task.snoozed:
        return format_html(_("Snoozed: runs again {}."), when)
    return format_html(_("Scheduled: runs {}."), when)


def _describe_held(scene: TaskData) -> Iterator[SafeString | str]:
    task, used = scene.task, scene.task.failures + scene.task.lost
    text = {
        "succeeded": _("Waiting for other tasks to succeed: {}."),
        "ended": _("Waiting for other tasks to finish: {}."),
        "dead": _("Starts only if an upstream task dies: {}."),
    }.get(task.awaits, _("Held by a limit or pause: {}."))
    yield format_html(text, sentence_to_html(scene.waits_for or _("the details took too long to read")))
    if used:
        yield format_html(_("Its next run is attempt {} of {}."), used + 1, attempts_allowed(task))


def _describe_end_reason(scene: TaskData) -> Iterator[SafeString | str]:
    known = {
        EXPIRED: _("It expired before it could start."),
        REPLACED: _("It was replaced by a newer call, which has already started."),
        NOT_NEEDED: _("It was not needed, because none of its upstream tasks died."),
        DISCARDED: _("It was discarded, but kept because other tasks still needed it."),
        reasons.HIDDEN: _("The task canceled itself. The reason is hidden, because arguments are redacted."),
    }
    reason = reasons.visible_reason(scene.task)
    if reason and reason.startswith(NOT_STORED):
        yield format_html(_("Its result could not be stored: {}"), format_name(reason.removeprefix(NOT_STORED)))
    elif reason:
        yield known.get(reason) or format_name(reason)


def _describe_obstacles(scene: TaskData) -> Iterator[SafeString | str]:
    if scene.paused_at:
        yield _describe_paused_queue(scene, scene.paused_at)
    elif not scene.served:
        message = _("No live worker serves this queue.")
        due = scene.task.run_at <= scene.now and not scene.task.awaits
        yield format_html('<strong class="dhara-alert dhara-dead">{}</strong>', message) if due else message
    if scene.task.lost:
        yield _("It was running when a worker died. Until a run ends normally, it runs in a child process.")


def _describe_paused_queue(scene: TaskData, since: datetime) -> SafeString:
    address = links.admin_url(scene.site, "queue_change", quote(make_key(scene.task.backend, scene.task.queue)))
    link = links.link_or_text(address, format_html("{}", _("the queue's page")))
    pause = audit.format_pause(since, scene.now, scene.paused_by)
    text = _("Its queue has been paused for {}. The task will wait until someone resumes the queue on {}.")
    return format_html('<strong class="dhara-alert dhara-pending">{}</strong>', format_html(text, pause, link))


def _describe_running(scene: TaskData) -> Iterator[SafeString]:
    task = scene.task
    text = _("Running on {} for {}, attempt {} of {}.")
    since = age_html(task.attempted_at or scene.now, scene.now)
    yield format_html(
        text, worker_link(scene, task.worker_id), since, task.failures + task.lost + 1, attempts_allowed(task)
    )
    if task.lease_until and task.lease_until <= scene.now:
        text = _(
            "Its lease expired {}. Its worker has died or lost its connection, and another worker will take "
            "over the task."
        )
    else:
        text = _("Its lease ends {}. Its worker renews it as long as it is alive.")
    yield format_html(text, relative_time_html(task.lease_until, scene.now))
    if task.cancel_requested_at:
        yield format_html(_("Asked to stop {}."), relative_time_html(task.cancel_requested_at, scene.now))


def _describe_dead(scene: TaskData) -> Iterator[SafeString]:
    task, used = scene.task, scene.task.failures + scene.task.lost
    when = age_html(task.finished_at or scene.now, scene.now)
    if task.error_class == _WORKER_LOST and task.max_attempts > 1:
        yield format_html(_("Dead for {}: {} workers died while running it."), when, task.lost)
    else:
        yield format_html(_("Dead for {}: {} of {} attempts were used."), when, used, attempts_allowed(task))
    if task.error_class:
        yield format_html(_("Its last error was {}."), format_name(task.error_class))


def _describe_ended(scene: TaskData) -> SafeString:
    task = scene.task
    when = relative_time_html(task.finished_at, scene.now)
    if task.state == State.CANCELED:
        return format_html(_("Canceled {}."), when)
    if task.attempted_at is None or task.finished_at is None:
        return format_html(_("Completed {}."), when)
    return format_html(_("Completed {}, after {}."), when, span((task.finished_at - task.attempted_at).total_seconds()))


def worker_link(scene: TaskData, id_: UUID | None) -> SafeString | str:
    """The name of a worker, linked if its row still exists."""
    known = scene.workers.get(id_) if id_ else None
    if known is None:
        return format_html(_("worker {}"), str(id_)[:8]) if id_ else "–"
    return worker_name(known, links.admin_url(scene.site, "worker_change", known.pk))


def build_timeline(scene: TaskData) -> list[Event]:
    """Return the task's past and upcoming events, oldest first."""
    events = [
        *_enqueue_events(scene),
        *_attempt_events(scene),
        *_current_run_events(scene),
        *_user_action_events(scene),
        *_final_events(scene),
    ]
    return sorted(events, key=lambda event: event.when)


def _make_event(scene: TaskData, when: datetime, kind: str, title: Any, detail: Any = "") -> Event:
    return Event(when, relative_time_html(when, scene.now), kind, title, detail)


def _enqueue_events(scene: TaskData) -> Iterator[Event]:
    task = scene.task
    detail: SafeString | str = ""
    is_released = scene.is_linked and task.run_at <= scene.now  # releasing a held task changes `run_at`
    if not (scene.attempts or task.started_at or is_released) and task.run_at > task.enqueued_at:
        detail = _("to run %s later") % span((task.run_at - task.enqueued_at).total_seconds())
    yield _make_event(scene, task.enqueued_at, "pending", _("Enqueued"), detail)


def restarted_attempt_ids(scene: TaskData) -> set[int]:
    """Return the ids of the attempts at which numbering restarted from 1, after a manual retry."""
    pairs = pairwise(scene.attempts)
    return {later.pk for earlier, later in pairs if later.number <= earlier.number}


def _attempt_events(scene: TaskData) -> Iterator[Event]:
    for attempt in scene.attempts:
        seconds = (attempt.ended_at - attempt.started_at).total_seconds()
        is_anew = attempt.pk in restarted_attempt_ids(scene)
        text = _("Attempt {}: {} after {}")
        if is_anew:
            text = _("Attempt {}, counted from 1 again after a retry: {} after {}")
        title = format_html(text, attempt.number, outcome_label(attempt).lower(), span(max(seconds, 0)))
        error = format_html("<code>{}</code> {}", format_name(attempt.error_class), first_line(_error_message(attempt)))
        detail = format_html(_("{} on {}"), error, worker_link(scene, attempt.worker_id))
        yield _make_event(scene, attempt.ended_at, "dead", title, detail)


def _error_message(attempt: Attempt) -> str:
    return str(attempt.told)  # type: ignore[attr-defined]


def outcome_label(attempt: Attempt) -> str:
    """How a run ended, as text."""
    known = attempt.ended in Attempt.Ended.values
    return str(Attempt.Ended(attempt.ended).label) if known else visible(attempt.ended)


def _current_run_events(scene: TaskData) -> Iterator[Event]:
    """Yield the start of the last run, if it is running or has succeeded. `_attempt_events()` covers failed runs."""
    task = scene.task
    if task.state in (State.RUNNING, State.COMPLETED) and task.attempted_at:
        title = format_html(_("Attempt {} started"), task.failures + task.lost + 1)
        yield _make_event(scene, task.attempted_at, "running", title, worker_link(scene, task.worker_id))


def _user_action_events(scene: TaskData) -> Iterator[Event]:
    """Yield user actions. Some are timed by a web server's clock, so they can be slightly out of order."""
    for entry in scene.entries or ():
        detail = format_html(_("by {}"), format_name(entry.user.get_username()))
        yield _make_event(scene, entry.action_time, "person", visible(entry.get_change_message()), detail)
    if scene.task.cancel_requested_at:
        yield _make_event(scene, scene.task.cancel_requested_at, "canceled", _("Cancel requested"))


def _final_events(scene: TaskData) -> Iterator[Event]:
    task = scene.task
    if task.finished_at:
        yield _make_event(scene, task.finished_at, task.state.lower(), State(task.state).label)
    elif task.state in QUEUED and task.run_at > scene.now:
        yield _make_event(scene, task.run_at, "next", _("Due"))
    if task.state in QUEUED and task.expires_at and not task.started_at:
        yield _make_event(scene, task.expires_at, "next", _("Expires"))
