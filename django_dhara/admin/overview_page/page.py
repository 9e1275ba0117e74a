"""The overview page. It lists problems that need attention, then key figures, charts and tables for a time range."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.db import Error
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.admin import audit, databases
from django_dhara.admin.drawing import charts
from django_dhara.admin.lists import database_choices
from django_dhara.admin.overview_page import graphs, shard_table, tables
from django_dhara.admin.queue_pages.queue_data import make_key
from django_dhara.admin.text import colored_label, format_name, relative_time_html
from django_dhara.admin_urls import AdminUrls
from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.humanize import (
    NAME_BEGINS,
    NAME_ENDS,
    NO_BREAK,
    format_capped_count,
    format_duration,
    format_number,
    format_rate,
    format_short_time,
    localize_decimal,
)
from django_dhara.models import Queue
from django_dhara.operate.fleet import is_unhealthy
from django_dhara.search.state_words import Pending, state_label
from django_dhara.states import State
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES, History
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.catalog import TYPES
from django_dhara.stats.collected import format_total
from django_dhara.stats.current import (
    COUNT_LIMIT,
    QueueBacklog,
    StatusCounts,
    WorkerInfo,
    count_due_in_line,
    count_not_due,
    ready_search,
)
from django_dhara.stats.overview_data import Overview
from django_dhara.stats.problems.phrases import describe_range
from django_dhara.tasks.shards import database_of

_LABELS = {
    "5m": gettext_lazy("5 min"),
    "1h": gettext_lazy("1 h"),
    "24h": gettext_lazy("24 h"),
    "7d": gettext_lazy("7 days"),
}
#: The page's automatic refresh interval for each time range, in seconds.
_REFRESH = {"5m": 5, "1h": 5, "24h": 15, "7d": 30}
_DEFAULT_RANGE = "1h"


def overview_context(request: HttpRequest) -> dict[str, Any]:
    """Return the template context. `is_shown` is false if the user may not view tasks."""
    if not request.user.has_perm("dhara.view_task"):
        return {"is_shown": False}
    if unsupported_database := databases.unsupported(request):
        return {"is_shown": False, "unsupported": unsupported_database}
    alias = databases.selected_alias(request)
    time_range = RANGES.get(request.GET.get("range", ""), RANGES[_DEFAULT_RANGE])
    range_urls = {key: f"?{urlencode({'range': key, **databases.query_params(alias)})}" for key in RANGES}
    context: dict[str, Any] = {
        "is_shown": True,
        "ranges": [(_LABELS[key], url, key == time_range.name) for key, url in range_urls.items()],
        "refresh": _REFRESH[time_range.name],
        "database": alias,
        "databases": database_choices(request, range=time_range.name),
    }
    if readings := shard_table.read_shards():
        context["shards"] = shard_table.build_table(readings, alias, time_range.name)
        own = [reading for shard, reading in readings.items() if database_of(shard) == alias]
        if own and own[0].trouble:
            return {**context, "trouble": own[0].trouble, "is_not_migrated": any(each.is_not_migrated for each in own)}
    try:
        overview = overview_data.overview(alias, None, time_range)
    except Error as error:
        return {**context, "trouble": type(error).__name__, "is_not_migrated": is_not_migrated(error)}
    links = AdminUrls(alias, getattr(request, "current_app", None))
    return {**context, **_content_context(overview, links, may_see_workers=request.user.has_perm("dhara.view_worker"))}


def _content_context(overview: Overview, links: AdminUrls, *, may_see_workers: bool) -> dict[str, Any]:
    history = overview.past
    charted = history and graphs.trim_start(history)
    chart_list = graphs.build_charts(charted) if charted else []
    return {
        "now": overview.now,
        "in_words": describe_range(overview.range),
        "items": [*_attention_items(overview, links)],
        "is_slow": bool(overview.slow),
        "hides_sessions": overview.hides_sessions,
        "main_cards": [*_main_cards(overview, overview.status_counts, links)] if overview.status_counts else [],
        "minor_cards": [*_minor_cards(overview, links)],
        "history_cards": [*_history_cards(history, links)] if history else [],
        "charts": chart_list,
        "hatch": charts.HATCH,
        "values": graphs.value_rows(charted, chart_list) if charted else [],
        "tables": [*tables.build_tables(overview, links, may_see_workers=may_see_workers)],
    }


def _attention_items(overview: Overview, links: AdminUrls) -> Iterator[dict[str, Any]]:
    pauses = [item for item in overview.attention if item.kind == "paused"]
    authors = audit.find_authors(
        Queue, [(make_key(item.backend, item.queue), item.since) for item in pauses if item.since]
    )
    badges = {
        CRITICAL: colored_label("dead", "!", _("Critical")),
        "warning": colored_label("pending", "▲", _("Warning")),
        "notice": colored_label("canceled", "i", _("Note")),
    }
    for item in overview.attention:
        author = authors.get(make_key(item.backend, item.queue), "") if item.kind == "paused" else ""
        # The message for a queue that is falling behind already says how long its tasks have waited, so do not append
        # the duration to that message.
        start = item.since if item.kind not in ("behind", "function_missing") else None
        url, link_text = links.of(item)
        yield {
            "level": "critical" if item.level == CRITICAL else item.level,
            "badge": badges[item.level],
            "sentence": sentence_to_html(item.sentence),
            "since": _describe_start(start, overview.now, author) if start else "",
            "remedy": TYPES[item.kind].remedy,
            "url": url,
            "link_text": link_text,
        }


def _describe_start(start: datetime, now: datetime, author: str) -> SafeString:
    when = relative_time_html(min(start, now - timedelta(seconds=1)), now)
    return (
        format_html(_("Paused {} by {}."), when, format_name(author)) if author else format_html(_("Began {}."), when)
    )


def sentence_to_html(sentence: str) -> SafeString:
    """Convert a sentence to HTML, formatting each name that is enclosed in `NAME_BEGINS` and `NAME_ENDS`."""
    leading_text, *parts = sentence.split(NAME_BEGINS)
    names_and_text = (
        (format_name(name), following_text)
        for name, _separator, following_text in (part.partition(NAME_ENDS) for part in parts)
    )
    return format_html("{}{}", leading_text, format_html_join("", "{}{}", names_and_text))


# ------------------------------------------------------------------------------------------------------------ figures


class Card(NamedTuple):
    """A card that shows one key figure. `address` is the URL that it links to, and `kind` selects its CSS class."""

    label: str
    value: str
    detail: str
    address: str
    kind: str = ""


def _main_cards(overview: Overview, counts: StatusCounts, links: AdminUrls) -> Iterator[Card]:
    """Yield the figures that say whether work is piling up, being done, or failing."""
    yield _ready_card(overview, format_capped_count(counts.ready, COUNT_LIMIT), links)
    busy_slots, total_slots = map(format_number, overview.slots)
    detail = _("capacity: %(busy)s of %(slots)s in use") % {"busy": busy_slots, "slots": total_slots}
    running_text = format_capped_count(counts.running, COUNT_LIMIT)
    yield Card(_("Running"), running_text, detail if overview.workers else "", links.tasks(state=State.RUNNING))
    died_count = overview.past.total.counts["dead"] if overview.past else 0
    # A task that is retried by hand can die more than once.
    text = ngettext("%(number)s death in %(range)s", "%(number)s deaths in %(range)s", died_count)
    detail = text % {"number": format_number(died_count), "range": describe_range(overview.range)}
    dead_text = format_capped_count(counts.dead, COUNT_LIMIT)
    kind = "critical" if any(item.kind == "dead" for item in overview.attention) else ""
    yield Card(_("Dead tasks"), dead_text, detail if overview.past else "", links.page("task_dead"), kind)


def _minor_cards(overview: Overview, links: AdminUrls) -> Iterator[Card]:
    if overview.workers is not None:
        has_late = any(worker.status == "late" for worker in overview.workers)
        url = links.page("worker_changelist", status="live" if has_late else "")
        yield Card(_("Workers"), format_number(len(overview.alive)), _worker_status_summary(overview.workers), url)
    if overview.waiting is not None:
        for state, (count, is_capped) in count_not_due(overview.waiting).items():
            if count or state != Pending.WAITING:
                yield Card(state_label(state), format_number(count) + "+" * is_capped, "", links.tasks(state=state))
        if collected := format_total(queue.collected for queue in overview.waiting):
            queues_url = links.page("queue_changelist")
            by_queue = format_html('<a href="{}" data-dhara-optional>{}</a>', queues_url, _("By queue"))
            detail = format_html("{} {}", _("Waiting to be combined into tasks."), by_queue if queues_url else "")
            yield Card(_("Collected values"), collected, detail, "")
    if counts := overview.status_counts:
        yield from _held_card(counts, overview.waiting or (), links)


def _ready_card(overview: Overview, number: str, links: AdminUrls) -> Card:
    ready_since = overview.ready_since
    wait_seconds = (overview.now - ready_since).total_seconds() if ready_since else 0.0
    detail = (
        _("oldest %s") % format_duration(max(round(wait_seconds), 0)) if ready_since else _idle_ready_detail(overview)
    )
    url = links.tasks(**{"is": "ready"}, q=ready_search(overview.status_counts))
    return Card(_("Ready"), number, detail, url, "critical" if wait_seconds >= 60 else "")


def _held_card(counts: StatusCounts, queues: Sequence[QueueBacklog], links: AdminUrls) -> Iterator[Card]:
    in_line, is_capped = count_due_in_line(counts, queues)
    parts = (
        (_("%s waiting for other tasks"), counts.awaiting, counts.awaiting >= COUNT_LIMIT),
        (_("%s held by a limit or pause"), in_line, is_capped),
    )
    if detail := ", ".join(text % (format_number(count) + "+" * has_more) for text, count, has_more in parts if count):
        total = min(counts.awaiting + in_line, COUNT_LIMIT)
        number = format_number(total) + "+" * (is_capped or total == COUNT_LIMIT)
        yield Card(_("Held"), number, detail, links.tasks(**{"is": "held"}))


def _idle_ready_detail(overview: Overview) -> str:
    """Return the detail text for the "Ready" card when there are no ready tasks outside of paused queues."""
    if any(queue.ready for queue in overview.waiting or ()):
        return _("all in paused queues")
    is_idle = overview.waiting is not None and not any(
        queue.held or queue.collected.number for queue in overview.waiting
    )
    return _("nothing is waiting") if is_idle else ""


def _worker_status_summary(workers: Sequence[WorkerInfo]) -> str:
    labels = {"unhealthy": _("%s unhealthy"), "late": _("%s late"), "lost": _("%s lost"), "draining": _("%s draining")}
    counts = Counter("unhealthy" if is_unhealthy(worker) else worker.status for worker in workers)
    return ", ".join(text % counts[status] for status, text in labels.items() if counts[status])


def _history_cards(history: History, links: AdminUrls) -> Iterator[Card]:
    total = history.total
    runs_text = _("%s runs") % format_number(total.runs)
    if (charted := total.completed + total.failed) < total.runs:
        runs_text = _("%(runs)s, %(number)s of them completed or failed") % {
            "runs": runs_text,
            "number": format_number(charted),
        }
    yield Card(_("Throughput"), _("%s/min") % format_rate(history.per_minute(total)), runs_text, "")
    failed_text = _("%(failed)s of %(runs)s runs") % {
        "failed": format_number(total.failed),
        "runs": format_number(charted),
    }
    failure_rate = localize_decimal(f"{total.failure_share:.1%}") if total.failed else "0 %"
    kind = "critical" if total.failure_share >= 0.1 else ""
    yield Card(
        _("Failed"), failure_rate, failed_text, links.tasks(q=history.failed_search) if total.failed else "", kind
    )
    for label, get_percentile in ((_("Latency p50"), total.latency), (_("Run time p50"), total.run_time)):
        detail = f"p95 {format_short_time(get_percentile(0.95))}".replace(" ", NO_BREAK)
        yield Card(label, format_short_time(get_percentile(0.5)), detail if total.runs else "", "")
