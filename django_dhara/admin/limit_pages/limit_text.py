"""Formats limits, keys, pauses and tasks for the templates."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any
from urllib.parse import quote

from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import links
from django_dhara.admin.text import (
    NAME_LENGTH,
    age_html,
    colored_label,
    error_name,
    format_name,
    relative_time_html,
    visible,
)
from django_dhara.humanize import format_duration, format_number, format_period
from django_dhara.limits.explain import Outage, permits_of
from django_dhara.limits.rules import Rule
from django_dhara.stats.limit_backlog import Depth
from django_dhara.stats.limits import KeyState, LimitState, PauseInfo, redact_key_value


def format_amount(rule: Rule, number: int | None) -> str:
    """Format a limit as text, such as "5 at once", "10 per second" or "100 per 5 min"."""
    if number is None:
        return _("Breaker") if rule.give_up_after else _("unlimited")
    labels_by_period = {1: _("%s per second"), 60: _("%s per minute"), 3600: _("%s per hour"), 86_400: _("%s per day")}
    if rule.seconds in labels_by_period:
        return labels_by_period[int(rule.seconds)] % format_number(number)
    if rule.seconds:
        return _("%(number)s per %(time)s") % {"number": format_number(number), "time": format_period(rule.seconds)}
    return _("%s at once") % format_number(number)


def describe_options(rule: Rule) -> list[str]:
    options = [
        rule.per and _("for each %s") % visible(rule.per),
        rule.burst and _("bursts of %s") % format_number(rule.burst),
        rule.fifo and _("in order"),
        rule.give_up_after and _("gives up after %s") % format_period(rule.give_up_after),
    ]
    return [text for text in options if text]


def describe_rule(rule: Rule) -> str:
    return ", ".join([format_amount(rule, rule.number), *describe_options(rule)])


def status_badge(key: KeyState) -> str:
    return {
        "open": colored_label("completed", "✓", _("Available")),
        "breaker_open": colored_label("dead", "✕", _("Breaker open")),
        "recovering": colored_label("running", "▴", _("Recovering")),
        "full": colored_label("running", "●", _("Rate limit reached") if key.room.rule.seconds else _("Full")),
        "throttled": colored_label("pending", "▾", _("Throttled")),
        "paused": colored_label("pending", "‖", _("Paused")),
    }[key.status]


def _limit_badges(limit: LimitState) -> Iterator[str]:
    """Yield the badges of a limit. A limit with `per` has no capacity of its own, so they describe its keys."""
    if not limit.rule.per or limit.whole.status in ("paused", "throttled"):
        yield status_badge(limit.whole)
    if not limit.rule.per:
        return
    opened, recovering = len(limit.open_keys), len(limit.recovering_keys)
    paused, throttled = limit.paused_keys, limit.throttled_keys
    for count, kind, sign, label in (
        (opened, "dead", "✕", ngettext("Breaker open for %s key", "Breaker open for %s keys", opened)),
        (recovering, "running", "▴", ngettext("%s key recovering", "%s keys recovering", recovering)),
        (paused, "pending", "‖", ngettext("%s key paused", "%s keys paused", paused)),
        (throttled, "pending", "▾", ngettext("%s key throttled", "%s keys throttled", throttled)),
    ):
        if count:
            yield colored_label(kind, sign, label % format_number(count))


def describe_pause(paused: PauseInfo, now: datetime) -> str:
    start_html = relative_time_html(paused.since, now)
    if paused.until:
        text = format_html(_("Paused {}, ends {}."), start_html, relative_time_html(paused.until, now))
    else:
        text = format_html(_("Paused {}, with no end time."), start_html)
    return format_html("{} <q>{}</q>", text, format_name(paused.reason)) if paused.reason else text


def describe_outage(outage: Outage, site: str) -> str:
    """Describe an open key. The error links to its task."""
    url = links.admin_url(site, "task_change", outage.task_id) if outage.task_id else ""
    error = links.link_or_text(url, format_name(error_name(outage.error_class)))
    probe = _("A probe is running.")
    if outage.next_probe_at:
        probe = format_html(_("The next probe is due {}."), relative_time_html(outage.next_probe_at, outage.now))
    return format_html(_("Opened {}, after {}. {}"), relative_time_html(outage.opened_at, outage.now), error, probe)


def format_key_value(name: str, text: str) -> str:
    """Format a key's value for display, or return a placeholder if it is redacted."""
    return _("hidden") if redact_key_value(name, text) is None else format_name(text, NAME_LENGTH)


def backlog_context(depth: Depth, now: datetime) -> dict[str, str]:
    return {"waiting": depth.shown, "oldest": age_html(depth.since, now)}


def key_context(name: str, key: KeyState, now: datetime, site: str) -> dict[str, Any]:
    capacity, change = key.room, key.change
    rule = capacity.rule._replace(give_up_after=None) if key.value else capacity.rule  # a key is not called "Breaker"
    throttle_note = (
        _("Throttled for another %s.") % format_duration(capacity.throttled_seconds)
        if capacity.throttled_seconds
        else ""
    )
    return {
        # The table row needs a stable HTML id. Without one, an automatic refresh could reuse the row for a different
        # key just as the user clicks a button in it.
        "id": quote(redact_key_value(name, key.value) or str(change.id or "")),
        "name": format_key_value(name, key.value),
        "value": redact_key_value(name, key.value),
        "change": change,
        "badge": status_badge(key),
        "amount": _("probes only") if key.outage else format_amount(rule, permits_of(capacity)),
        "outage": describe_outage(key.outage, site) if key.outage else "",
        "note": describe_pause(change.pause, now) if change.pause else throttle_note,
        # A task that calls a rate's `take()` is not counted, so a zero would prove nothing.
        "running": format_number(key.running) if key.running or not rule.seconds else "–",
        "token": "" if capacity.closed_seconds else _format_next_token(key.next_token_seconds),
        **backlog_context(key.waiting, now),
    }


def _format_next_token(seconds: float | None) -> str:
    if seconds is None:
        return ""
    return _("in %s") % format_duration(seconds) if seconds else _("now")


def limit_context(limit: LimitState, now: datetime, site: str) -> dict[str, Any]:
    look = ("running", "●", _("Holding tasks")) if limit.whole.waiting.number else ("completed", "✓", _("Nothing held"))
    return {
        **key_context(limit.name, limit.whole, now, site),
        "badge": format_html_join(" ", "{}", zip(_limit_badges(limit))) or colored_label(*look),
        "has_open_keys": bool(limit.open_keys),
        "name": format_name(limit.name),
        "backend": format_name(limit.backend),
        "rule": limit.rule,
        "is_live": limit.is_live,
        "options": ", ".join(describe_options(limit.rule)),
        "in_code": format_amount(limit.rule, limit.rule.number),
        "changed_keys": limit.changed_keys,
    }
