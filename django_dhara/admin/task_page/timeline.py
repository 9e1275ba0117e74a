"""Describes a task's status in sentences, and builds its timeline."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from typing import Any, NamedTuple
from uuid import UUID

from django.conf import settings
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.access import reasons
from django_dhara.admin import audit, databases, links
from django_dhara.admin.overview_page.page import sentence_to_html
from django_dhara.admin.task_page.task_data import TaskData, own_retention
from django_dhara.admin.text import (
    Job,
    age_html,
    alert,
    attempts_allowed,
    error_name,
    exact_time,
    first_line,
    format_duration,
    format_name,
    is_stop,
    no_worker_message,
    relative_time_html,
    unknown_backend_message,
    visible,
    worker_name,
)
from django_dhara.errors import WorkerLost
from django_dhara.models import Attempt
from django_dhara.states import (
    DISCARDED,
    ERASED,
    EXPECTED,
    EXPIRED,
    NOT_NEEDED,
    NOT_STORED,
    QUEUED,
    REPLACED,
    WITH_JOB,
    State,
    StepKind,
    StepState,
)
from django_dhara.steps.explain import describe_subject
from django_dhara.steps.waiting import Wait

_WORKER_LOST = f"{WorkerLost.__module__}.{WorkerLost.__qualname__}"


class Event(NamedTuple):
    """An event on a task's timeline. `kind` selects its color."""

    when: datetime
    kind: str
    title: Any
    detail: SafeString | str = ""


def describe_status(data: TaskData) -> Iterator[SafeString | str]:
    """Yield sentences that describe a task's status and what it is waiting for."""
    match data.task.state:
        case _ if data.wait:
            yield from _describe_wait(data, data.wait)
        case State.PENDING:
            yield _("Due, but paused.") if data.is_paused else _describe_pending(data)
        case State.HELD:
            yield from _describe_held(data)
        case State.RUNNING:
            yield from _describe_running(data)
        case State.DEAD:
            yield from _describe_dead(data)
        case State.COMPLETED | State.CANCELED:
            yield _describe_job(data) if data.task.shown_state in Job.values else _describe_ended(data)
    yield from _describe_end_reason(data) if data.task.finished_at else _describe_warnings(data)
    if data.task.backend not in getattr(settings, "TASKS", {}):
        yield format_html(unknown_backend_message(), format_name(data.task.backend))


def _describe_wait(data: TaskData, wait: Wait) -> Iterator[SafeString | str]:
    subject = sentence_to_html(describe_subject(wait.record.kind, wait.record.name))
    if wait.record.state == StepState.SENT:
        yield format_html(_("About to continue: {} has arrived."), subject)
    elif wait.deadline is None:
        yield format_html(_("Waiting for {}, without a timeout."), subject)
    elif wait.record.kind == StepKind.SLEEP:
        when = relative_time_html(wait.deadline, data.now)
        yield format_html(_("Waiting until {} ({})."), exact_time(wait.deadline), when)
    else:
        text = _("Waiting for {}. The wait times out {} ({}).")
        yield format_html(text, subject, relative_time_html(wait.deadline, data.now), exact_time(wait.deadline))
    if data.task.state == State.HELD:
        yield _("Held: a limit or pause applies when its wait ends.")


def _describe_pending(data: TaskData) -> SafeString:
    task, attempts_used = data.task, data.task.failures + data.task.lost
    is_due = task.run_at <= data.now
    if is_due and not attempts_used:
        return format_html(_("Ready: waiting for a worker on queue {}."), format_name(task.queue))
    if is_due:
        text = _("Ready for attempt {} of {}: waiting for a worker on queue {}.")
        return format_html(text, attempts_used + 1, attempts_allowed(task), format_name(task.queue))
    when = relative_time_html(task.run_at, data.now)
    if task.failures:
        return format_html(_("Retrying: attempt {} of {} is due {}."), attempts_used + 1, attempts_allowed(task), when)
    if task.snoozed:
        return format_html(_("Scheduled: was snoozed, and runs again {}."), when)
    return format_html(_("Scheduled: runs {}."), when)


def _describe_held(data: TaskData) -> Iterator[SafeString | str]:
    task, attempts_used = data.task, data.task.failures + data.task.lost
    text = {
        "succeeded": _("Held until other tasks succeed: {}."),
        "ended": _("Held until other tasks finish: {}."),
        "dead": _("Held, and starts only if an upstream task dies: {}."),
    }.get(task.awaits, _("Held by a limit or pause: {}."))
    if not task.awaits and task.run_at > data.now:
        yield _describe_pending(data)
        if other_reasons := (data.waits_for or "").partition(", ")[2]:  # the first reason is the due time
            yield format_html(text, sentence_to_html(other_reasons))
        return
    yield format_html(text, sentence_to_html(data.waits_for or _("the details took too long to load")))
    if attempts_used:
        yield format_html(_("The next run will be attempt {} of {}."), attempts_used + 1, attempts_allowed(task))


def _describe_end_reason(data: TaskData) -> Iterator[SafeString | str]:
    descriptions = {
        EXPIRED: _("The task expired before it could start."),
        REPLACED: _("The task was replaced by a newer call, which has already started."),
        NOT_NEEDED: _("The task did not need to run, because none of its upstream tasks died."),
        DISCARDED: _("The task was given up but not deleted, because other tasks depended on it."),
        WITH_JOB: _("The task was canceled together with its job. To continue the whole job, retry its flow."),
        reasons.HIDDEN: _("The task canceled itself. The reason is hidden, because arguments are redacted."),
    }
    reason = reasons.visible_reason(data.task)
    if reason == ERASED or own_retention(data.task).erased:
        yield _("The task's arguments and result were erased.")
    elif reason and reason.startswith(NOT_STORED):
        yield format_html(_("The task's result could not be stored: {}"), format_name(reason.removeprefix(NOT_STORED)))
    elif reason:
        yield descriptions.get(reason) or format_name(reason)


def _describe_warnings(data: TaskData) -> Iterator[SafeString | str]:
    yield from (alert("pending", text) for text in _describe_pauses(data))
    if not (data.served or data.paused_at):
        is_due = data.task.run_at <= data.now and not data.task.awaits
        yield alert("dead", no_worker_message()) if is_due else no_worker_message()
    if data.task.lost and data.task.state in QUEUED:
        yield _(
            "A worker died while running this task. The task will be isolated in a child process until one of its"
            " runs ends normally."
        )


def _describe_pauses(data: TaskData) -> Iterator[SafeString]:
    """Yield a sentence for each pause that applies to the task, with a link to the page that can end it."""
    task = data.task
    if data.paused_at:
        link = data.link("queue", task.queue, _("the queue's page"))
        text = _(
            "This task's queue has been paused for {}. The task will wait until the queue is resumed, which you "
            "can do on {}."
        )
        yield format_html(text, audit.format_pause(data.paused_at, data.now, data.paused_by), link)
    if data.is_function_paused:
        url = links.admin_url(data.site, "limit_changelist")
        link = links.link_or_text(links.with_query(url, databases.query_params(task.database)), _("Limits"))
        yield format_html(_("This task's function is paused. You can resume it under {}."), link)
    for name in data.paused_limits:
        yield format_html(
            _("The limit {} is paused for this task. You can resume it on its page."), data.link("limit", name)
        )


def _describe_running(data: TaskData) -> Iterator[SafeString]:
    task = data.task
    text = _("Running on {} for {}, attempt {} of {}.")
    elapsed_html = age_html(task.attempted_at or data.now, data.now)
    yield format_html(
        text, worker_link(data, task.worker_id), elapsed_html, task.failures + task.lost + 1, attempts_allowed(task)
    )
    if task.lease_until and task.lease_until <= data.now:
        text = _("The task's lease expired {}. Its worker has died or lost its connection.")
    else:
        text = _("The task's lease expires {}. The worker renews it automatically as long as it is alive.")
    yield format_html(text, relative_time_html(task.lease_until, data.now))
    if task.cancel_requested_at:
        yield format_html(_("Asked to stop {}."), relative_time_html(task.cancel_requested_at, data.now))


def _describe_dead(data: TaskData) -> Iterator[SafeString | str]:
    task, attempts_used = data.task, data.task.failures + data.task.lost
    elapsed_html = age_html(task.finished_at or data.now, data.now)
    if task.error_class == _WORKER_LOST and task.max_attempts > 1:
        text = ngettext(
            "Dead for {}: {} worker died while running this task.",
            "Dead for {}: {} workers died while running this task.",
            task.lost,
        )
        yield format_html(text, elapsed_html, task.lost)
    else:
        yield format_html(
            _("Dead for {}: {} of {} attempts were used."), elapsed_html, attempts_used, attempts_allowed(task)
        )
    last: Any = data.attempts[-1] if data.attempts else None
    if last and last.error_class == task.error_class and (message := first_line(last.message_text)):
        error = format_name(error_name(last.error_class))
        yield format_html('<span class="dhara-last-error"><strong>{}:</strong> <bdi>{}</bdi></span>', error, message)
    elif task.error_class:
        yield format_html(_("Its last error was {}."), format_name(error_name(task.error_class)))
    if (task.error_fingerprint or "").startswith(EXPECTED):
        if data.has_breaker:
            yield _("Its breaker expects single keys to fail with this error, so the task is not a dead letter.")
        else:
            yield _("The task lists this error as expected, so it is not a dead letter.")
    elif task.is_resolved:
        yield _("A copy of this task, or of the task that started it, has completed. It is no longer a dead letter.")


def _describe_job(data: TaskData) -> SafeString:
    text = {
        Job.PART_DEAD: _("The function returned {}, but a subtask is dead. You can retry it in {}."),
        Job.PART_OPEN: _("The function returned {}, but not all subtasks have finished. See {}."),
        Job.PART_CANCELED: _("The function returned {}, but a subtask was canceled or deleted. See {}."),
    }[data.task.shown_state]
    link = links.link_or_text(links.admin_url(data.site, "task_flow", data.task.pk), _("the flow"))
    return format_html(text, relative_time_html(data.task.finished_at, data.now), link)


def _describe_ended(data: TaskData) -> SafeString:
    task = data.task
    when = relative_time_html(task.finished_at, data.now)
    if task.state == State.CANCELED:
        return format_html(_("Canceled {}."), when)
    started_at = task.started_at if data.step_count else task.attempted_at  # a durable task's work spans its runs
    if started_at is None or task.finished_at is None:
        return format_html(_("Completed {}."), when)
    return format_html(
        _("Completed {}, after {}."), when, format_duration((task.finished_at - started_at).total_seconds())
    )


def worker_link(data: TaskData, id_: UUID | None) -> SafeString | str:
    """Return a worker's name as a link to its page, or just its id if the worker's record no longer exists."""
    worker = data.workers.get(id_) if id_ else None
    if worker is None:
        return format_html(_("worker {}"), str(id_)[:8]) if id_ else "–"
    return worker_name(worker, links.admin_url(data.site, "worker_change", worker.pk))


def build_timeline(data: TaskData) -> list[Event]:
    """Return the task's past and upcoming events, oldest first."""
    events = [
        *_enqueue_events(data),
        *_attempt_events(data),
        *_current_run_events(data),
        *_user_action_events(data),
        *_correction_events(data),
        *_final_events(data),
    ]
    return sorted(events, key=lambda event: event.when)


def _enqueue_events(data: TaskData) -> Iterator[Event]:
    task = data.task
    detail: SafeString | str = ""
    # When a held task in a flow is released, its `run_at` is reset. For such a task, a `run_at` that is later than
    # `enqueued_at` does not mean that the caller requested a delay.
    is_released = data.is_linked and task.run_at <= data.now
    if not (data.attempts or task.started_at or is_released) and task.run_at > task.enqueued_at:
        detail = _("to run %s later") % format_duration((task.run_at - task.enqueued_at).total_seconds())
    yield Event(task.enqueued_at, "pending", _("Enqueued"), detail)


def restarted_attempt_ids(data: TaskData) -> set[int]:
    """Return the ids of the attempts that directly follow a manual retry, which restarts the numbering at 1.

    Under a breaker, an equal number proves nothing, since a failed probe uses no attempt.
    """
    pairs, has_probes = pairwise(data.attempts), data.has_breaker
    return {later.pk for earlier, later in pairs if later.number + has_probes <= earlier.number}


def is_given_up(attempt: Any) -> bool:
    """Return whether this row records that a breaker gave up on the task, rather than a run."""
    return bool(attempt.started_at == attempt.ended_at and attempt.message_text.startswith("The breaker "))


def _attempt_events(data: TaskData) -> Iterator[Event]:
    for attempt in data.attempts:
        text = _("Attempt {}: {} after {}")
        if attempt.pk in restarted_attempt_ids(data):
            text = _("Attempt {}, numbered from 1 again after a manual retry: {} after {}")
        title = format_html(text, attempt.number, outcome_label(attempt).lower(), format_run_time(attempt))
        error_class = format_name(error_name(attempt.error_class))
        error = format_html("<code>{}</code> {}", error_class, first_line(attempt.message_text))  # type: ignore[attr-defined]
        detail = format_html("{} · {}", error, worker_link(data, attempt.worker_id))
        if is_given_up(attempt):
            title, detail = format_html("{}", _("The breaker gave up")), error
        yield Event(attempt.ended_at, "canceled" if has_stopped(attempt) else "dead", title, detail)


def format_run_time(attempt: Attempt) -> str:
    return format_duration(max((attempt.ended_at - attempt.started_at).total_seconds(), 0))


def has_stopped(attempt: Attempt) -> bool:
    """Return whether a run ended because it was asked to. It is stored like a failure."""
    return attempt.ended == Attempt.Ended.FAILED and is_stop(attempt.error_class)


def outcome_label(attempt: Attempt) -> str:
    if has_stopped(attempt):
        return _("Stopped")
    is_known = attempt.ended in Attempt.Ended.values
    return str(Attempt.Ended(attempt.ended).label) if is_known else visible(attempt.ended)


def _current_run_events(data: TaskData) -> Iterator[Event]:
    """Yield an event for the start of the current or successful run. `_attempt_events()` covers failed runs."""
    task = data.task
    if data.step_count and task.started_at and task.state in QUEUED:
        yield Event(task.started_at, "running", _("Started"))
    if task.state in (State.RUNNING, State.COMPLETED) and task.attempted_at:
        title = format_html(_("Attempt {} started"), task.failures + task.lost + 1)
        yield Event(task.attempted_at, "running", title, worker_link(data, task.worker_id))


def _user_action_events(data: TaskData) -> Iterator[Event]:
    """Some actions are timestamped with the web server's clock, so they may appear slightly out of order."""
    for entry in data.entries or ():
        if entry.change_message.startswith(audit.CORRECTED) and data.corrections:
            continue  # `_correction_events()` has more details
        detail = format_html(_("by {}"), format_name(entry.user.get_username()))
        yield Event(entry.action_time, "person", visible(entry.get_change_message()), detail)
    if data.task.cancel_requested_at:
        yield Event(data.task.cancel_requested_at, "canceled", _("Cancel requested"))


def _correction_events(data: TaskData) -> Iterator[Event]:
    for correction in data.corrections:
        lines = [format_html(_("by {}"), format_name(correction.by))]
        for name, values in correction.changes.items():
            change = " → ".join(_("not passed") if value is None else value for value in values or ())
            lines.append(format_html("<code>{}</code>", visible(f"{name}: {change}" if change else name)))
        if count := correction.removed:
            lines.append(format_html(ngettext("{} argument was removed.", "{} arguments were removed.", count), count))
        detail = format_html_join("", "<div>{}</div>", zip(lines))
        yield Event(correction.at, "person", _("Corrected and retried"), detail)


def is_run_at_unset(data: TaskData) -> bool:
    """Return whether `run_at` is only a placeholder: the task waits without a timeout, or was canceled in a wait."""
    if data.wait:
        return data.wait.deadline is None
    return bool(data.step_count and data.task.finished_at and data.task.run_at > data.task.finished_at)


def _final_events(data: TaskData) -> Iterator[Event]:
    task = data.task
    if task.shown_state in Job.values:
        yield Event(task.finished_at, "running", _("The function returned"))
    elif task.finished_at:
        yield Event(task.finished_at, task.state.lower(), State(task.state).label)
    elif task.state in QUEUED and task.run_at > data.now and not is_run_at_unset(data):
        yield Event(task.run_at, "next", _("Due"))
    if task.state in QUEUED and task.expires_at and not task.started_at:
        yield Event(task.expires_at, "next", _("Expires"))
