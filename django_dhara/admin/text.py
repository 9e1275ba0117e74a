"""Times, states, JSON and names as text."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _

from django_dhara import humanize
from django_dhara.states import State

#: A sign for each state, so that color is not the only difference.
SIGNS = {
    State.PENDING: "○",
    State.HELD: "◇",
    State.RUNNING: "▸",
    State.COMPLETED: "✓",
    State.DEAD: "✕",
    State.CANCELED: "⊘",
}

#: The maximum length of a name in a list.
NAME_LENGTH = 60

visible, visible_lines, span, grouped = (
    humanize.escape_invisible,
    humanize.escape_invisible_multiline,
    humanize.format_duration,
    humanize.format_number,
)


def first_line(text: str, length: int = 200) -> str:
    """The first line of `text`, cut to `length` characters."""
    line = text.strip().split("\n", 1)[0]
    return visible(line if len(line) <= length else line[:length] + "…")


def relative_time(when: datetime, now: datetime) -> str:
    """A time relative to `now`: "in 40 s", "now", "5 min ago"."""
    seconds = (when - now).total_seconds()
    if abs(seconds) < 1:
        return _("now")
    return (_("in %s") if seconds > 0 else _("%s ago")) % span(abs(seconds))


def exact_time(when: datetime) -> str:
    """A time in the current time zone, to the second."""
    if timezone.is_aware(when):
        when = timezone.localtime(when)
    return f"{when:%Y-%m-%d %H:%M:%S %Z}".strip()


def relative_time_html(when: datetime | None, now: datetime) -> SafeString | str:
    """A time relative to `now`, with the exact time as title."""
    return _time_element(when, relative_time(when, now), "future" if when > now else "past") if when else "–"


def age_html(when: datetime, now: datetime) -> SafeString:
    """The time since `when`, without "ago"."""
    return _time_element(when, span(max(round((now - when).total_seconds()), 0)), "past")


def _time_element(when: datetime, shown: str, tense: str) -> SafeString:
    markup = '<time class="dhara-time dhara-{}" datetime="{}" title="{}">{}</time>'
    return format_html(markup, tense, when.isoformat(), exact_time(when), shown)


def state_badge(state: str) -> SafeString:
    """A state as a colored label with its sign."""
    known = state in State.values
    return colored_label(
        state.lower() if known else "unknown", SIGNS[State(state)] if known else "?", _state_label(state)
    )


def _state_label(state: str) -> str:
    return str(State(state).label) if state in State.values else visible(state)


def colored_label(kind: str, sign: str, label: str) -> SafeString:
    """A colored label; `kind` names its colors in dhara/admin.css."""
    return format_html(
        '<span class="dhara-tag dhara-{}"><span class="dhara-sign" aria-hidden="true">{}</span>{}</span>',
        kind,
        sign,
        label,
    )


def format_name(text: object, length: int | None = None) -> SafeString:
    """Format an arbitrary name. `bdi` keeps right-to-left text from reordering the text around it.

    Args:
        length: the maximum number of characters to show. A longer name appears in full in the tooltip.
    """
    whole = visible(text)
    shown = whole if length is None else humanize.truncate_name(whole, length)
    # A long path may wrap after its dots and underscores, but not before a comma that follows it.
    parts = format_html_join(_BREAK, "{}", ((part,) for part in _PART.findall(shown)))
    if shown == whole:
        return format_html('<bdi class="dhara-name">{}</bdi>', parts)
    return format_html('<bdi class="dhara-name" title="{}">{}</bdi>', whole, parts)


def worker_name(worker: Any, address: str = "") -> SafeString:
    """The name of a worker, linked to its page. Host and pid follow, unless the name contains them."""
    shown = format_name(worker.name, NAME_LENGTH)
    shown = format_html('<a href="{}">{}</a>', address, shown) if address else shown
    if worker.host in worker.name and str(worker.pid) in worker.name:
        return shown
    return format_html('{} <span class="dhara-quiet">{}</span>', shown, host_and_pid(worker))


def host_and_pid(worker: Any) -> SafeString:
    """The host and pid of a worker, as host:pid."""
    return format_html("<bdi>{}:{}</bdi>", visible(worker.host), worker.pid)


_BREAK = mark_safe("<wbr>")
_PART = re.compile(r"[^._]*[._]|[^._]+")


_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"?|[\[\]{},:]|[^\s"\[\]{},:]+')
#: Matches a list or object with a single simple value, which is put on one line.
_SINGLE_VALUE = re.compile(r"([\[{])\n +([^\[\]{}\n]{1,80})\n *([\]}])")
_MAX_INDENT = 20


def indent_json(json: str, limit: int) -> str:
    """JSON text on several lines, cut after about `limit` characters.

    The text is indented by its brackets and not parsed. So it may be incomplete, deeply nested, or contain numbers that
    are too long for Python.
    """
    parts: list[str] = []
    depth = size = 0
    opened = False
    for match in _TOKEN.finditer(json):
        token = match.group()
        closes = token in ("]", "}")
        depth -= closes
        # A new line after an opening and before a closing bracket, but none inside an empty pair.
        part = _newline(depth) + token if (opened or closes) and opened != closes else token
        opened = token in ("[", "{")
        depth += opened
        parts.append(part + (_newline(depth) if token == "," else " " if token == ":" else ""))
        size += len(parts[-1])
        if size > limit:
            parts.append("…")
            break
    return visible_lines(_SINGLE_VALUE.sub(r"\1\2\3", "".join(parts)))


def _newline(depth: int) -> str:
    return "\n" + "  " * min(max(depth, 0), _MAX_INDENT)


def missing_task_message(id_: object) -> str:
    return _("Task %s does not exist. It may have been deleted.") % visible(id_)


def attempts_allowed(task: Any) -> int:
    """Return the maximum that `attempts_used()` can reach. A lost run uses up an attempt only if `max_attempts` is
    1."""
    return int(task.max_attempts + (task.lost if task.max_attempts > 1 else 0))


def attempts_used(task: Any) -> int:
    """Count the failed and lost runs plus the current or successful one, as `TaskResult.attempts` does."""
    return int(task.failures + task.lost + (task.state in (State.RUNNING, State.COMPLETED)))
