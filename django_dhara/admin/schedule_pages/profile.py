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
from django_dhara.admin.text import badge, exact, moment, name, pretty, span, tag, visible
from django_dhara.humanize import short_time
from django_dhara.models import Schedule, Slot
from django_dhara.schedules.define import options_of

#: The maximum number of characters shown of the arguments.
SHOWN = 20_000
_OUTCOMES = {Slot.Outcome.STARTED: ("completed", "✓"), Slot.Outcome.BY_HAND: ("running", "▸")}


def task_badge(site: str | None, task: Any) -> SafeString | str:
    """The state of a task, linked to its page if the user may see it (`site` is not None)."""
    return links.linked(links.to(site, "task_change", task.pk) if site else "", badge(task.state))


def page(row: Any, slots: Page[Slot], site: str | None) -> dict[str, Any]:
    """The context of the template. `site` is None if the user may not see tasks."""
    when, arguments = schedule_text.stored(row), schedule_data.arguments(row)
    return {
        "title": visible(row.name),
        "original": visible(row.name),
        "change": True,
        "has_view_permission": True,
        "now": row.now,
        "badges": schedule_text.badges(row),
        "is_in_trouble": any(schedule_text.problems(row)),
        "standing": [*standing(row), *(when.warnings() if when else ())],
        "facts": [*facts(row, site)],
        "arguments": arguments,
        "arguments_shown": pretty(arguments.text, SHOWN),
        "runs": schedule_text.preview(when, row.now) if when else None,
        "slots": slots,
        "past": [_past(row, one, site) for one in schedule_data.past(row, slots)],
        "entries": [*history.entries(Schedule, row.key, row.now)],
    }


def standing(row: Any) -> Iterator[SafeString | str]:
    """Yield sentences that describe the schedule's status."""
    if row.paused_at:
        yield format_html(
            _("This schedule was paused {}. It starts no tasks until it is resumed."), moment(row.paused_at, row.now)
        )
    elif row.next_slot is None:
        yield _("This schedule will not run again.")
    elif schedule_text.has_failed(row):
        yield format_html(_("This schedule was due {}."), moment(row.next_slot, row.now))
    else:
        message = _("Next run: {}.") if row.due_at > row.now else _("This schedule was due {}.")
        yield format_html(message, moment(row.due_at, row.now))
    for problem in schedule_text.problems(row):
        yield problem.sentence


def facts(row: Any, site: str | None) -> Iterator[tuple[str, Any]]:
    """Labels and values, without empty ones."""
    yield _("Times"), schedule_text.times(row)
    yield _("Function"), _tasks(row, site)
    yield _("Last run"), _last(row, site)
    for label, when in (_("Start"), row.starts_at), (_("End"), row.ends_at):
        if when:
            yield label, moment(when, row.now)
    yield _("If the previous task has not finished"), _("run anyway") if row.may_overlap else _("skip the slot")
    yield _("Missed slots to catch up on"), row.makes_up
    if row.jitter_seconds:
        yield _("Jitter"), _("up to %s") % span(row.jitter_seconds)
    for option, value in options_of(row.options).items():
        yield _option(option), span(value) if option == "expires" else visible(value)
    yield _("Source"), row.get_source_display()
    yield _("Created"), moment(row.created_at, row.now)
    yield _("Changed"), moment(row.changed_at, row.now)
    yield _("Backend"), name(row.backend)


def _option(name: str) -> str:
    """The label of an option of the call."""
    labels = {
        "queue_name": _("Queue"),
        "priority": _("Priority"),
        "max_attempts": _("Attempts"),
        "timeout": _("Timeout"),
        "metadata": _("Metadata"),
        "expires": _("Expires after"),
    }
    return labels.get(name, visible(name))


def _tasks(row: Any, site: str | None) -> SafeString | str:
    """The function, linked to its tasks."""
    address = links.to(site, "task_changelist") if site else ""
    query = urlencode({"function": row.function, **databases.named(row.database)})
    return links.linked(address and f"{address}?{query}", name(row.function))


def _last(row: Any, site: str | None) -> SafeString | str:
    if row.last_task is None:
        return moment(row.last_slot, row.now) if row.last_slot else _("none yet")
    return format_html("{} {}", task_badge(site, row.last_task), moment(row.last_task.enqueued_at, row.now))


def _past(row: Any, past: schedule_data.SlotOutcome, site: str | None) -> dict[str, Any]:
    """Format a slot for the template."""
    kind, sign = _OUTCOMES.get(Slot.Outcome(past.row.outcome), ("canceled", "–"))
    return {
        "when": moment(past.row.slot, row.now),
        "exact": exact(past.row.slot),
        "outcome": tag(kind, sign, past.row.get_outcome_display()),
        "task": task_badge(site, past.task) if past.task else (_("deleted") if past.row.task_id else "–"),
        "late": _late(past.late),
    }


def _late(late: timedelta | None) -> str:
    if late is None:
        return "–"
    seconds = late.total_seconds()
    return short_time(seconds) if seconds < 60 else span(seconds)
