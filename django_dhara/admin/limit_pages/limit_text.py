"""Formats limits, keys, pauses and tasks for the templates."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from urllib.parse import quote

from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_dhara.admin.text import NAME_LENGTH, age, moment, name, tag, visible
from django_dhara.humanize import grouped, span
from django_dhara.limits.rules import Rule
from django_dhara.stats.limit_backlog import Depth
from django_dhara.stats.limits import KeyState, LimitState, Paused, shown_value


def amount(rule: Rule, number: int | None) -> str:
    """A limit as text, such as "5 at once", "10 per second" or "100 per 5 min"."""
    if number is None:
        return _("unlimited")
    per_unit = {1: _("%s per second"), 60: _("%s per minute"), 3600: _("%s per hour"), 86_400: _("%s per day")}
    if rule.seconds in per_unit:
        return per_unit[int(rule.seconds)] % grouped(number)
    if rule.seconds:
        return _("%(number)s per %(time)s") % {"number": grouped(number), "time": _period(rule.seconds)}
    return _("%s at once") % grouped(number)


def _period(seconds: float) -> str:
    """Format a period exactly. `span()` rounds, and would show 90 seconds as a minute."""
    is_round = seconds % 3600 == 0 or (seconds % 60 == 0 and seconds < 86_400)
    return span(seconds) if is_round else _("%s s") % grouped(int(seconds) if seconds == int(seconds) else seconds)


def options(rule: Rule) -> list[str]:
    found = [
        rule.per and _("for each %s") % visible(rule.per),
        rule.burst and _("bursts of %s") % grouped(rule.burst),
        rule.fifo and _("in order"),
    ]
    return [text for text in found if text]


def in_code(rule: Rule) -> str:
    return ", ".join([amount(rule, rule.number), *options(rule)])


def badge(key: KeyState) -> str:
    return {
        "open": tag("completed", "✓", _("Open")),
        "full": tag("running", "●", _("Rate limit reached") if key.room.rule.seconds else _("Full")),
        "throttled": tag("pending", "▾", _("Throttled")),
        "paused": tag("pending", "‖", _("Paused")),
    }[key.status]


def pause(paused: Paused, now: datetime) -> str:
    """Describe a pause: when it started, when it ends, and why."""
    since = moment(paused.since, now)
    if paused.until:
        text = format_html(_("Paused {}, ends {}."), since, moment(paused.until, now))
    else:
        text = format_html(_("Paused {}, with no end time."), since)
    return format_html("{} <q>{}</q>", text, name(paused.reason)) if paused.reason else text


def value(text: str) -> str:
    """The value of a key, unless it is hidden."""
    return _("hidden") if shown_value(text) is None else name(text, NAME_LENGTH)


def waiting(depth: Depth, now: datetime) -> dict[str, str]:
    return {"waiting": depth.shown, "oldest": age(depth.since, now) if depth.since else "–"}


def of_key(key: KeyState, now: datetime) -> dict[str, Any]:
    room, change = key.room, key.change
    throttle = _("Throttled for another %s.") % span(room.throttled_seconds) if room.throttled_seconds else ""
    return {
        # A stable id keeps a refresh from assigning this row's buttons to another key.
        "id": quote(shown_value(key.value) or str(change.id or "")),
        "name": value(key.value),
        "value": shown_value(key.value),
        "change": change,
        "badge": badge(key),
        "amount": amount(room.rule, room.number),
        "note": pause(change.pause, now) if change.pause else throttle,
        "running": grouped(key.running),
        "token": _token(key.next_token_seconds),
        **waiting(key.waiting, now),
    }


def _token(seconds: float | None) -> str:
    if seconds is None:
        return ""
    return _("in %s") % span(seconds) if seconds else _("now")


def of_limit(limit: LimitState, now: datetime) -> dict[str, Any]:
    keys = (
        (_("%s paused"), limit.paused_keys),
        (_("%s throttled"), limit.throttled_keys),
        (_("%s changed"), limit.changed_keys),
    )
    return {
        **of_key(limit.whole, now),
        "name": name(limit.name),
        "backend": name(limit.backend),
        "rule": limit.rule,
        "is_live": limit.is_live,
        "options": ", ".join(options(limit.rule)),
        "in_code": amount(limit.rule, limit.rule.number),
        "special_keys": ", ".join(text % grouped(count) for text, count in keys if count),
    }
