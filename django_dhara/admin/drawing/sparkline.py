"""A small chart for a row of a table: a bar for each minute, with failed runs below the line."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

#: The width of a bar, the height of the chart, and the height reserved for failures if there are any, in SVG units.
STEP, HEIGHT, FAILURE_HEIGHT = 10, 130, 40


def draw_sparkline(values: Sequence[tuple[float, float]], label: str) -> SafeString:
    """Draw a chart from pairs of (succeeded, failed) counts.

    Args:
        label: the description for screen readers.
    """
    down = FAILURE_HEIGHT if any(failed for _, failed in values) else 4
    most, worst = (max((value[place] for value in values), default=0) or 1 for place in (0, 1))
    line, width = HEIGHT - down, STEP * max(len(values), 1)
    bars = [
        bar
        for number, (done, failed) in enumerate(values)
        for bar in (
            ("up", number * STEP, line - _visible_height(done / most * line), _visible_height(done / most * line)),
            ("down", number * STEP, line, _visible_height(failed / worst * down)),
        )
    ]
    rectangle = f'<rect class="dhara-{{}}" x="{{}}" y="{{}}" width="{STEP - 2}" height="{{}}"/>'
    drawn = format_html_join(
        "", rectangle, ((kind, x, f"{y:.1f}", f"{height:.1f}") for kind, x, y, height in bars if height)
    )
    return format_html(
        '<svg class="dhara-spark" viewBox="0 0 {} {}" preserveAspectRatio="none" role="img" aria-label="{}">{}'
        '<line class="dhara-base" x1="0" x2="{}" y1="{}" y2="{}"/></svg>',
        width, HEIGHT, label, drawn, width, line, line,
    )  # fmt: skip


def _visible_height(height: float) -> float:
    """Apply a minimum height, so that small values stay visible."""
    return max(height, 5.0) if height else 0.0
