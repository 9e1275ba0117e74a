"""The overview as lines of text for a terminal."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from django.utils.translation import gettext as _

from django_dhara import stats
from django_dhara.humanize import (
    format_capped_count,
    format_duration,
    format_number,
    format_rate,
    format_short_time,
    localize_decimal,
    strip_isolates,
    truncate_name,
)
from django_dhara.stats import COUNT_LIMIT, DEPTH_LIMIT, Overview, Point, Tally, WorkerInfo
from django_dhara.stats.limits import LimitState, PausedFunction
from django_dhara.stats.schedules import ScheduleOverview

_LEVEL_MARKERS = {"harm": "!", "warning": "^", "notice": "-"}
#: The maximum number of rows in a table.
MAX_TABLE_ROWS = 30
#: The smallest width of a column of names.
_MIN_NAME_WIDTH = 12


class Line(NamedTuple):
    """A line and its style: "", "head" or "harm"."""

    text: str
    kind: str = ""


def format_overview(overview: Overview, title: str, *, width: int, height: int | None = None) -> list[Line]:
    """Format the overview as lines, with the most important information first.

    Args:
        width: in terminal cells.
        height: the maximum number of lines. Rows of the longest tables are left out first.
    """
    found = [Line(text) for text in (title, *_summary_lines(overview))]
    alerts = _attention_lines(overview)
    tables = [
        _queue_table(overview),
        _function_table(overview),
        *filter(None, [_limit_table(overview)]),
        _worker_table(overview),
    ]
    if height is not None:
        alerts = _truncate_lines(alerts, max(height // 4, 2))
        tables = _fit_tables(tables, height - len(found) - len(alerts) - 1)
    found += [Line(""), *alerts]
    for table in tables:
        if table:
            found += [Line(""), *(Line(row, "head" if not number else "") for number, row in enumerate(table))]
    return [Line(truncate(line.text, width), line.kind) for line in found[:height]]


def _truncate_lines(needs: list[Line], most: int) -> list[Line]:
    if len(needs) <= most:
        return needs
    return [*needs[: most - 1], Line(_("  and %s more") % (len(needs) - most + 1))]


def _fit_tables(tables: list[list[str]], height: int) -> list[list[str]]:
    """Shorten the longest tables until all fit into `height`, each with an empty line before it."""
    lengths = [len(table) for table in tables]
    while sum(lengths) + len(lengths) > max(height, 0) and max(lengths) > 0:
        lengths[lengths.index(max(lengths))] -= 1
    # A table with only its header row is left out.
    return [table[:length] if length > 1 else [] for table, length in zip(tables, lengths, strict=True)]


def _summary_lines(overview: Overview) -> Iterator[str]:
    standing, past = overview.standing, overview.past
    if standing:
        busy, slots = overview.slots
        oldest = f" ({_format_age(overview, overview.ready_since)})" if overview.ready_since else ""
        yield _("Ready %(ready)s  Running %(running)s  Scheduled %(scheduled)s  Dead %(dead)s  Workers %(workers)s") % {
            "ready": format_capped_count(standing.ready, COUNT_LIMIT) + oldest,
            "running": f"{format_capped_count(standing.running, COUNT_LIMIT)} ({busy}/{slots})",
            "scheduled": format_capped_count(standing.scheduled, COUNT_LIMIT),
            "dead": format_capped_count(standing.dead, COUNT_LIMIT),
            "workers": len(overview.alive),
        }
    if standing and (standing.in_line or standing.awaiting):
        yield _("Held: %(in_line)s under limits or pauses, %(awaiting)s waiting for other tasks") % {
            "in_line": format_capped_count(standing.in_line, COUNT_LIMIT),
            "awaiting": format_capped_count(standing.awaiting, COUNT_LIMIT),
        }
    if past:
        total = past.total
        yield _("Runs %(rate)s/min  Failed %(failed)s  Latency %(wait)s, p95 %(waits)s  Run %(run)s, p95 %(runs)s") % {
            "rate": format_rate(total.runs / max(past.seconds, 1) * 60),
            "failed": localize_decimal(f"{total.failure_share:.1%}"),
            "wait": format_short_time(total.latency(0.5)),
            "waits": format_short_time(total.latency(0.95)),
            "run": format_short_time(total.run_time(0.5)),
            "runs": format_short_time(total.run_time(0.95)),
        }
    if overview.agenda and any(overview.agenda.schedules[:4]):
        yield _schedules_line(overview, overview.agenda)


def _schedules_line(overview: Overview, agenda: ScheduleOverview) -> str:
    """The number of schedules, and the next slots."""
    numbers = agenda.schedules
    states = [(_("%s late"), numbers.late), (_("%s paused"), numbers.paused), (_("%s ended"), numbers.ended)]
    details = ", ".join(text % format_number(number) for text, number in states if number)
    coming = [
        f"{truncate_name(each.name)} {format_duration(_seconds_until(overview, each.due_at))}"
        for each in agenda.next_slots
    ]
    return _("Schedules %(number)s  Next %(next)s") % {
        "number": format_number(sum(numbers[:4])) + (f" ({details})" if details else ""),
        "next": ", ".join(coming) or "–",
    }


def _seconds_until(overview: Overview, when: datetime) -> int:
    return max(round((when - overview.now).total_seconds()), 0)


def _attention_lines(overview: Overview) -> list[Line]:
    found = [Line(_("Skipped, because reading took too long: %s") % ", ".join(overview.slow), "harm")]
    found = found if overview.slow else []
    for item in overview.attention:
        since = f" ({_format_age(overview, item.since)})" if item.since and item.kind != "behind" else ""
        kind = "harm" if item.level == "harm" else ""
        found.append(Line(f"{_LEVEL_MARKERS[item.level]} {strip_isolates(item.sentence)}{since}", kind))
    return found or [Line(_("Nothing needs attention."))]


def _format_age(overview: Overview, since: datetime) -> str:
    return format_duration(max(round((overview.now - since).total_seconds()), 0))


def _queue_table(overview: Overview) -> list[str]:
    waiting = {each.queue: each for each in overview.waiting or ()}
    tallies = overview.past.queues if overview.past else {}
    rows = []
    for queue in _sort_by_runs({**dict.fromkeys(waiting, Tally()), **tallies}):
        found = waiting.get(queue)
        ready = format_capped_count(found.ready, DEPTH_LIMIT if found.is_capped else found.ready + 1) if found else "0"
        oldest = _format_age(overview, found.ready_since) if found and found.ready_since else ""
        state = _("paused") if found and found.paused_at else oldest
        rows.append([truncate_name(queue), ready, state, *_run_stat_cells(tallies.get(queue, Tally()), overview)])
    return _format_table((_("QUEUE"), _("READY"), _("OLDEST"), *_run_stat_headers()), rows)


def _function_table(overview: Overview) -> list[str]:
    tallies = overview.past.functions if overview.past else {}
    rows = [
        [truncate_name(function), *_run_stat_cells(tallies[function], overview)] for function in _sort_by_runs(tallies)
    ]
    return _format_table((_("FUNCTION"), *_run_stat_headers()), rows)


def _sort_by_runs(tallies: dict[str, Tally]) -> list[str]:
    return sorted(tallies, key=lambda name: (-tallies[name].runs, name))


def _run_stat_headers() -> tuple[str, ...]:
    return _("RUNS/MIN"), _("FAILED"), _("LATENCY95"), _("RUN95")


def _run_stat_cells(tally: Tally, overview: Overview) -> Iterator[str]:
    minutes = max(overview.past.seconds if overview.past else 0, 1) / 60
    yield format_rate(tally.runs / minutes)
    yield f"{format_number(tally.failed)} ({tally.failure_share:.0%})" if tally.failed else "0"
    yield format_short_time(tally.latency(0.95))
    yield format_short_time(tally.run_time(0.95))


def _limit_table(overview: Overview) -> list[str]:
    """Format a table of the limits that are in use or are not open. Those with the most held tasks come first."""
    words = {"open": _("Open"), "full": _("Full"), "throttled": _("Throttled"), "paused": _("Paused")}
    rows = []
    for limit in sorted(_all_limits(overview), key=lambda each: -each.whole.waiting.number):
        whole, waiting = limit.whole, limit.whole.waiting
        if whole.running or waiting.number or whole.status != "open":
            counts = [
                format_number(whole.running),
                waiting.shown,
                _format_age(overview, waiting.since) if waiting.since else "",
            ]
            rows.append([truncate_name(limit.name), words[whole.status].lower(), _format_limit_value(limit), *counts])
    return _format_table((_("LIMIT"), _("STATUS"), _("NUMBER"), _("RUNNING"), _("HELD"), _("OLDEST")), rows)


def _all_limits(overview: Overview) -> list[LimitState]:
    return [limit for each in overview.held or () for limit in each.survey.limits]


def _format_limit_value(limit: LimitState) -> str:
    """Format a limit's value, such as "5", "100/60s" or "1 each"."""
    if limit.whole.room.number is None:
        return "–"
    text = format_number(limit.whole.room.number) + (
        localize_decimal(f"/{limit.rule.seconds:.10g}s") if limit.rule.seconds else ""
    )
    return _("%s each") % text if limit.rule.per else text


def _worker_table(overview: Overview) -> list[str]:
    tallies = overview.past.workers if overview.past else {}
    words = {"alive": _("alive"), "draining": _("draining"), "late": _("LATE"), "lost": _("LOST")}
    rows = [
        [
            truncate_name(worker.name),
            words[worker.status],
            f"{worker.busy}/{worker.concurrency}",
            format_number(tallies.get(worker.id, Tally()).runs),
            _format_age(overview, worker.heartbeat_at),
        ]
        for worker in sorted(overview.workers or (), key=_worst_first)
    ]
    return _format_table((_("WORKER"), _("STATUS"), _("SLOTS"), _("RUNS"), _("HEARTBEAT")), rows)


def _worst_first(worker: WorkerInfo) -> tuple[bool, str, int]:
    return worker.lives, worker.host, worker.pid


# --------------------------------------------------------------------------------------------------- text in cells


def _format_table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Align a table. The first column is cut if the others leave too little of 80 cells."""
    if not rows:
        return []
    shown = [heads, *rows[:MAX_TABLE_ROWS]]
    widths = [max(map(display_width, column)) for column in zip(*shown, strict=True)]
    widths[0] = max(min(widths[0], 79 - sum(widths[1:]) - 2 * len(widths[1:])), _MIN_NAME_WIDTH)
    return ["  ".join(_align_row(row, widths)) for row in shown]


def _align_row(row: Sequence[str], widths: Sequence[int]) -> Iterator[str]:
    first = truncate(row[0], widths[0])
    yield first + " " * (widths[0] - display_width(first))
    for text, width in zip(row[1:], widths[1:], strict=True):
        yield " " * (width - display_width(text)) + text


def display_width(text: str) -> int:
    """The width of a text in terminal cells."""
    return sum(map(_char_width, text))


def _char_width(character: str) -> int:
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


def truncate(text: str, width: int) -> str:
    """Truncate text to `width` cells. A dotted path keeps its end, because that is the part that differs."""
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
    """The overview as JSON data: durations in seconds, times in ISO 8601. Counts are capped; see `count_limit`."""
    past = overview.past
    paused = [function for each in overview.held or () for function in each.survey.paused_functions]
    return {
        "now": overview.now,
        "range_seconds": overview.range.seconds,
        "not_read": overview.slow,
        "standing": overview.standing._asdict() if overview.standing else None,
        "count_limit": COUNT_LIMIT,
        "ready_since": overview.ready_since,
        "total": _tally_as_json(past.total) if past else None,
        "queues": {name: _tally_as_json(tally) for name, tally in past.queues.items()} if past else None,
        "functions": {name: _tally_as_json(tally) for name, tally in past.functions.items()} if past else None,
        "points": [*map(_point_as_json, past.points)] if past else None,
        "waiting": [each._asdict() for each in overview.waiting] if overview.waiting is not None else None,
        "workers": [each._asdict() for each in overview.workers] if overview.workers is not None else None,
        "schedules": overview.agenda.schedules._asdict() if overview.agenda else None,
        "next_slots": [each._asdict() for each in overview.agenda.next_slots] if overview.agenda else None,
        "limits": [*map(_limit_as_json, _all_limits(overview))] if overview.held else None,
        "paused_functions": [*map(_paused_as_json, paused)] if overview.held else None,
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


def _limit_as_json(limit: LimitState) -> dict[str, object]:
    whole = limit.whole
    return {
        **{name: getattr(limit, name) for name in ("name", "changed_keys", "paused_keys", "throttled_keys")},
        "rule": limit.rule._asdict(),
        "number": whole.room.number,
        "status": whole.status,
        "pause": whole.change.pause._asdict() if whole.change.pause else None,
        "running": whole.running,
        "held": whole.waiting._asdict(),
    }


def _paused_as_json(paused: PausedFunction) -> dict[str, object]:
    return {"function": paused.function, "pause": paused.pause._asdict(), "held": paused.waiting._asdict()}


def _point_as_json(point: Point) -> dict[str, object]:
    return {"start": point.start, "seconds": point.seconds, **_tally_as_json(point.tally)}


def _tally_as_json(tally: Tally) -> dict[str, object]:
    shares = (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
    return {
        **{name: tally.counts[name] for name in stats.COUNTED},
        "latency_seconds": {name: tally.latency(share) for name, share in shares},
        "run_seconds": {name: tally.run_time(share) for name, share in shares},
    }
