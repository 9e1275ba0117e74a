"""The charts of the overview."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.html import format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara import stats
from django_dhara.admin.drawing import charts
from django_dhara.admin.drawing.charts import HEIGHT, AxisLabel, Bar, Chart, TimeScale
from django_dhara.humanize import format_number, format_rate, format_short_time
from django_dhara.stats import History, Point, Tally

PERCENTILES = (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))


def build_charts(past: History) -> list[Chart]:
    """The charts for throughput, queue latency and run time."""
    return [_throughput_chart(past), _latency_chart(past), _run_time_chart(past)]


def _throughput_chart(past: History) -> Chart:
    minutes = past.range.step / 60
    values = [
        Bar(point.tally.completed / minutes, point.tally.failed / minutes, point is past.points[-1])
        for point in past.points
    ]
    top = charts.round_up_axis(max(bar.lower + bar.upper for bar in values))
    total, last = past.total, past.points[-2:][0].tally
    summary = _(
        "Runs per minute: %(last)s in the last interval, %(most)s at the peak. %(failed)s failed in %(range)s."
    ) % {
        "last": format_rate((last.completed + last.failed) / minutes),
        "most": format_rate(max(bar.lower + bar.upper for bar in values)),
        "failed": format_number(total.failed),
        "range": stats.describe_range(past.range),
    }
    return Chart(
        name="throughput",
        title=_("Throughput"),
        note=_("runs per minute"),
        summary=summary,
        width=len(values) * charts.STEP,
        marks=[AxisLabel(HEIGHT * (1 - share), format_rate(top * share)) for share in (0, 0.5, 1)],
        drawn=charts.draw_bars(values, top),
        columns=charts.draw_tooltip_columns(_runs_tooltip(point, past) for point in past.points),
        ends=(),
        times=_time_axis_labels(past),
        legend=((_("done"), "done"), (_("failed"), "failed")),
    )


def _runs_tooltip(point: Point, past: History) -> str:
    counts = point.tally.counts
    parts = [_("%s done") % format_number(counts["completed"]), _("%s failed") % format_number(counts["failed"])]
    deaths = ngettext("%s death", "%s deaths", counts["dead"])
    for key, words in (("lost", _("%s lost")), ("dead", deaths), ("canceled", _("%s canceled"))):
        if counts[key]:
            parts.append(words % format_number(counts[key]))
    return f"{_step_label(point, past)} · {' · '.join(parts)}"


def _latency_chart(past: History) -> Chart:
    return _percentile_chart("latency", _("Queue latency"), _("from due time to claim"), past, Tally.latency)


def _run_time_chart(past: History) -> Chart:
    return _percentile_chart("run-time", _("Run time"), _("of finished runs"), past, Tally.run_time)


def _percentile_chart(key: str, title: str, note: str, past: History, time: Any) -> Chart:
    lines = {kind: [time(point.tally, share) for point in past.points] for kind, share in PERCENTILES}
    scale = TimeScale(value for values in lines.values() for value in values)
    last = {kind: next((v for v in reversed(values) if v is not None), None) for kind, values in lines.items()}
    summary = _("%(title)s in the last interval: median %(p50)s, 95 percent within %(p95)s, 99 percent within %(p99)s.")
    steps = zip(past.points, *lines.values(), strict=True)
    return Chart(
        name=key,
        title=title,
        note=note,
        summary=summary % {"title": title, **{kind: format_short_time(value) for kind, value in last.items()}},
        width=len(past.points) * charts.STEP,
        marks=scale.marks(),
        drawn=format_html_join(
            "", "{}", ((charts.draw_line(kind, lines[kind], scale.place),) for kind in reversed(lines))
        ),
        columns=charts.draw_tooltip_columns(
            _percentiles_tooltip(_step_label(point, past), times) for point, *times in steps
        ),
        ends=charts.spread_labels(
            AxisLabel(scale.place(v), f"{kind} {format_short_time(v)}", kind) for kind, v in last.items() if v
        ),
        times=_time_axis_labels(past),
        lines=list(lines.values()),
    )


def _percentiles_tooltip(when: str, times: Sequence[float | None]) -> str:
    if times[0] is None:
        return _("%s · no runs") % when
    parts = [f"{kind} {format_short_time(time)}" for (kind, _share), time in zip(PERCENTILES, times, strict=True)]
    return f"{when} · {' · '.join(parts)}"


def _format_time(when: datetime, past: History) -> str:
    return date_format(timezone.localtime(when), "D H:i" if past.range.seconds > 86_400 else "H:i")


def _step_label(point: Point, past: History) -> str:
    clock = _format_time(point.start, past)
    return _("%s so far") % clock if point is past.points[-1] else clock


def _time_axis_labels(past: History) -> tuple[str, str, str]:
    first, middle = past.points[0], past.points[len(past.points) // 2]
    return _format_time(first.start, past), _format_time(middle.start, past), _("now")


def value_rows(past: History, drawn: Sequence[Chart]) -> list[list[str]]:
    """The values of all charts as rows of text, the newest step first."""
    lines = [line for chart in drawn for line in chart.lines]
    steps = reversed([*zip(past.points, *lines, strict=True)])
    return [
        [
            _step_label(point, past),
            format_number(point.tally.completed),
            format_number(point.tally.failed),
            *map(format_short_time, times),
        ]
        for point, *times in steps
    ]
