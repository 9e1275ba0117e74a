"""The tables on the overview page: statistics by queue, by function and by worker."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.links import link_or_text
from django_dhara.admin.text import NAME_LENGTH, age_html, colored_label, format_name, worker_name
from django_dhara.admin.worker_pages.profile import worker_badge
from django_dhara.admin_urls import AdminUrls
from django_dhara.humanize import format_number, format_rate, format_short_time
from django_dhara.operate.fleet import is_unhealthy
from django_dhara.stats.aggregates import History
from django_dhara.stats.current import COUNT_LIMIT, DEPTH_LIMIT, QueueBacklog, WorkerInfo, ready_search
from django_dhara.stats.overview_data import Overview
from django_dhara.stats.tally import Tally

#: The maximum number of rows in a table, and the maximum displayed length of a function's path.
MAX_ROWS, MAX_FUNCTION_LENGTH = 30, 100


class Cell(NamedTuple):
    """A table cell. `kind` holds its CSS classes, which are defined in dhara/overview.css."""

    value: SafeString | str
    kind: str = ""


class Table(NamedTuple):
    """A table on the overview. `heads` is the header row, and `more` is a note about rows that were left out."""

    name: str
    title: str
    heads: list[Cell]
    rows: list[list[Cell]]
    more: str


def build_tables(overview: Overview, links: AdminUrls, *, may_see_workers: bool) -> Iterator[Table]:
    if overview.past:
        yield _queue_table(overview, overview.past, links)
        yield _function_table(overview.past, links)
    if may_see_workers and overview.workers is not None:
        yield _worker_table(overview, overview.workers, links)


def _make_table(key: str, title: str, headers: Sequence[str], rows: list[list[Cell]]) -> Table:
    css_classes = [cell.kind for cell in rows[0]] if rows else [""] * len(headers)
    omitted_count = len(rows) - MAX_ROWS
    text = (
        ngettext("%s more row is not shown.", "%s more rows are not shown.", omitted_count) % omitted_count
        if omitted_count > 0
        else ""
    )
    return Table(key, title, [Cell(*pair) for pair in zip(headers, css_classes, strict=True)], rows[:MAX_ROWS], text)


def _queue_table(overview: Overview, history: History, links: AdminUrls) -> Table:
    backlogs_by_queue: dict[str, list[QueueBacklog]] = {}
    for backlog in overview.waiting or ():
        backlogs_by_queue.setdefault(backlog.queue, []).append(backlog)
    has_held = any(backlog.shown_as_held for backlog in overview.waiting or ())
    rows = [
        [
            *_backlog_cells(queue, backlogs_by_queue.get(queue, []), overview, links, has_held=has_held),
            *map(
                _hide_on_narrow_screen, _stats_cells(tally, history, links.tasks(queue=queue, q=history.failed_search))
            ),
        ]
        for queue, tally in overview.queues.items()
    ]
    optional = [_("Held")] * has_held + [_("Running")] * bool(overview.running_by_queue)
    return _make_table(
        "queues", _("By queue"), [_("Queue"), _("Ready"), _("Oldest"), *optional, *_stats_headers()], rows
    )


def _backlog_cells(
    queue: str, backlogs: Sequence[QueueBacklog], overview: Overview, links: AdminUrls, *, has_held: bool
) -> Iterator[Cell]:
    def count_cell(count: int, *, is_capped: bool, **filters: str) -> Cell:
        text = format_number(count) + "+" * is_capped
        return Cell(link_or_text(links.tasks(**filters, queue=queue), text) if count else text, "dhara-figure")

    name_html = link_or_text(links.tasks(queue=queue), format_name(queue, NAME_LENGTH))
    if any(backlog.paused_at for backlog in backlogs):
        name_html = format_html("{} {}", name_html, colored_label("pending", "❚❚", _("Paused")))
    yield Cell(name_html, "dhara-first")
    ready = {"is": "ready", "q": ready_search(overview.status_counts)}
    is_capped = any(backlog.is_capped and backlog.ready >= DEPTH_LIMIT for backlog in backlogs)
    yield count_cell(sum(backlog.ready for backlog in backlogs), is_capped=is_capped, **ready)
    ready_since = min((backlog.ready_since for backlog in backlogs if backlog.ready_since), default=None)
    yield Cell(age_html(ready_since, overview.now), "dhara-figure")
    if has_held:
        is_capped = any(backlog.is_held_capped for backlog in backlogs)
        yield count_cell(sum(backlog.shown_as_held for backlog in backlogs), is_capped=is_capped, **{"is": "held"})
    if running := overview.running_by_queue:
        is_capped = sum(running.values()) >= COUNT_LIMIT
        yield _hide_on_narrow_screen(count_cell(running.get(queue, 0), is_capped=is_capped, state="RUNNING"))


def _hide_on_narrow_screen(cell: Cell) -> Cell:
    """Add the CSS class that hides a cell on narrow screens, unless the cell shows the number of failures."""
    return cell if cell.kind.endswith("failures") else Cell(cell.value, f"{cell.kind} dhara-spare")


def _function_table(history: History, links: AdminUrls) -> Table:
    tallies = sorted(history.functions.items(), key=lambda pair: (-pair[1].runs, pair[0]))
    rows = [
        [
            Cell(
                link_or_text(links.tasks(function=function), format_name(function, MAX_FUNCTION_LENGTH)), "dhara-first"
            ),
            *_stats_cells(tally, history, links.tasks(function=function, q=history.failed_search)),
        ]
        for function, tally in tallies
    ]
    return _make_table("functions", _("By function"), (_("Function"), *_stats_headers()), rows)


def _stats_headers() -> tuple[str, ...]:
    return _("Runs/min"), _("Failed runs"), _("Died"), _("Latency p95"), _("Run time p95")


def _stats_cells(tally: Tally, history: History, errors_url: str) -> Iterator[Cell]:
    yield Cell(format_rate(history.per_minute(tally)), "dhara-figure")
    yield Cell(_format_failures(tally, errors_url), "dhara-figure dhara-failures")
    yield Cell(format_number(tally.counts["dead"]), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.latency(0.95)), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.run_time(0.95)), "dhara-figure")


def _format_failures(tally: Tally, url: str) -> SafeString | str:
    if not tally.failed:
        return "0"
    text = format_number(tally.failed)
    if tally.failure_share >= 0.005:
        text = f"{text} ({tally.failure_share:.0%})"
    css_class = "dhara-critical" if tally.failure_share >= 0.1 else ""
    return format_html('<a class="{}" href="{}">{}</a>', css_class, url, text) if url else text


def _worker_table(overview: Overview, workers: Sequence[WorkerInfo], links: AdminUrls) -> Table:
    history = overview.past
    rows = []
    for worker in sorted(workers, key=lambda info: (info.lives, not is_unhealthy(info), info.host, info.pid)):
        tally = history.workers.get(worker.id, Tally()) if history else Tally()
        rows.append(
            [
                Cell(worker_name(worker, links.page("worker_change", worker.id)), "dhara-first"),
                Cell(worker_badge(worker)),
                Cell(f"{format_number(worker.busy)}/{format_number(worker.concurrency)}", "dhara-figure"),
                Cell(format_number(tally.runs), "dhara-figure dhara-spare"),
                Cell(format_number(tally.failed), "dhara-figure dhara-spare"),
                Cell(age_html(worker.heartbeat_at, overview.now), "dhara-figure"),
            ]
        )
    range_exceeds_hour = history is not None and history.range.seconds > 3600
    runs_header = _("Runs, last hour") if range_exceeds_hour else _("Runs")
    headers = (_("Worker"), _("Status"), _("Busy"), runs_header, _("Failed"), _("Heartbeat"))
    return _make_table("workers", _("By worker"), headers, rows)
