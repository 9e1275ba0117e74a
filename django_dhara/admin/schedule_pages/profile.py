"""Formats a schedule for its detail page."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

from django.core.paginator import Page
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin import databases, links
from django_dhara.admin.queue_pages import history
from django_dhara.admin.schedule_pages import schedule_data, schedule_text
from django_dhara.admin.text import (
    colored_label,
    exact_time,
    format_name,
    indent_json,
    relative_time_html,
    span,
    state_badge,
    visible,
)
from django_dhara.humanize import format_short_time
from django_dhara.models import Schedule, Slot
from django_dhara.schedules.define import decode_task_options

#: The maximum number of characters shown of the arguments.
MAX_ARGUMENTS_LENGTH = 20_000
_OUTCOMES = {Slot.Outcome.STARTED: ("completed", "✓"), Slot.Outcome.BY_HAND: ("running", "▸")}


def task_badge(site: str | None, task: Any) -> SafeString | str:
    """The state of a task, linked to its page if the user may see it (`site` is not None)."""
    return links.link_or_text(links.admin_url(site, "task_change", task.pk) if site else "", state_badge(task.state))


def page_context(row: Any, slots: Page[Slot], site: str | None) -> dict[str, Any]:
    """The context of the template. `site` is None if the user may not see tasks."""
    when, arguments = schedule_text.stored_recurrence(row), schedule_data.arguments(row)
    return {
        "title": visible(row.name),
        "original": visible(row.name),
        "change": True,
        "has_view_permission": True,
        "now": row.now,
        "badges": schedule_text.badges(row),
        "is_in_trouble": any(schedule_text.problems(row)),
        "standing": [*describe_status(row), *(when.warnings() if when else ())],
        "facts": [*detail_rows(row, site)],
        "arguments": arguments,
        "arguments_shown": indent_json(arguments.text, MAX_ARGUMENTS_LENGTH),
        "runs": schedule_text.preview(when, row.now) if when else None,
        "slots": slots,
        "past": [_format_slot(row, one, site) for one in schedule_data.slot_outcomes(row, slots)],
        "entries": [*history.log_rows(Schedule, row.key, row.now)],
    }


def describe_status(row: Any) -> Iterator[SafeString | str]:
    """Yield sentences that describe the schedule's status."""
    if row.paused_at:
        yield format_html(
            _("This schedule was paused {}. It starts no tasks until it is resumed."),
            relative_time_html(row.paused_at, row.now),
        )
    elif row.next_slot is None:
        yield _("This schedule will not run again.")
    elif schedule_text.failed_to_start(row):
        yield format_html(_("This schedule was due {}."), relative_time_html(row.next_slot, row.now))
    else:
        message = _("Next run: {}.") if row.due_at > row.now else _("This schedule was due {}.")
        yield format_html(message, relative_time_html(row.due_at, row.now))
    for problem in schedule_text.problems(row):
        yield problem.sentence


def detail_rows(row: Any, site: str | None) -> Iterator[tuple[str, Any]]:
    """Labels and values, without empty ones."""
    yield _("Times"), schedule_text.format_times(row)
    yield _("Function"), _function_link(row, site)
    yield _("Last run"), _format_last_run(row, site)
    for label, when in (_("Start"), row.starts_at), (_("End"), row.ends_at):
        if when:
            yield label, relative_time_html(when, row.now)
    yield _("If the previous task has not finished"), _("run anyway") if row.may_overlap else _("skip the slot")
    yield _("Missed slots to catch up on"), row.makes_up
    if row.jitter_seconds:
        yield _("Jitter"), _("up to %s") % span(row.jitter_seconds)
    for option, value in decode_task_options(row.options).items():
        yield _option_label(option), span(value) if option == "expires" else visible(value)
    yield _("Source"), row.get_source_display()
    yield _("Created"), relative_time_html(row.created_at, row.now)
    yield _("Changed"), relative_time_html(row.changed_at, row.now)
    yield _("Backend"), format_name(row.backend)


def _option_label(name: str) -> str:
    """Return the label to display for a task option."""
    labels = {
        "queue_name": _("Queue"),
        "priority": _("Priority"),
        "max_attempts": _("Attempts"),
        "timeout": _("Timeout"),
        "metadata": _("Metadata"),
        "expires": _("Expires after"),
    }
    return labels.get(name, visible(name))


def _function_link(row: Any, site: str | None) -> SafeString | str:
    """The function, linked to its tasks."""
    address = links.admin_url(site, "task_changelist") if site else ""
    query = urlencode({"function": row.function, **databases.query_params(row.database)})
    return links.link_or_text(address and f"{address}?{query}", format_name(row.function))


def _format_last_run(row: Any, site: str | None) -> SafeString | str:
    if row.last_task is None:
        return relative_time_html(row.last_slot, row.now) if row.last_slot else _("none yet")
    return format_html("{} {}", task_badge(site, row.last_task), relative_time_html(row.last_task.enqueued_at, row.now))


def _format_slot(row: Any, past: schedule_data.SlotOutcome, site: str | None) -> dict[str, Any]:
    """Format a slot for the template."""
    kind, sign = _OUTCOMES.get(Slot.Outcome(past.row.outcome), ("canceled", "–"))
    return {
        "when": relative_time_html(past.row.slot, row.now),
        "exact": exact_time(past.row.slot),
        "outcome": colored_label(kind, sign, past.row.get_outcome_display()),
        "task": task_badge(site, past.task) if past.task else (_("deleted") if past.row.task_id else "–"),
        "late": _format_lateness(past.late),
    }


def _format_lateness(late: timedelta | None) -> str:
    if late is None:
        return "–"
    seconds = late.total_seconds()
    return format_short_time(seconds) if seconds < 60 else span(seconds)
