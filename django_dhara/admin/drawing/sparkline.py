"""Draws the sparkline shown in a table row: one bar per minute, with failed runs drawn below the baseline."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

#: Sizes in SVG units: the width of a bar, the height of the chart, and the space below the baseline when there are
#: failed runs to show.
BAR_WIDTH, HEIGHT, FAILURE_HEIGHT = 10, 130, 40


def draw_sparkline(values: Sequence[tuple[float, float]], label: str) -> SafeString:
    """Draw a chart from pairs of (succeeded, failed) counts.

    Args:
        label: the description for screen readers.
    """
    failure_height = FAILURE_HEIGHT if any(failed for _, failed in values) else 4
    max_succeeded, max_failed = (max((value[column] for value in values), default=0) or 1 for column in (0, 1))
    baseline, width = HEIGHT - failure_height, BAR_WIDTH * max(len(values), 1)
    bars = []
    for index, (succeeded, failed) in enumerate(values):
        height = _visible_height(succeeded / max_succeeded * baseline)
        bars.append(("up", index * BAR_WIDTH, baseline - height, height))
        bars.append(("down", index * BAR_WIDTH, baseline, _visible_height(failed / max_failed * failure_height)))
    rectangle = f'<rect class="dhara-{{}}" x="{{}}" y="{{}}" width="{BAR_WIDTH - 2}" height="{{}}"/>'
    bars_svg = format_html_join(
        "", rectangle, ((kind, x, f"{y:.1f}", f"{height:.1f}") for kind, x, y, height in bars if height)
    )
    return format_html(
        '<svg class="dhara-spark" viewBox="0 0 {} {}" preserveAspectRatio="none" role="img" aria-label="{}">{}'
        '<line class="dhara-base" x1="0" x2="{}" y1="{}" y2="{}"/></svg>',
        width, HEIGHT, label, bars_svg, width, baseline, baseline,
    )  # fmt: skip


def _visible_height(height: float) -> float:
    """Apply a minimum height, so that small values stay visible."""
    return max(height, 5.0) if height else 0.0
