"""Renders charts as SVG on the server.

A chart stretches to fill its container. To avoid distortion at any width, text is drawn outside the stretched area,
lines have a fixed thickness, and the hatching is horizontal.

Charts do not rely on color alone: each line has its own dash pattern and a label at its end, and failures are hatched.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe

from django_dhara.humanize import format_short_time, localize_decimal

#: The height of the plot, the width of one time interval, and the height of a line of text, in SVG units.
HEIGHT, INTERVAL_WIDTH, TEXT_HEIGHT = 150, 10, 13


class AxisLabel(NamedTuple):
    """A text label and its vertical position in a chart."""

    y: float
    text: str
    kind: str = ""


@dataclass(frozen=True, slots=True)
class Chart:
    """The data that the template needs to render a chart."""

    name: str
    title: str
    note: str
    #: The description for screen readers.
    summary: str
    width: int
    #: The horizontal grid lines and their labels.
    marks: Sequence[AxisLabel]
    #: The SVG markup of the bars or lines.
    drawn: SafeString
    #: Transparent columns whose tooltips show the values for each time interval.
    columns: SafeString
    #: The labels that are shown at the right end of each line.
    ends: Sequence[AxisLabel]
    #: The labels of the first, middle and last time intervals.
    times: tuple[str, str, str]
    legend: Sequence[tuple[str, str]] = ()
    #: The data points of each line, in seconds. This is set only for charts that show durations.
    lines: Sequence[Sequence[float | None]] = ()
    height: int = HEIGHT


class Bar(NamedTuple):
    """One bar of a stacked bar chart. Its lower part is solid, and its upper part is hatched."""

    lower: float
    upper: float
    #: Whether the bar's time interval is still in progress.
    is_open: bool = False


def draw_bars(values: Sequence[Bar], top: float) -> SafeString:
    """Draw stacked bars. `top` is the value at the top of the vertical axis."""
    scale, parts = HEIGHT / top, []
    for index, bar in enumerate(values):
        # Apply a minimum height, so that even a few failures are visible.
        upper = max(bar.upper * scale, 2.5) if bar.upper else 0.0
        lower = bar.lower * scale
        x, kind = index * INTERVAL_WIDTH + 1, " dhara-open" if bar.is_open else ""
        for name, y, height in (("done", HEIGHT - lower, lower), ("failed", HEIGHT - lower - upper, upper)):
            if height:
                parts.append((name, kind, x, _format_coordinate(y), INTERVAL_WIDTH - 2, _format_coordinate(height)))
    return format_html_join("", '<rect class="dhara-bar dhara-{}{}" x="{}" y="{}" width="{}" height="{}"/>', parts)


def draw_line(kind: str, values: Sequence[float | None], place: Callable[[float], float]) -> SafeString:
    """Draw a line through the values, leaving gaps for None. An isolated value is drawn as a short dash.

    The `place` argument is a function that converts a value to its vertical position.
    """
    segments: list[list[tuple[float, float]]] = [[]]
    for index, value in enumerate(values):
        if value is None:
            segments.append([])
        else:
            segments[-1].append((index * INTERVAL_WIDTH + INTERVAL_WIDTH / 2, place(value)))
    path = "".join(map(_segment_path, filter(None, segments)))
    return format_html('<path class="dhara-line dhara-{}" d="{}"/>', kind, path)


def _segment_path(points: Sequence[tuple[float, float]]) -> str:
    (x, y), *other_points = points
    if not other_points:
        return f"M{_format_coordinate(x - INTERVAL_WIDTH / 2)} {_format_coordinate(y)}h{INTERVAL_WIDTH}"
    return "M" + "L".join(f"{_format_coordinate(x)} {_format_coordinate(y)}" for x, y in points)


def draw_tooltip_columns(texts: Iterable[str]) -> SafeString:
    """Draw a transparent rectangle over each time interval, to provide a tooltip for that interval."""
    size = f'width="{INTERVAL_WIDTH}" height="{HEIGHT}"'
    markup = f'<rect class="dhara-hit" x="{{}}" y="0" {size}><title>{{}}</title></rect>'
    return format_html_join("", markup, ((index * INTERVAL_WIDTH, text) for index, text in enumerate(texts)))


def _format_coordinate(value: float) -> str:
    return f"{value:.1f}".removesuffix(".0")


def round_up_axis(highest: float) -> float:
    """Round up to the nearest number that is a power of ten multiplied by 1, 2, 3, 4, 5, 6 or 8."""
    if highest <= 0:
        return 1.0
    power = float(10 ** math.floor(math.log10(highest)))
    return next(step * power for step in (1, 2, 3, 4, 5, 6, 8, 10) if step * power >= highest * 0.999)


#: The durations, in seconds, at which a `TimeScale` can have a tick label.
_TICKS = (0.001, 0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0, 36_000.0, 360_000.0, 3_600_000.0)


class TimeScale:
    """A logarithmic scale for durations. It covers all the given values, and starts and ends on a tick."""

    def __init__(self, values: Iterable[float | None]) -> None:
        clamped_values = [max(value, _TICKS[0]) for value in values if value is not None] or [0.1]
        low_index = min(bisect_right(_TICKS, min(clamped_values)) - 1, len(_TICKS) - 2)
        high_index = bisect_left(_TICKS, max(clamped_values))
        self._ticks = _TICKS[low_index : max(high_index, low_index + 1) + 1]

    def place(self, seconds: float) -> float:
        """Return the vertical position of a duration, measured from the top of the chart."""
        log_min, log_max = math.log(self._ticks[0]), math.log(self._ticks[-1])
        fraction = (math.log(max(seconds, self._ticks[0])) - log_min) / (log_max - log_min)
        return HEIGHT * (1 - min(fraction, 1.0))

    def marks(self) -> list[AxisLabel]:
        return [
            AxisLabel(self.place(tick), format_short_time(tick).replace(localize_decimal(".0 "), " "))
            for tick in self._ticks
        ]


def spread_labels(ends: Iterable[AxisLabel]) -> list[AxisLabel]:
    """Adjust the vertical positions of the line labels, so that the labels do not overlap."""
    labels: list[AxisLabel] = []
    for label in sorted(ends):
        min_y = labels[-1].y + TEXT_HEIGHT if labels else TEXT_HEIGHT / 2
        labels.append(label._replace(y=max(label.y, min_y)))
    lowest = HEIGHT - TEXT_HEIGHT / 3
    max_ys = (lowest - TEXT_HEIGHT * labels_below for labels_below in reversed(range(len(labels))))
    return [label._replace(y=min(label.y, max_y)) for label, max_y in zip(labels, max_ys, strict=True)]


#: The SVG definition of the hatching pattern. A page with charts includes it once.
HATCH: SafeString = mark_safe(
    '<svg class="dhara-defs" width="0" height="0" aria-hidden="true"><defs>'
    '<pattern id="dhara-hatch" width="4" height="4" patternUnits="userSpaceOnUse">'
    '<rect class="dhara-hatch-ground" width="4" height="4"/><rect class="dhara-hatch-line" width="4" height="2"/>'
    "</pattern></defs></svg>"
)
