"""Code shared by the queue and worker pages: charts for the last hour."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin.drawing import sparkline
from django_dhara.admin.drawing.charts import Chart
from django_dhara.admin.overview_page import graphs
from django_dhara.stats import RANGES, History, Point
from django_dhara.stats.aggregates import sum_tallies


def hourly_sparkline(points: Sequence[Point]) -> SafeString:
    """Draw the runs of the last hour as a sparkline for a table row."""
    label = _("Runs per minute over the last hour. Failed runs are shown below the axis.")
    values = [(point.tally.runs - point.tally.failed, point.tally.failed) for point in points]
    return sparkline.draw_sparkline(values, label)


def last_hour_charts(points: Sequence[Point], now: datetime) -> list[Chart]:
    """Return the overview's charts for the last hour, or an empty list if there is no data."""
    if not points:
        return []
    total = sum_tallies(point.tally for point in points)
    return graphs.build_charts(graphs.trim_start(History(RANGES["1h"], now, list(points), {("", ""): total}, {})))
