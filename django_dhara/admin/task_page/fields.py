"""Labels and values for the page of a task."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.contrib.admin.utils import quote
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.access import reasons
from django_dhara.admin import databases, links
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.task_page import live, timeline, tracebacks, transitions
from django_dhara.admin.task_page.task_data import ATTEMPTS, CHILDREN, SHOWN, TaskData
from django_dhara.admin.text import (
    allowed,
    badge,
    counted,
    first_line,
    grouped,
    moment,
    name,
    span,
    visible,
    visible_lines,
)
from django_dhara.states import State


class FormattedAttempt(NamedTuple):
    """A failed run, formatted for the template."""

    number: int
    #: Whether this is the first run after a manual retry.
    is_anew: bool
    ended: str
    error_class: SafeString
    #: The first line of the message, and the whole message if it is longer.
    message: str
    rest: str
    when: SafeString | str
    seconds: str
    worker: SafeString | str
    traceback: str
    pieces: list[tracebacks.TracebackSection]
    left_out: int


def glance(scene: TaskData) -> dict[str, Any]:
    """Return the context for the part of the page that refreshes itself."""
    task: Any = scene.task
    runs = task.state == State.RUNNING
    return {
        "badge": badge(task.state),
        "standing": [*timeline.standing(scene)],
        "gauge": live.gauge(task.progress_text) if runs else None,
    }


def context(scene: TaskData) -> dict[str, Any]:
    """The context of the template."""
    return {
        "scene": scene,
        "heading": name(scene.task.function),
        **glance(scene),
        "timeline": timeline.timeline(scene),
        "ways": transitions.ways(scene.task),
        "facts": [*_facts(scene)],
        "documents": scene.documents,
        "shown": grouped(SHOWN),
        "attempts": [_attempt(scene, attempt) for attempt in reversed(scene.attempts)],
        "attempts_shown": ATTEMPTS,
        "children": [(_link(scene, id_, path), badge(state)) for id_, path, state in scene.children[:CHILDREN]],
        "more_children": len(scene.children) > CHILDREN,
    }


def _attempt(scene: TaskData, attempt: Any) -> FormattedAttempt:
    message = first_line(attempt.told)
    trace = visible_lines(attempt.trace)
    return FormattedAttempt(
        number=attempt.number,
        is_anew=attempt.pk in timeline.anew(scene),
        ended=timeline.ending(attempt),
        error_class=name(attempt.error_class),
        message=message,
        rest=visible_lines(attempt.told) if message != attempt.told.strip() else "",
        when=moment(attempt.ended_at, scene.now),
        seconds=span(max((attempt.ended_at - attempt.started_at).total_seconds(), 0)),
        worker=timeline.worker(scene, attempt.worker_id),
        traceback=trace,
        pieces=tracebacks.pieces(attempt.trace, scene.task.function),
        left_out=max(attempt.trace_size - len(attempt.trace), 0),
    )


def _link(scene: TaskData, id_: Any, path: str) -> SafeString:
    return format_html('<a href="{}">{}</a>', links.to(scene.site, "task_change", id_), name(path))


def _facts(scene: TaskData) -> Iterator[tuple[str, Any]]:
    """Yield the label and value of each of a task's details, skipping empty ones."""
    task, now = scene.task, scene.now
    yield _("Id"), format_html("<code>{}</code>", task.id)
    yield _("Queue"), _filtered(scene, queue=task.queue)
    yield _("Function"), _filtered(scene, function=task.function)
    yield _("Priority"), task.priority
    yield _("Attempts"), f"{counted(task)}/{allowed(task)}"
    for label, number in (
        (_("Lost runs"), task.lost),
        (_("Interrupted"), task.interrupted),
        (_("Snoozed"), task.snoozed),
    ):
        if number:
            yield label, number
    yield _("Run at"), moment(task.run_at, now)
    for label, when in (
        (_("Enqueued"), task.enqueued_at),
        (_("Start by"), task.expires_at),
        (_("First started"), task.started_at),
        (_("Last started"), task.attempted_at),
        (_("Finished"), task.finished_at),
    ):
        if when:
            yield label, moment(when, now)
    for limit, key in reasons.keys(task):
        yield _("Limit"), _limit(scene, limit, key)
    yield from _rare_facts(scene)


def _limit(scene: TaskData, limit: str, key: str) -> SafeString | str:
    address = links.to(scene.site, "limit_change", quote(queue_data.key(scene.task.backend, limit)))
    shown = links.linked(address, name(limit))
    return format_html("{} <code>{}</code>", shown, name(key)) if key else shown


def _rare_facts(scene: TaskData) -> Iterator[tuple[str, Any]]:
    task = scene.task
    if task.worker_id:
        yield _("Worker"), timeline.worker(scene, task.worker_id)
    if task.timeout is not None:
        yield _("Timeout"), span(task.timeout)
    if task.idempotency_key is not None:
        yield _("Idempotency key"), format_html("<code>{}</code>", visible(task.idempotency_key))
    if task.error_class:
        yield _("Last error"), format_html("<code>{}</code>", name(task.error_class))
    yield _("Backend"), name(task.backend)
    if scene.origin:
        yield scene.origin.label, links.linked(scene.origin.address, scene.origin.shown)
    by = _("Triggered by") if task.ended else _("Enqueued by")
    if scene.parent:
        yield by, _link(scene, scene.parent.pk, scene.parent.function)
    elif task.parent_id:
        yield by, format_html(_("{} (deleted)"), task.parent_id)


def _filtered(scene: TaskData, **parameters: str) -> SafeString:
    """A value, linked to the list of all tasks that have it."""
    [value] = parameters.values()
    query = urlencode({**parameters, **databases.named(scene.task.database)})
    address = f"{links.to(scene.site, 'task_changelist')}?{query}"
    return format_html('<a href="{}">{}</a>', address, name(value))
