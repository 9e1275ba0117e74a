"""Places the steps of a durable task, and the tasks that it has called, on a common time axis."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from django.utils.html import format_html
from django.utils.safestring import SafeString

from django_dhara.admin.text import format_duration

#: The width of a bar that would otherwise be too short to see, in percent of the axis.
MIN_WIDTH = 0.6

_BAR = (
    '<svg class="dhara-span dhara-{}" aria-hidden="true"><line x1="50%" x2="50%" y2="100%"/>'
    '<rect class="{}" x="{}%" y="4" width="{}%" height="12" rx="2"/></svg>'
)


class TimeAxis:
    """An axis from the first of these times to the last."""

    def __init__(self, times: Iterable[datetime | None]) -> None:
        known = [time for time in times if time]
        self.start = min(known)
        self._seconds = max((max(known) - self.start).total_seconds(), 0.001)

    @property
    def labels(self) -> list[str]:
        return [format_duration(self._seconds * share) for share in (0, 0.5, 1)]

    def draw(self, start: datetime, end: datetime | None, color: str, *, is_wait: bool = False) -> SafeString:
        """Return a bar as SVG, which needs no inline style. A wait is only outlined, since nothing runs during it."""
        left, right = (100 * (time - self.start).total_seconds() / self._seconds for time in (start, end or start))
        width = max(right - left, MIN_WIDTH)
        return format_html(_BAR, color, "dhara-idle" * is_wait, f"{min(left, 100 - width):.2f}", f"{width:.2f}")
