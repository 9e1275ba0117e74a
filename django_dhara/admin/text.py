"""Formats times, states, JSON and names for display in the admin."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any

from django.db.models import CharField, TextChoices
from django.db.models.expressions import RawSQL
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara import humanize
from django_dhara.database.link_sql import JOB_STATE
from django_dhara.errors import TaskCanceled
from django_dhara.search.state_words import SHOWN_STATE, Pending
from django_dhara.states import State


class Job(TextChoices):
    """The names under which a COMPLETED task is shown unless its subtasks have completed too; see `JOB_STATE`."""

    PART_DEAD = "PART_DEAD", gettext_lazy("Subtask dead")
    PART_OPEN = "PART_OPEN", gettext_lazy("Subtask unfinished")
    PART_CANCELED = "PART_CANCELED", gettext_lazy("Subtask canceled")


#: The color, symbol and label of each state, from most to least urgent. The symbols make colors unnecessary.
STATE_LOOKS: dict[str, tuple[str, str, Any]] = {
    state: (kind, sign, state.label)
    for state, kind, sign in (
        (State.DEAD, "dead", "✕"),
        (Job.PART_DEAD, "dead", "!"),
        (State.RUNNING, "running", "▸"),
        (Job.PART_OPEN, "running", "◑"),
        (State.PENDING, "pending", "○"),
        (Pending.READY, "pending", "○"),
        (Pending.SCHEDULED, "pending", "◷"),
        (Pending.RETRYING, "pending", "↻"),
        (Pending.WAITING, "pending", "◔"),
        (State.HELD, "held", "◇"),
        (State.CANCELED, "canceled", "⊘"),
        (Job.PART_CANCELED, "canceled", "⊘"),
        (State.COMPLETED, "completed", "✓"),
    )
}

#: Names are truncated to this length on list pages.
NAME_LENGTH = 60

#: Short aliases for the functions that replace invisible characters with visible escape sequences.
visible, visible_lines = humanize.escape_invisible, humanize.escape_invisible_multiline
format_duration, format_number = humanize.format_duration, humanize.format_number


def first_line(text: str, length: int = 200) -> str:
    """Return the first line of `text`, truncated to `length` characters."""
    return truncate(text.strip().split("\n", 1)[0], length)


def message_context(text: str) -> dict[str, str]:
    """Return an error's first line as `message`, and its whole text as `rest` unless that line shows all of it."""
    message = first_line(text)
    return {"message": message, "rest": visible_lines(text) if message != text.strip() else ""}


def truncate(text: str, length: int) -> str:
    """Shorten a text to `length` characters, and then escape the invisible ones."""
    return visible(text if len(text) <= length else text[:length] + "…")


def relative_time(when: datetime, now: datetime) -> str:
    """Format a time relative to `now`, such as "in 40 s", "now" or "5 min ago"."""
    seconds = (when - now).total_seconds()
    if abs(seconds) < 1:
        return _("now")
    return (_("in %s") if seconds > 0 else _("%s ago")) % format_duration(abs(seconds))


def exact_time(when: datetime) -> str:
    """Format a time in the current time zone, with a precision of one second."""
    if timezone.is_aware(when):
        when = timezone.localtime(when)
    return f"{when:%Y-%m-%d %H:%M:%S %Z}".strip()


def relative_time_html(when: datetime | None, now: datetime) -> SafeString | str:
    """Return a `<time>` element that shows a time relative to `now`, with the exact time as its tooltip."""
    return _time_element(when, relative_time(when, now), "future" if when > now else "past") if when else "–"


def exact_time_html(when: datetime, now: datetime) -> SafeString:
    """Return a `<time>` element that shows a time in the current time zone, followed by a hint such as "5 min ago"."""
    markup = '<time class="dhara-time" datetime="{}">{}</time> <span class="dhara-hint">{}</span>'
    return format_html(markup, when.isoformat(), exact_time(when), relative_time(when, now))


def short_time_html(when: datetime) -> SafeString:
    """Return a `<time>` element that shows a future time to the minute."""
    return _time_element(when, exact_time(when)[:16], "future")


def age_html(when: datetime | None, now: datetime) -> SafeString | str:
    """Return a `<time>` element that shows the time elapsed since `when`, such as "5 min"."""
    return _time_element(when, format_duration(max(round((now - when).total_seconds()), 0)), "past") if when else "–"


def _time_element(when: datetime, text: str, tense: str) -> SafeString:
    markup = '<time class="dhara-time dhara-{}" datetime="{}" title="{}">{}</time>'
    return format_html(markup, tense, when.isoformat(), exact_time(when), text)


def badge_state() -> RawSQL:
    """Return an expression for the state that a task's badge shows. It takes the task's subtasks into account."""
    return RawSQL(f"coalesce({JOB_STATE}, {SHOWN_STATE})", (), CharField())  # noqa: S611 - constants


def state_badge(state: str) -> SafeString:
    """Return a colored badge with the name and symbol of a state."""
    return colored_label(*state_look(state))


def state_look(state: str) -> tuple[str, str, Any]:
    return STATE_LOOKS.get(state) or ("unknown", "?", visible(state))


def alert(kind: str, text: str) -> SafeString:
    """Return a sentence that stands out in a status panel."""
    return format_html('<strong class="dhara-alert dhara-{}">{}</strong>', kind, text)


def with_note(text: str, note: str) -> SafeString:
    """Return a text, followed by a note in a muted color."""
    return format_html('{} <span class="dhara-quiet">{}</span>', text, note)


def colored_label(kind: str, sign: str, label: str) -> SafeString:
    """Return a colored badge with the symbol `sign`. `kind` selects the CSS class in dhara/admin.css."""
    return format_html(
        '<span class="dhara-tag dhara-{}"><span class="dhara-sign" aria-hidden="true">{}</span>{}</span>',
        kind,
        sign,
        label,
    )


def format_name(text: object, length: int | None = None) -> SafeString:
    """Return a user-supplied name as HTML, wrapped in `<bdi>` so that right-to-left text cannot reorder nearby text.

    Args:
        length: the maximum number of characters to show. A longer name appears in full in the tooltip.
    """
    full_name = visible(text)
    display_name = full_name if length is None else humanize.truncate_name(full_name, length)
    # Let the browser wrap a long name after each dot and underscore. No break is added at the end of the name, so a
    # comma that follows it stays on the same line.
    parts = SafeString(_WRAP_AFTER.sub(r"\g<0><wbr>", html.escape(display_name)))
    if display_name == full_name:
        return format_html('<bdi class="dhara-name">{}</bdi>', parts)
    return format_html('<bdi class="dhara-name" title="{}">{}</bdi>', full_name, parts)


def format_names(names: Iterable[object]) -> SafeString:
    return format_html_join(", ", "{}", zip(map(format_name, names)))


def error_name(path: str) -> str:
    """Return the name of an exception class as a traceback shows it: "KeyError" instead of "builtins.KeyError"."""
    return path.removeprefix("builtins.")


def worker_name(worker: Any, address: str = "") -> SafeString:
    """Return a worker's name as a link to the URL `address`.

    The worker's host and PID are appended, unless the name already includes them.
    """
    name_html = format_name(worker.name, NAME_LENGTH)
    name_html = format_html('<a href="{}">{}</a>', address, name_html) if address else name_html
    if worker.host in worker.name and str(worker.pid) in worker.name:
        return name_html
    return with_note(name_html, host_and_pid(worker))


def host_and_pid(worker: Any) -> SafeString:
    """Format a worker's host and PID as "host:pid"."""
    return format_html("<bdi>{}:{}</bdi>", visible(worker.host), worker.pid)


_WRAP_AFTER = re.compile(r"[._](?=.)", re.DOTALL)


_JSON_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"?|[\[\]{},:]|[^\s"\[\]{},:]+')
#: Matches a JSON list or object that contains a single simple value, so that it can be shown on one line.
_SINGLE_VALUE = re.compile(r"([\[{])\n +([^\[\]{}\n]{1,80})\n *([\]}])")
_MAX_INDENT = 20


def indent_json(json: str, limit: int) -> str:
    """Pretty-print JSON text, and truncate it after about `limit` characters.

    The text is not parsed, only indented according to its brackets. As a result, this also works for JSON that is
    incomplete, is deeply nested, or contains numbers that are too long for Python.
    """
    parts: list[str] = []
    depth = size = 0
    after_opening = False
    for match in _JSON_TOKEN.finditer(json):
        token = match.group()
        is_closing = token in ("]", "}")
        depth -= is_closing
        # Start a new line after an opening bracket and before a closing one, except inside "[]" and "{}".
        part = _newline(depth) + token if (after_opening or is_closing) and after_opening != is_closing else token
        after_opening = token in ("[", "{")
        depth += after_opening
        parts.append(part + (_newline(depth) if token == "," else " " if token == ":" else ""))
        size += len(parts[-1])
        if size > limit:
            parts.append("…")
            break
    return visible_lines(_SINGLE_VALUE.sub(r"\1\2\3", "".join(parts)))


def _newline(depth: int) -> str:
    return "\n" + "  " * min(max(depth, 0), _MAX_INDENT)


def unknown_backend_message() -> str:
    """Return a message with `{}` in place of the backend's alias."""
    return _("The backend {} is not in this project's TASKS setting. It was removed, or belongs to another project.")


def no_worker_message() -> str:
    return _("No live worker serves this queue. Start one with “manage.py dhara_worker”.")


def is_stop(error_class: str | None) -> bool:
    """Return whether this "error" is how a function stops when its task is canceled."""
    return error_class == f"{TaskCanceled.__module__}.{TaskCanceled.__qualname__}"


def attempts_allowed(task: Any) -> int:
    """Return the highest value that `attempts_used()` can reach.

    Runs that were lost because their worker died do not count against `max_attempts`, unless `max_attempts` is 1.
    """
    return int(task.max_attempts + (task.lost if task.max_attempts > 1 else 0))


def attempts_used(task: Any) -> int:
    """Return the number of attempts so far, counted in the same way as `TaskResult.attempts`.

    This includes failed runs, runs that were lost because their worker died, and the current or successful run.
    """
    return int(task.failures + task.lost + (task.state in (State.RUNNING, State.COMPLETED)))
