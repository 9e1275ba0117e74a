"""The tables of the overview: statistics by queue, by function and by worker."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.admin.links import Links, link_or_text
from django_dhara.admin.text import NAME_LENGTH, age_html, colored_label, format_name, worker_name
from django_dhara.humanize import format_capped_count, format_number, format_rate, format_short_time
from django_dhara.stats import DEPTH_LIMIT, History, Overview, QueueBacklog, Tally, WorkerInfo

#: The maximum number of rows in a table, and of characters in a function's path.
MAX_ROWS, MAX_FUNCTION_LENGTH = 30, 100


class Cell(NamedTuple):
    """A cell of a table; `kind` is a class of dhara/overview.css."""

    value: SafeString | str
    kind: str = ""


class Table(NamedTuple):
    """A table with links."""

    name: str
    title: str
    heads: list[Cell]
    rows: list[list[Cell]]
    more: str


def build_tables(overview: Overview, links: Links, *, may_see_workers: bool) -> Iterator[Table]:
    if overview.past:
        yield _queue_table(overview, overview.past, links)
        yield _function_table(overview.past, links)
    if may_see_workers and overview.workers is not None:
        yield _worker_table(overview, overview.workers, links)


def _make_table(key: str, title: str, heads: Sequence[str], rows: list[list[Cell]]) -> Table:
    kinds = [cell.kind for cell in rows[0]] if rows else [""] * len(heads)
    more = len(rows) - MAX_ROWS
    text = ngettext("%s more is not shown.", "%s more are not shown.", more) % more if more > 0 else ""
    return Table(key, title, [Cell(*pair) for pair in zip(heads, kinds, strict=True)], rows[:MAX_ROWS], text)


def _queue_table(overview: Overview, past: History, links: Links) -> Table:
    waiting: dict[str, list[QueueBacklog]] = {}
    for each in overview.waiting or ():
        waiting.setdefault(each.queue, []).append(each)
    tallies = past.queues
    names = sorted({*tallies, *waiting}, key=lambda queue: (-(tallies[queue].runs if queue in tallies else 0), queue))
    rows = [
        _queue_row(queue, tallies.get(queue) or Tally(), waiting.get(queue, []), overview, links) for queue in names
    ]
    heads = [_("Queue"), _("Ready"), _("Oldest"), *_stats_headers()]
    if any(each.held for each in overview.waiting or ()):
        heads.insert(3, _("Held"))
        for queue, row in zip(names, rows, strict=True):
            row.insert(3, _held_cell(waiting.get(queue, []), links.tasks(state="held", queue=queue)))
    return _make_table("queues", _("By queue"), heads, rows)


def _queue_row(
    queue: str, tally: Tally, waiting: Sequence[QueueBacklog], overview: Overview, links: Links
) -> list[Cell]:
    ready = sum(each.ready for each in waiting)
    since = min((each.ready_since for each in waiting if each.ready_since), default=None)
    shown = link_or_text(links.tasks(queue=queue), format_name(queue, NAME_LENGTH))
    if any(each.paused_at for each in waiting):
        shown = format_html("{} {}", shown, colored_label("pending", "❚❚", _("Paused")))
    count = format_capped_count(ready, DEPTH_LIMIT if any(each.is_capped for each in waiting) else ready + 1)
    shown_count = link_or_text(links.ready(queue=queue), count) if ready else count
    return [
        Cell(shown, "dhara-first"),
        Cell(shown_count, "dhara-figure"),
        Cell(age_html(since, overview.now) if since else "–", "dhara-figure"),
        *map(_hide_on_narrow_screen, _stats_cells(tally, overview.past, links.tasks(queue=queue, errors="yes"))),
    ]


def _held_cell(waiting: Sequence[QueueBacklog], address: str) -> Cell:
    held = sum(each.held for each in waiting)
    count = format_number(held) + "+" * any(each.is_held_capped for each in waiting)
    return Cell(link_or_text(address, count) if held else count, "dhara-figure")


def _hide_on_narrow_screen(cell: Cell) -> Cell:
    """On a narrow screen, a queue shows only one figure: its failures."""
    return cell if cell.kind.endswith("failures") else Cell(cell.value, f"{cell.kind} dhara-spare")


def _function_table(past: History, links: Links) -> Table:
    tallies = sorted(past.functions.items(), key=lambda pair: (-pair[1].runs, pair[0]))
    rows = [
        [
            Cell(
                link_or_text(links.tasks(function=function), format_name(function, MAX_FUNCTION_LENGTH)), "dhara-first"
            ),
            *_stats_cells(tally, past, links.tasks(function=function, errors="yes")),
        ]
        for function, tally in tallies
    ]
    return _make_table("functions", _("By function"), (_("Function"), *_stats_headers()), rows)


def _stats_headers() -> tuple[str, ...]:
    return (
        _("Runs/min"),
        _("Failed"),
        _("Deaths"),
        _("Latency p50"),
        _("Latency p95"),
        _("Run time p50"),
        _("Run time p95"),
        _("Run time p99"),
    )


def _stats_cells(tally: Tally, past: History | None, errors: str) -> Iterator[Cell]:
    minutes = max(past.seconds if past else 0, 1) / 60
    yield Cell(format_rate(tally.runs / minutes), "dhara-figure")
    yield Cell(_format_failures(tally, errors), "dhara-figure dhara-failures")
    yield Cell(format_number(tally.counts["dead"]), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.latency(0.5)), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.latency(0.95)), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.run_time(0.5)), "dhara-figure dhara-spare")
    yield Cell(format_short_time(tally.run_time(0.95)), "dhara-figure")
    yield Cell(format_short_time(tally.run_time(0.99)), "dhara-figure dhara-spare")


def _format_failures(tally: Tally, address: str) -> SafeString | str:
    if not tally.failed:
        return "0"
    text = format_number(tally.failed)
    if tally.failure_share >= 0.005:
        text = f"{text} ({tally.failure_share:.0%})"
    kind = "dhara-harm" if tally.failure_share >= 0.1 else ""
    if not address:
        return format_html('<span class="{}">{}</span>', kind, text)
    return format_html('<a class="{}" href="{}">{}</a>', kind, address, text)


_STATUS = {
    "alive": ("completed", "✓", gettext_lazy("Alive")),
    "draining": ("pending", "▾", gettext_lazy("Draining")),
    "late": ("dead", "!", gettext_lazy("Late")),
    "lost": ("dead", "✕", gettext_lazy("Lost")),
}


def _worker_table(overview: Overview, workers: Sequence[WorkerInfo], links: Links) -> Table:
    past = overview.past
    rows = []
    for worker in sorted(workers, key=lambda one: (one.lives, one.host, one.pid)):
        tally = past.workers.get(worker.id, Tally()) if past else Tally()
        colour, sign, word = _STATUS[worker.status]
        rows.append(
            [
                Cell(worker_name(worker, links.worker(worker.id)), "dhara-first"),
                Cell(colored_label(colour, sign, str(word))),
                Cell(f"{format_number(worker.busy)}/{format_number(worker.concurrency)}", "dhara-figure"),
                Cell(format_number(tally.runs), "dhara-figure dhara-spare"),
                Cell(format_number(tally.failed), "dhara-figure dhara-spare"),
                Cell(age_html(worker.heartbeat_at, overview.now), "dhara-figure"),
            ]
        )
    long = past is not None and past.range.seconds > 3600
    runs = _("Runs, last hour") if long else _("Runs")
    heads = (_("Worker"), _("Status"), _("Busy slots"), runs, _("Failed"), _("Heartbeat"))
    return _make_table("workers", _("By worker"), heads, rows)
