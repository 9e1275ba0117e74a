"""Formats a schedule for its detail page."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.core.paginator import Page
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import redaction
from django_dhara.admin import audit, links
from django_dhara.admin.schedule_pages import schedule_data, schedule_text
from django_dhara.admin.text import (
    colored_label,
    exact_time,
    format_name,
    indent_json,
    relative_time_html,
    state_badge,
    visible,
)
from django_dhara.database.times import to_utc
from django_dhara.encoding.payload import without_types
from django_dhara.humanize import format_duration, format_short_time
from django_dhara.models import Schedule, Slot
from django_dhara.schedules.define import CONTEXT, decode_task_options, load_recurrence

#: The maximum displayed length of the arguments, in characters.
MAX_ARGUMENTS_LENGTH = 20_000
_OUTCOME_BADGES = {Slot.Outcome.STARTED: ("completed", "✓"), Slot.Outcome.BY_HAND: ("running", "▸")}
_OPTION_LABELS: dict[str, Any] = {
    "queue_name": gettext_lazy("Queue"),
    "priority": gettext_lazy("Priority"),
    "max_attempts": gettext_lazy("Attempts"),
    "timeout": gettext_lazy("Timeout"),
    "metadata": gettext_lazy("Metadata"),
    "expires": gettext_lazy("Expires after"),
    "keep": gettext_lazy("Kept for"),
    "erase": gettext_lazy("Erased after completion"),
}


def task_badge(site: str, task: Any) -> SafeString | str:
    """Return a badge with the task's state, linked to the task's page."""
    return links.link_or_text(links.admin_url(site, "task_change", task.pk), state_badge(task.shown_state))


def page_context(row: Any, slots: Page[Slot], site: str) -> dict[str, Any]:
    """Return the template context. `site` is the admin site's name."""
    recurrence = schedule_text.stored_recurrence(row)
    arguments = redaction.redact_arguments(row.function, json.dumps(without_types(row.payload), ensure_ascii=False))
    tasks = schedule_data.fetch_tasks_by_id(row.database, [slot.task_id for slot in slots])
    return {
        "title": visible(row.name),
        "database": row.database,
        "now": row.now,
        "badges": schedule_text.badges(row),
        "is_in_trouble": any(schedule_text.problems(row)),
        "status_sentences": [*describe_status(row), *(recurrence.warnings() if recurrence else ())],
        "facts": [*detail_rows(row, site)],
        "arguments": arguments,
        "arguments_shown": indent_json(arguments.text, MAX_ARGUMENTS_LENGTH),
        "runs": recurrence and ([] if row.lacks_row or row.paused_at else schedule_text.preview(recurrence, row.now)),
        "slots": slots,
        "slot_rows": [_format_slot(row, slot, tasks.get(slot.task_id), site) for slot in slots],
        "entries": audit.log_rows(Schedule, row.key, row.now),
    }


def describe_status(row: Any) -> Iterator[SafeString | str]:
    if row.paused_at:
        yield format_html(
            _("This schedule was paused {}. It will not start any tasks until it is resumed."),
            relative_time_html(row.paused_at, row.now),
        )
    elif row.next_slot is None:
        yield _("This schedule will not run again.")
    elif schedule_text.failed_to_start(row):
        yield format_html(_("This schedule was due {}."), relative_time_html(row.next_slot, row.now))
    elif not row.lacks_row:
        message = _("Next run: {}.") if row.due_at > row.now else _("This schedule was due {}.")
        yield format_html(message, relative_time_html(row.due_at, row.now))
    for problem in schedule_text.problems(row):
        yield problem.sentence


def detail_rows(row: Any, site: str) -> Iterator[tuple[str, Any]]:
    """Yield the (label, value) pairs for a schedule's detail page, omitting options that are not set."""
    yield _("Times"), schedule_text.format_times(row)
    tasks_url = links.task_list_url(site, row.database, function=row.function)
    yield _("Function"), links.link_or_text(tasks_url, format_name(row.function))
    yield _("Last run"), format_last_run(row, site) if row.last_task or row.last_slot else _("none yet")
    for label, when in (_("Start"), row.starts_at), (_("End"), row.ends_at):
        if when:
            yield label, relative_time_html(when, row.now)
    yield _("If the previous task has not finished"), _("run anyway") if row.may_overlap else _("skip this run")
    yield _("Missed runs to catch up on"), row.makes_up
    if row.jitter_seconds:
        yield _("Jitter"), _("up to %s") % format_duration(row.jitter_seconds)
    options = decode_task_options(row.options)
    if context := row.options.get(CONTEXT):
        options["metadata"] = context | (options.get("metadata") or {})
    for option, value in options.items():
        label = _OPTION_LABELS.get(option, visible(option))
        yield label, format_duration(value) if option in ("expires", "keep") else visible(value)
    yield _("Source"), row.get_source_display()
    yield _("Created"), relative_time_html(row.created_at, row.now)
    yield _("Changed"), relative_time_html(row.changed_at, row.now)
    yield _("Backend"), format_name(row.backend)


def format_last_run(row: Any, site: str) -> SafeString | str:
    if row.last_task is None:
        return relative_time_html(row.last_slot, row.now)
    return format_html("{} {}", task_badge(site, row.last_task), relative_time_html(row.last_task.enqueued_at, row.now))


def _format_slot(row: Any, slot: Slot, task: Any, site: str) -> dict[str, Any]:
    kind, icon = _OUTCOME_BADGES.get(Slot.Outcome(slot.outcome), ("canceled", "–"))
    label, no_task = slot.get_outcome_display(), _("deleted") if slot.task_id else "–"
    if slot.is_missed:
        kind, icon, label, no_task = "pending", "▲", _("Missed: no worker started it in time"), "–"
    return {
        "when": relative_time_html(slot.slot, row.now),
        "exact": exact_time(slot.slot),
        "outcome": colored_label(kind, icon, label),
        "task": task_badge(site, task) if task else no_task,
        "late": _format_lateness(row, slot),
    }


def _format_lateness(row: Any, slot: Slot) -> str:
    """Return how late the slot's task was enqueued. Jitter does not count as being late."""
    if slot.outcome == Slot.Outcome.BY_HAND or slot.is_missed:
        return "–"
    delay = slot.at - slot.slot
    with suppress(ValueError):
        delay -= load_recurrence(row).delay(row.name, to_utc(slot.slot))
    seconds = max(delay.total_seconds(), 0)
    return format_short_time(seconds) if seconds < 60 else format_duration(seconds)
