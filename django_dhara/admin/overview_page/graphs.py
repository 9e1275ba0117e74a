"""The charts on the overview, which the pages of queues and workers show too."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from django.utils import timezone
from django.utils.dates import WEEKDAYS_ABBR
from django.utils.html import format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.drawing import charts
from django_dhara.admin.drawing.charts import HEIGHT, AxisLabel, Bar, Chart, TimeScale
from django_dhara.humanize import format_number, format_rate, format_short_time
from django_dhara.stats.aggregates import RANGES, History, Point
from django_dhara.stats.problems.phrases import describe_range
from django_dhara.stats.tally import Tally, sum_tallies

PERCENTILES = {"p50": 0.5, "p95": 0.95}
#: A chart has at least this many intervals, if its range does.
MIN_POINTS = 10


def trim_start(past: History) -> History:
    """Leave out the time before the first run if that is most of the range, as on a new site."""
    first = next((index for index, point in enumerate(past.points) if point.tally.counts.total()), 0)
    kept = max(len(past.points) - first + 1, MIN_POINTS)
    return replace(past, points=past.points[-kept:]) if kept < len(past.points) / 2 else past


def build_charts(past: History) -> list[Chart]:
    labels = _step_labels(past)
    chart = partial(_percentile_chart, past, labels)
    return [
        _throughput_chart(past, labels),
        chart("latency", _("Queue latency"), _("time that due tasks wait for a worker"), Tally.latency),
        chart("run-time", _("Run time"), _("of finished runs"), Tally.run_time),
    ]


def last_hour_charts(points: Sequence[Point], now: datetime) -> list[Chart]:
    """Return the charts for the last hour, or an empty list if there is no data."""
    if not points:
        return []
    total = sum_tallies(point.tally for point in points)
    return build_charts(trim_start(History(RANGES["1h"], now, list(points), {("", ""): total}, {})))


def _throughput_chart(history: History, labels: Sequence[str]) -> Chart:
    minutes = history.range.step / 60
    bars = [
        Bar(point.tally.completed / minutes, point.tally.failed / minutes, point is history.points[-1])
        for point in history.points
    ]
    axis_max = charts.round_up_axis(peak := max(bar.lower + bar.upper for bar in bars))
    total, last_tally = history.total, history.points[-2:][0].tally
    summary = _(
        "Runs per minute: %(last)s in the last interval, with a peak of %(most)s. Failed runs in %(range)s: %(failed)s."
    ) % {
        "last": format_rate((last_tally.completed + last_tally.failed) / minutes),
        "most": format_rate(peak),
        "failed": format_number(total.failed),
        "range": describe_range(history.range),
    }
    return Chart(
        name="throughput",
        title=_("Throughput"),
        note=_("runs per minute"),
        summary=summary,
        width=len(bars) * charts.INTERVAL_WIDTH,
        marks=[AxisLabel(HEIGHT * (1 - fraction), format_rate(axis_max * fraction)) for fraction in (0, 0.5, 1)],
        drawn=charts.draw_bars(bars, axis_max),
        columns=charts.draw_tooltip_columns(map(_runs_tooltip, history.points, labels)),
        ends=(),
        times=_time_axis_labels(history),
        legend=((_("completed"), "done"), (_("failed"), "failed")),
    )


def _runs_tooltip(point: Point, time_label: str) -> str:
    counts = point.tally.counts
    parts = [_("%s completed") % format_number(counts["completed"]), _("%s failed") % format_number(counts["failed"])]
    died_label = ngettext("%s death", "%s deaths", counts["dead"])
    for key, label in (("lost", _("%s lost")), ("dead", died_label), ("canceled", _("%s canceled"))):
        if counts[key]:
            parts.append(label % format_number(counts[key]))
    return f"{time_label} · {' · '.join(parts)}"


def _percentile_chart(
    history: History, labels: Sequence[str], key: str, title: str, note: str, get_percentile: Any
) -> Chart:
    lines = {
        percentile: [get_percentile(point.tally, fraction) for point in history.points]
        for percentile, fraction in PERCENTILES.items()
    }
    scale = TimeScale(value for values in lines.values() for value in values)
    latest_values = {
        percentile: next((latest_value for latest_value in reversed(values) if latest_value is not None), None)
        for percentile, values in lines.items()
    }
    summary = _("%(title)s in the last interval: median %(p50)s, 95th percentile %(p95)s.")
    steps = zip(labels, *lines.values(), strict=True)
    return Chart(
        name=key,
        title=title,
        note=note,
        summary=summary
        % {"title": title, **{percentile: format_short_time(value) for percentile, value in latest_values.items()}},
        width=len(history.points) * charts.INTERVAL_WIDTH,
        marks=scale.marks(),
        drawn=format_html_join(
            "", "{}", zip(charts.draw_line(name, lines[name], scale.place) for name in reversed(lines))
        ),
        columns=charts.draw_tooltip_columns(_percentiles_tooltip(label, durations) for label, *durations in steps),
        # The labels have no values. Those of the last interval would seem to contradict the cards.
        ends=charts.spread_labels(
            AxisLabel(scale.place(latest_value), percentile, percentile)
            for percentile, latest_value in latest_values.items()
            if latest_value
        ),
        times=_time_axis_labels(history),
        lines=list(lines.values()),
    )


def _percentiles_tooltip(time_label: str, durations: Sequence[float | None]) -> str:
    if durations[0] is None:
        return _("%s · no runs") % time_label
    parts = [f"{name} {format_short_time(duration)}" for name, duration in zip(PERCENTILES, durations, strict=True)]
    return f"{time_label} · {' · '.join(parts)}"


def _format_time(when: datetime, history: History) -> str:
    local = timezone.localtime(when)
    return f"{WEEKDAYS_ABBR[local.weekday()]} {local:%H:%M}" if history.range.seconds > 86_400 else f"{local:%H:%M}"


def _step_labels(history: History) -> list[str]:
    *ended, current = (_format_time(point.start, history) for point in history.points)
    return [*ended, _("%s so far") % current]


def _time_axis_labels(history: History) -> tuple[str, str, str]:
    first, middle = history.points[0], history.points[len(history.points) // 2]
    return _format_time(first.start, history), _format_time(middle.start, history), _("now")


def value_rows(past: History, drawn: Sequence[Chart]) -> list[list[str]]:
    """Return the charts' data as table rows, most recent interval first. `drawn` is the list of charts."""
    lines = [line for chart in drawn for line in chart.lines]
    steps = reversed([*zip(_step_labels(past), past.points, *lines, strict=True)])
    return [
        [
            label,
            format_number(point.tally.completed),
            format_number(point.tally.failed),
            *map(format_short_time, durations),
        ]
        for label, point, *durations in steps
    ]
