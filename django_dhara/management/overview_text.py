"""Formats the queue overview as lines of text for a terminal, or as JSON."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from textwrap import wrap
from typing import NamedTuple

from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara.humanize import (
    escape_invisible,
    format_capped_count,
    format_duration,
    format_number,
    format_rate,
    format_short_time,
    localize_decimal,
    strip_isolates,
    truncate_name,
)
from django_dhara.limits.explain import permits_of
from django_dhara.limits.keys import make_limit_key, split_key
from django_dhara.operate.fleet import is_unhealthy
from django_dhara.search.state_words import Pending, state_label
from django_dhara.stats.aggregates import Point
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.collected import format_total
from django_dhara.stats.current import COUNT_LIMIT, DEPTH_LIMIT, QueueBacklog, count_due_in_line, count_not_due
from django_dhara.stats.limits import LimitState, PausedFunction, redact_key_value
from django_dhara.stats.overview_data import Overview
from django_dhara.stats.problems.phrases import describe_range
from django_dhara.stats.record import COUNTED
from django_dhara.stats.schedules import ScheduleOverview
from django_dhara.stats.tally import Tally

_LEVEL_MARKERS = {CRITICAL: "!", "warning": "^", "notice": "-"}
#: The maximum number of rows in a table.
MAX_TABLE_ROWS = 30
#: The minimum width of a table's first column, which holds names.
_MIN_NAME_WIDTH = 12


class Line(NamedTuple):
    """A line of output. `kind` selects its style: "" for normal text, "head" for a header, "error" for an error."""

    text: str
    kind: str = ""


def format_title(backend: str, overview: Overview) -> str:
    """Format the overview's title line, which shows the backend, the period and the current time."""
    now = timezone.localtime(overview.now) if timezone.is_aware(overview.now) else overview.now
    period = _("in %s") % describe_range(overview.range)
    return f"dhara {backend}  {period}  {now:%Y-%m-%d %H:%M:%S}"


def format_overview(overview: Overview, title: str, *, width: int, height: int | None = None) -> list[Line]:
    """Format the overview as lines, with the most important information first.

    Args:
        width: the maximum line width, in terminal cells. Without a `height`, problems may be longer.
        height: the maximum number of lines. Rows of the longest tables are left out first.
    """
    output = [Line(text) for text in (title, *_summary_lines(overview))]
    alerts = _attention_lines(overview)
    tables = [
        _queue_table(overview),
        _function_table(overview),
        *filter(None, [_limit_table(overview)]),
        _worker_table(overview),
    ]
    if height is not None:
        alerts = _truncate_lines(alerts, max(height // 4, 2))
        tables = _fit_tables(tables, height - len(output) - len(alerts) - 1)
    output += [Line(""), *alerts]
    for table in tables:
        if table:
            output += [Line(""), *(Line(row, "head" if not index else "") for index, row in enumerate(table))]
    whole = set(alerts) if height is None else ()  # the cause of a problem comes last
    return [line if line in whole else Line(truncate(line.text, width), line.kind) for line in output[:height]]


def _truncate_lines(alerts: list[Line], max_lines: int) -> list[Line]:
    if len(alerts) <= max_lines:
        return alerts
    return [*alerts[: max_lines - 1], Line(_("  and %s more") % (len(alerts) - max_lines + 1))]


def _fit_tables(tables: list[list[str]], height: int) -> list[list[str]]:
    """Drop rows from the longest tables until all tables fit in `height` lines, including a blank line before each."""
    lengths = [len(table) for table in tables]
    while sum(lengths) + len(lengths) > max(height, 0) and max(lengths) > 0:
        lengths[lengths.index(max(lengths))] -= 1
    # Omit any table that has been reduced to its header row.
    return [table[:length] if length > 1 else [] for table, length in zip(tables, lengths, strict=True)]


def _summary_lines(overview: Overview) -> Iterator[str]:
    counts, history = overview.status_counts, overview.past
    not_due = {
        state: format_number(count) + "+" * is_capped
        for state, (count, is_capped) in count_not_due(overview.waiting or ()).items()
        if count
    }
    if counts:
        busy_slots, slots = overview.slots
        oldest_age = f" ({_format_age(overview, overview.ready_since)})" if overview.ready_since else ""
        yield _("Ready %(ready)s  Running %(running)s  Scheduled %(scheduled)s  Dead %(dead)s  Workers %(workers)s") % {
            "ready": format_capped_count(counts.ready, COUNT_LIMIT) + oldest_age,
            "running": f"{format_capped_count(counts.running, COUNT_LIMIT)} ({busy_slots}/{slots})",
            "scheduled": not_due.pop(Pending.SCHEDULED, "–" if overview.waiting is None else "0"),
            "dead": format_capped_count(counts.dead, COUNT_LIMIT),
            "workers": len(overview.alive),
        }
    if not_due:
        yield "  ".join(f"{state_label(state)} {number}" for state, number in not_due.items())
    if collected := format_total(queue.collected for queue in overview.waiting or ()):
        yield f"{_('Collected values')} {collected}"
    in_line, is_capped = count_due_in_line(counts, overview.waiting or ()) if counts else (0, False)
    if counts and (in_line or counts.awaiting):
        yield _("Held: %(in_line)s under limits or pauses, %(awaiting)s waiting for other tasks") % {
            "in_line": format_number(in_line) + "+" * is_capped,
            "awaiting": format_capped_count(counts.awaiting, COUNT_LIMIT),
        }
    # The table of limits and the problems count these as held too.
    if counts and counts.in_line > in_line and not is_capped:
        yield _("Under limits or pauses, including tasks that are not due: %s") % format_number(counts.in_line)
    if history:
        total = history.total
        yield _("Runs %(rate)s/min  Failed %(failed)s  Latency %(wait)s, p95 %(waits)s  Run %(run)s, p95 %(runs)s") % {
            "rate": format_rate(history.per_minute(total)),
            "failed": localize_decimal(f"{total.failure_share:.1%}"),
            "wait": format_short_time(total.latency(0.5)),
            "waits": format_short_time(total.latency(0.95)),
            "run": format_short_time(total.run_time(0.5)),
            "runs": format_short_time(total.run_time(0.95)),
        }
    if overview.schedule_overview and any(overview.schedule_overview.schedules[:4]):
        yield _schedules_line(overview, overview.schedule_overview)


def _schedules_line(overview: Overview, schedule_overview: ScheduleOverview) -> str:
    counts = schedule_overview.schedules
    states = [(_("%s late"), counts.late), (_("%s paused"), counts.paused), (_("%s ended"), counts.ended)]
    details = ", ".join(text % format_number(number) for text, number in states if number)
    slots = schedule_overview.next_slots
    upcoming_runs = [f"{truncate_name(slot.name)} {_format_span(slot.due_at - overview.now)}" for slot in slots]
    return _("Schedules %(number)s  Next %(next)s") % {
        "number": format_number(sum(counts[:4])) + (f" ({details})" if details else ""),
        "next": ", ".join(upcoming_runs) or "–",
    }


def _attention_lines(overview: Overview) -> list[Line]:
    alerts = []
    if overview.slow:
        alerts.append(Line(_("Skipped because loading took too long: %s") % ", ".join(overview.slow), "error"))
    for item in overview.attention:
        shows_age = item.since and item.kind not in ("behind", "function_missing")
        age_suffix = f" ({_format_age(overview, item.since)})" if shows_age else ""
        kind = "error" if item.level == CRITICAL else ""
        alerts.append(Line(f"{_LEVEL_MARKERS[item.level]} {strip_isolates(item.sentence)}{age_suffix}", kind))
    return alerts or [Line(_("Nothing needs attention."))]


def _format_age(overview: Overview, since: datetime | None) -> str:
    return _format_span(overview.now - since) if since else ""


def _format_span(span: timedelta) -> str:
    return format_duration(max(round(span.total_seconds()), 0))


def _queue_table(overview: Overview) -> list[str]:
    backlogs = {backlog.queue: backlog for backlog in overview.waiting or ()}
    rows = []
    for queue, tally in overview.queues.items():
        backlog = backlogs.get(queue, QueueBacklog("", queue))
        ready = format_capped_count(backlog.ready, DEPTH_LIMIT) if backlog.is_capped else format_number(backlog.ready)
        state = _("paused") if backlog.paused_at else _format_age(overview, backlog.ready_since)
        rows.append([truncate_name(queue), ready, state, *_run_stat_cells(tally, overview)])
    return _format_table((_("QUEUE"), _("READY"), _("OLDEST"), *_run_stat_headers()), rows)


def _function_table(overview: Overview) -> list[str]:
    run_stats = overview.past.functions if overview.past else {}
    functions = sorted(run_stats, key=lambda name: (-run_stats[name].runs, name))
    rows = [[truncate_name(function), *_run_stat_cells(run_stats[function], overview)] for function in functions]
    return _format_table((_("FUNCTION"), *_run_stat_headers()), rows)


def _run_stat_headers() -> tuple[str, ...]:
    return _("RUNS/MIN"), _("FAILED"), _("LATENCY95"), _("RUN95")


def _run_stat_cells(tally: Tally, overview: Overview) -> Iterator[str]:
    yield format_rate(overview.past.per_minute(tally) if overview.past else 0)
    yield f"{format_number(tally.failed)} ({tally.failure_share:.0%})" if tally.failed else "0"
    yield format_short_time(tally.latency(0.95))
    yield format_short_time(tally.run_time(0.95))


def _limit_table(overview: Overview) -> list[str]:
    """Format a table of the limits that are in use, full, throttled or paused, sorted by the number of held tasks."""
    status_labels = {"open": _("Available"), "full": _("Full"), "throttled": _("Throttled"), "paused": _("Paused")}
    status_labels |= {"breaker_open": _("Breaker open"), "recovering": _("Recovering")}
    rows, outages = [], []
    for limit in sorted(_all_limits(overview), key=lambda state: -state.whole.waiting.number):
        overall_usage, waiting = limit.whole, limit.whole.waiting
        if overall_usage.running or waiting.number or overall_usage.status != "open" or limit.outage:
            status = status_labels[overall_usage.status].lower()
            if limit.outage:
                value = redact_key_value(*split_key(limit.open_keys[0]))
                outages.append(limit.outage.describe(make_limit_key(limit.name, "…" if value is None else value)))
                status += ", " + _("%s open") % format_number(len(limit.open_keys)) if limit.rule.per else ""
            oldest_age = _format_age(overview, waiting.since)
            counts = [format_number(overall_usage.running), waiting.shown]
            rows.append([truncate_name(limit.name), status, _format_limit_value(limit), *counts, oldest_age])
    table = _format_table((_("LIMIT"), _("STATUS"), _("NUMBER"), _("RUNNING"), _("HELD"), _("OLDEST")), rows)
    return [*table, *(line for text in outages for line in wrap(escape_invisible(strip_isolates(text)), 79))]


def _all_limits(overview: Overview) -> list[LimitState]:
    return [limit for summary in overview.held_tasks or () for limit in summary.survey.limits]


def _format_limit_value(limit: LimitState) -> str:
    """Format a limit's value, such as "5", "100/60s" or "1 each"."""
    if (number := permits_of(limit.whole.room)) is None:
        return "–"
    text = format_number(number) + (localize_decimal(f"/{limit.rule.seconds:.10g}s") if limit.rule.seconds else "")
    return _("%s each") % text if limit.rule.per else text


def _worker_table(overview: Overview) -> list[str]:
    """Format a table of the workers. Those that are not alive come first; then they are ordered by host and pid."""
    run_stats = overview.past.workers if overview.past else {}
    status_labels = {"alive": _("alive"), "draining": _("draining"), "late": _("LATE"), "lost": _("LOST")}
    rows = [
        [
            truncate_name(worker.name),
            _("UNHEALTHY") if is_unhealthy(worker) else status_labels[worker.status],
            f"{worker.busy}/{worker.concurrency}",
            format_number(run_stats.get(worker.id, Tally()).runs),
            _format_age(overview, worker.heartbeat_at),
        ]
        for worker in sorted(overview.workers or (), key=lambda worker: (worker.lives, worker.host, worker.pid))
    ]
    return _format_table((_("WORKER"), _("STATUS"), _("BUSY"), _("RUNS"), _("HEARTBEAT")), rows)


# ---------------------------------------------------------------------------------------------------- table layout


def _format_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Align the columns of a table. The first column is truncated if the table would not fit in 80 cells."""
    if not rows:
        return []
    visible_rows = [headers, *rows[:MAX_TABLE_ROWS]]
    widths = [max(map(display_width, column)) for column in zip(*visible_rows, strict=True)]
    widths[0] = max(min(widths[0], 79 - sum(widths[1:]) - 2 * len(widths[1:])), _MIN_NAME_WIDTH)
    return ["  ".join(_align_row(row, widths)) for row in visible_rows]


def _align_row(row: Sequence[str], widths: Sequence[int]) -> Iterator[str]:
    first_cell = truncate(row[0], widths[0])
    yield first_cell + " " * (widths[0] - display_width(first_cell))
    for text, width in zip(row[1:], widths[1:], strict=True):
        yield " " * (width - display_width(text)) + text


def display_width(text: str) -> int:
    """Return the width of the text in terminal cells."""
    return sum(map(_char_width, text))


def _char_width(character: str) -> int:
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


def truncate(text: str, width: int) -> str:
    """Truncate text to `width` cells. For a dotted path, keep the end, which is the distinctive part."""
    if display_width(text) <= width:
        return text
    if " " not in text:
        return f"…{''.join(reversed(list(_take_chars(reversed(text), width - 1))))}"
    return f"{''.join(_take_chars(text, width - 1))}…"


def _take_chars(text: Iterable[str], width: int) -> Iterator[str]:
    for character in text:
        width -= _char_width(character)
        if width < 0:
            return
        yield character


def as_json(overview: Overview) -> dict[str, object]:
    """Convert the overview to JSON data, with durations in seconds and times in ISO 8601.

    Task counts are capped at the value of the `count_limit` key.
    """
    history = overview.past
    paused_functions = [
        function for summary in overview.held_tasks or () for function in summary.survey.paused_functions
    ]
    schedules = overview.schedule_overview
    return {
        "now": overview.now,
        "range_seconds": overview.range.seconds,
        "not_read": overview.slow,
        "standing": overview.status_counts._asdict() if overview.status_counts else None,
        "count_limit": COUNT_LIMIT,
        "ready_since": overview.ready_since,
        "total": _tally_as_json(history.total) if history else None,
        "queues": {name: _tally_as_json(tally) for name, tally in history.queues.items()} if history else None,
        "functions": {name: _tally_as_json(tally) for name, tally in history.functions.items()} if history else None,
        "points": [*map(_point_as_json, history.points)] if history else None,
        "waiting": [*map(_backlog_as_json, overview.waiting)] if overview.waiting is not None else None,
        "workers": [worker._asdict() for worker in overview.workers] if overview.workers is not None else None,
        "schedules": schedules.schedules._asdict() if schedules else None,
        "next_slots": [slot._asdict() for slot in schedules.next_slots] if schedules else None,
        "limits": [*map(_limit_as_json, _all_limits(overview))] if overview.held_tasks else None,
        "paused_functions": [*map(_paused_as_json, paused_functions)] if overview.held_tasks else None,
        "attention": [
            {
                "kind": item.kind,
                "level": item.level,
                "sentence": strip_isolates(item.sentence),
                "since": item.since,
                "queue": item.queue,
                "function": item.function,
                "number": item.number,
            }
            for item in overview.attention
        ],
    }


def _backlog_as_json(backlog: QueueBacklog) -> dict[str, object]:
    return backlog._asdict() | {"collected": backlog.collected._asdict()}


def _limit_as_json(limit: LimitState) -> dict[str, object]:
    overall_usage = limit.whole
    return {
        **{name: getattr(limit, name) for name in ("name", "changed_keys", "paused_keys", "throttled_keys")},
        "rule": limit.rule._asdict(),
        "number": overall_usage.room.number,
        "status": overall_usage.status,
        "pause": overall_usage.change.pause._asdict() if overall_usage.change.pause else None,
        "running": overall_usage.running,
        "held": overall_usage.waiting._asdict(),
        "open_keys": len(limit.open_keys),
        "outage": limit.outage._asdict() if limit.outage else None,
    }


def _paused_as_json(paused_function: PausedFunction) -> dict[str, object]:
    return {
        "function": paused_function.function,
        "pause": paused_function.pause._asdict(),
        "held": paused_function.waiting._asdict(),
    }


def _point_as_json(point: Point) -> dict[str, object]:
    return {"start": point.start, "seconds": point.seconds, **_tally_as_json(point.tally)}


def _tally_as_json(tally: Tally) -> dict[str, object]:
    percentiles = (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
    return {
        **{name: tally.counts[name] for name in COUNTED},
        "latency_seconds": {name: tally.latency(fraction) for name, fraction in percentiles},
        "run_seconds": {name: tally.run_time(fraction) for name, fraction in percentiles},
    }
