"""Builds the template context for a task's detail page."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.access import logs, reasons
from django_dhara.admin import links
from django_dhara.admin.calls import ShownCall
from django_dhara.admin.limit_pages.limit_text import describe_outage
from django_dhara.admin.task_page import live, timeline, tracebacks
from django_dhara.admin.task_page.task_data import MAX_CHILDREN, TaskData, own_retention
from django_dhara.admin.text import (
    attempts_allowed,
    attempts_used,
    colored_label,
    error_name,
    exact_time_html,
    format_duration,
    format_name,
    is_stop,
    message_context,
    state_badge,
    state_look,
    visible,
    visible_lines,
)
from django_dhara.humanize import format_period
from django_dhara.states import State
from django_dhara.tasks import registry
from django_dhara.tasks.scopes import without_scope
from django_dhara.telemetry.task_warnings import MINOR_KINDS, describe_kind

#: Attempts that all fail within this time do not outlast even a short outage.
SHORT_RETRY_SECONDS = 60
_TASK_ID = re.compile(r"(?<=task )([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})")


def status_context(data: TaskData) -> dict[str, Any]:
    """Return the template context for the status section, which refreshes automatically."""
    task: Any = data.task
    is_running = task.state == State.RUNNING
    look = ("pending", "‖", _("Paused")) if data.is_paused and task.state == State.PENDING else None
    kind, sign, label = look or state_look(task.shown_state)
    return {
        "badge": colored_label(kind, sign, label),
        "status_kind": kind,
        "status_sentences": [*timeline.describe_status(data)],
        "gauge": live.parse_progress(task.progress_text) if is_running else None,
    }


def page_context(data: TaskData) -> dict[str, Any]:
    return {
        "data": data,
        "heading": data.calls[data.task.id].html,
        **status_context(data),
        "timeline": [(event, exact_time_html(event.when, data.now)) for event in timeline.build_timeline(data)],
        "details": [*_detail_rows(data)],
        "arguments": next((document for document in data.documents if document.name == "payload"), None),
        "documents": [document for document in data.documents if document.name != "payload"],
        "attempts": [_format_attempt(data, attempt) for attempt in reversed(data.attempts)],
        "has_stopped": any(map(timeline.has_stopped, data.attempts)),
        "warnings": [
            _format_warning(data, warning) for warning in logs.display_warnings(data.task, cut=data.task.secrets.mask)
        ],
        "short_retries": _describe_short_retries(data),
        "is_erased": own_retention(data.task).erased,
        "children": [
            (data.calls.get(id_, ShownCall(path)).link(data.site, id_), state_badge(state))
            for id_, path, state in data.children[:MAX_CHILDREN]
        ],
        "more_children": len(data.children) > MAX_CHILDREN,
    }


def _describe_short_retries(data: TaskData) -> dict[str, Any] | None:
    """If a dead task has used all its attempts within a minute, return the context of a hint about that."""
    task = data.task
    attempts = data.attempts[-task.failures :] if task.state == State.DEAD and not task.is_resolved else ()
    if not 1 < task.max_attempts <= task.failures == len(attempts):
        return None
    seconds = (attempts[-1].ended_at - attempts[0].started_at).total_seconds()
    is_celery = ".contrib.celery." in getattr(getattr(registry.find(task.function), "backoff", None), "__module__", "")
    context = {"count": task.failures, "span": format_duration(max(seconds, 1)), "is_celery": is_celery}
    return context if seconds < SHORT_RETRY_SECONDS else None


def _format_attempt(data: TaskData, attempt: Any) -> dict[str, Any]:
    return {
        "number": None if timeline.is_given_up(attempt) else attempt.number,
        "is_anew": attempt.pk in timeline.restarted_attempt_ids(data),
        "ended": timeline.outcome_label(attempt),
        "error_class": format_name(error_name(attempt.error_class)),
        **message_context(attempt.message_text),
        "when": exact_time_html(attempt.ended_at, data.now),
        "seconds": timeline.format_run_time(attempt),
        "worker": timeline.worker_link(data, attempt.worker_id),
        "pieces": tracebacks.split_traceback(attempt.trace, data.task.function),
        "left_out": max(attempt.trace_size - len(attempt.trace), 0),
    }


def _format_warning(data: TaskData, warning: logs.DisplayedWarning) -> dict[str, Any]:
    message, _newline, traceback_text = (warning.message or "").partition("\n")
    return {
        "title": describe_kind(warning.kind),
        "is_minor": warning.kind in MINOR_KINDS,
        "is_hidden": warning.message is None,
        "when": exact_time_html(warning.at, data.now),
        "message": _link_task_ids(data, visible_lines(message)),
        "pieces": traceback_text and tracebacks.split_traceback(traceback_text, data.task.function),
    }


def _link_task_ids(data: TaskData, text: str) -> SafeString:
    pieces = (
        links.link_or_text(links.admin_url(data.site, "task_change", piece), piece) if position % 2 else piece
        for position, piece in enumerate(_TASK_ID.split(text))
    )
    return format_html_join("", "{}", zip(pieces))


def _detail_rows(data: TaskData) -> Iterator[tuple[str, Any]]:
    """Yield the (label, value) pairs for a task's detail page, omitting empty values."""
    task = data.task
    yield _("Id"), format_html("<code>{}</code>", task.id)
    yield _("Queue"), _filter_link(data, queue=task.queue)
    yield _("Function"), _filter_link(data, function=task.function)
    yield _("Priority"), task.priority
    if attempts_used(task) or not data.wait:
        yield _("Attempts"), f"{attempts_used(task)}/{attempts_allowed(task)}"
    for label, number in (
        (_("Lost runs"), task.lost),
        (_("Interrupted"), task.interrupted),
        (_("Waits") if data.step_count else _("Snoozed"), task.snoozed),
    ):
        if number:
            yield label, number
    yield from ((label, exact_time_html(when, data.now)) for label, when in _times(data) if when)
    for limit, key in reasons.limit_keys(task):
        link = data.link("limit", limit)
        yield _("Limit"), format_html("{} <code>{}</code>", link, format_name(key)) if key else link
    for _name, outage in reasons.outages(task.database, [task]).values():
        yield _("Breaker"), describe_outage(outage, data.site)
    yield from _extra_detail_rows(data)


def _times(data: TaskData) -> Iterator[tuple[str, datetime | None]]:
    """Yield the times of a task in their usual order, without those that only repeat another one."""
    task = data.task
    yield _("Enqueued"), task.enqueued_at
    if not timeline.is_run_at_unset(data) and abs((task.run_at - task.enqueued_at).total_seconds()) >= 1:
        yield _("Run at"), task.run_at
    yield _("Start by"), task.expires_at
    if task.started_at == task.attempted_at:
        yield _("Started"), task.started_at
    else:
        yield _("First started"), task.started_at
        yield _("Last started"), task.attempted_at
    yield _("Finished"), task.finished_at


def _extra_detail_rows(data: TaskData) -> Iterator[tuple[str, Any]]:
    task = data.task
    if task.worker_id:
        yield _("Worker"), timeline.worker_link(data, task.worker_id)
    if task.timeout is not None:
        yield _("Timeout"), format_period(task.timeout)
    yield from _retention_rows(task)
    if (key := without_scope(task.idempotency_key)) is not None:
        yield _("Idempotency key"), format_html("<code>{}</code>", visible(key))
    if task.error_class and not is_stop(task.error_class):
        yield _("Last error"), format_html("<code>{}</code>", format_name(error_name(task.error_class)))
    yield _("Backend"), format_name(task.backend)
    if data.origin:
        yield data.origin
    parent_label = _("Triggered by") if task.is_follower else _("Enqueued by")
    if parent := data.calls.get(task.parent_id):
        yield parent_label, parent.link(data.site, task.parent_id)
    elif task.parent_id:
        yield parent_label, format_html(_("{} (deleted)"), task.parent_id)


def _retention_rows(task: Any) -> Iterator[tuple[str, Any]]:
    keep, erase, erased = own_retention(task)
    if keep is not None:
        is_exact = task.state == State.COMPLETED and task.idempotency_key is None
        yield _("Kept for") if is_exact else _("Kept for at least"), format_period(keep)
    if erase and erased:
        yield _("Arguments and result"), _("Erased")
    elif erase and task.state == State.COMPLETED:
        yield _("Arguments and result"), _("Will be erased once no other task needs them")
    elif erase:
        yield _("Arguments and result"), _("Will be erased once the task completes")


def _filter_link(data: TaskData, **parameters: str) -> SafeString | str:
    """Return a queue or function name as a link to the task list, filtered by that name."""
    [value] = parameters.values()
    return links.link_or_text(links.task_list_url(data.site, data.task.database, **parameters), format_name(value))
