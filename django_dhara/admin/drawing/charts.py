"""Charts as SVG, drawn on the server.

A chart stretches to fill its container, so its text is kept outside the stretched part. Line widths do not scale,
and the hatching is horizontal, so that it looks the same at any width. Color is never the only difference: lines have
different dashes and names at their ends, and failures are hatched.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe

from django_dhara.humanize import format_short_time, localize_decimal

#: The height of the plot, the width of a step, and the height of a line of text, in units of the SVG.
HEIGHT, STEP, TEXT_HEIGHT = 150, 10, 13


class AxisLabel(NamedTuple):
    """A label at a vertical position."""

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
    drawn: SafeString
    #: Transparent columns whose tooltips show the values of each step.
    columns: SafeString
    #: The names of the lines, at their right ends.
    ends: Sequence[AxisLabel]
    #: The labels of the first, the middle and the last step.
    times: tuple[str, str, str]
    legend: Sequence[tuple[str, str]] = ()
    #: For a chart of durations: the values of each line, in seconds.
    lines: Sequence[Sequence[float | None]] = ()

    @property
    def height(self) -> int:
        return HEIGHT


class Bar(NamedTuple):
    """A step of a bar chart: a plain lower part, and a hatched upper part."""

    lower: float
    upper: float
    #: Whether the step's time interval is still in progress.
    is_open: bool = False


def draw_bars(values: Sequence[Bar], top: float) -> SafeString:
    """Stacked bars; `top` is the value at the top of the chart."""
    return format_html_join("", "{}", ((_draw_bar(number, bar, HEIGHT / top),) for number, bar in enumerate(values)))


def _draw_bar(number: int, bar: Bar, scale: float) -> SafeString:
    lower, upper = bar.lower * scale, bar.upper * scale
    # Even a small number of failures is visible.
    upper = max(upper, 2.5) if bar.upper else 0.0
    x, kind = number * STEP + 1, " dhara-open" if bar.is_open else ""
    rectangle = '<rect class="dhara-bar dhara-{}{}" x="{}" y="{}" width="{}" height="{}"/>'
    parts = ((HEIGHT - lower, lower, "done"), (HEIGHT - lower - upper, upper, "failed"))
    return format_html_join(
        "",
        rectangle,
        (
            (what, kind, x, _format_coordinate(y), STEP - 2, _format_coordinate(height))
            for y, height, what in parts
            if height
        ),
    )


def draw_line(kind: str, values: Sequence[float | None], place: Callable[[float], float]) -> SafeString:
    """Draw a line through the known values. An isolated value is drawn as a short dash."""
    runs: list[list[tuple[float, float]]] = [[]]
    for number, value in enumerate(values):
        if value is None:
            runs.append([])
        else:
            runs[-1].append((number * STEP + STEP / 2, place(value)))
    path = "".join(map(_segment_path, filter(None, runs)))
    return format_html('<path class="dhara-line dhara-{}" d="{}"/>', kind, path)


def _segment_path(points: Sequence[tuple[float, float]]) -> str:
    (x, y), *rest = points
    if not rest:
        return f"M{_format_coordinate(x - STEP / 2)} {_format_coordinate(y)}h{STEP}"
    return f"M{_format_coordinate(x)} {_format_coordinate(y)}" + "".join(
        f"L{_format_coordinate(x)} {_format_coordinate(y)}" for x, y in rest
    )


def draw_tooltip_columns(texts: Iterable[str]) -> SafeString:
    """Draw a transparent rectangle for each step, with its values as the tooltip."""
    return format_html_join(
        "",
        '<rect class="dhara-hit" x="{}" y="0" width="{}" height="{}"><title>{}</title></rect>',
        ((number * STEP, STEP, HEIGHT, text) for number, text in enumerate(texts)),
    )


def _format_coordinate(number: float) -> str:
    return f"{number:.1f}".removesuffix(".0")


def round_up_axis(highest: float) -> float:
    """Round up to 1, 2, 3, 4, 5, 6 or 8 times a power of ten."""
    if highest <= 0:
        return 1.0
    power = float(10 ** math.floor(math.log10(highest)))
    return next(step * power for step in (1, 2, 3, 4, 5, 6, 8, 10) if step * power >= highest * 0.999)


#: The labels of a time scale, in seconds.
_TICKS = (0.001, 0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0, 36_000.0, 360_000.0, 3_600_000.0)


class TimeScale:
    """A logarithmic scale that contains all values. It begins and ends with a label."""

    def __init__(self, values: Iterable[float | None]) -> None:
        known = [max(value, _TICKS[0]) for value in values if value is not None] or [0.1]
        low = max(number for number, tick in enumerate(_TICKS) if tick <= min(known))
        high = min((number for number, tick in enumerate(_TICKS) if tick >= max(known)), default=len(_TICKS) - 1)
        low = min(low, len(_TICKS) - 2)
        self._ticks = _TICKS[low : max(high, low + 1) + 1]

    def place(self, seconds: float) -> float:
        """The vertical position, from the top."""
        low, high = math.log(self._ticks[0]), math.log(self._ticks[-1])
        share = (math.log(max(seconds, self._ticks[0])) - low) / (high - low)
        return HEIGHT * (1 - min(share, 1.0))

    def marks(self) -> list[AxisLabel]:
        return [
            AxisLabel(self.place(tick), format_short_time(tick).replace(localize_decimal(".0 "), " "))
            for tick in self._ticks
        ]


def spread_labels(ends: Iterable[AxisLabel]) -> list[AxisLabel]:
    """The names of lines, moved apart if they overlap."""
    found: list[AxisLabel] = []
    for mark in sorted(ends):
        lowest = found[-1].y + TEXT_HEIGHT if found else TEXT_HEIGHT / 2
        found.append(mark._replace(y=max(mark.y, lowest)))
    overhang = found[-1].y - (HEIGHT - TEXT_HEIGHT / 3) if found else 0
    if overhang > 0:
        for place in range(len(found) - 1, -1, -1):
            limit = HEIGHT - TEXT_HEIGHT / 3 - TEXT_HEIGHT * (len(found) - 1 - place)
            found[place] = found[place]._replace(y=min(found[place].y, limit))
    return found


#: The hatching pattern of horizontal lines. Each page includes it once.
HATCH: SafeString = mark_safe(
    '<svg class="dhara-defs" width="0" height="0" aria-hidden="true"><defs>'
    '<pattern id="dhara-hatch" width="4" height="4" patternUnits="userSpaceOnUse">'
    '<rect class="dhara-hatch-ground" width="4" height="4"/><rect class="dhara-hatch-line" width="4" height="2"/>'
    "</pattern></defs></svg>"
)
