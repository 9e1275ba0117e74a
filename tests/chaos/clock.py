"""Converts the times in the trigger log from the server's clock to the history's clock."""

from bisect import bisect
from time import monotonic

from tests.chaos.checker import Change
from tests.chaos.server import STEP


class Clock:
    """Converts times, allowing for corrections of the system clock and for jumps of the server's clock during a run.

    Args:
        events: the events of the run. Its samples contain the time on both clocks.
        offset: the current difference between the clocks, not counting jumps of the server's clock.
        steps: whether the server's clock jumped. If so, the run must be shorter than half a jump.
    """

    def __init__(self, events, offset, *, steps):
        samples = sorted((event["wall"], event["t"]) for event in events if event["e"] == "sample")
        self._walls = [wall for wall, _ in samples]
        offsets = [t - wall for wall, t in samples]
        self._offsets = [*offsets[:1], *offsets] or [offset]  # the first offset also applies before the first sample
        self._offset, self._now, self._steps = offset, monotonic(), steps

    def change(self, row):
        """Convert a row of the trigger log, whose times are those of the server's clock when it was written."""
        change = Change(*row)
        offset = -STEP * round((change.t + self._offset - self._now) / STEP) if self._steps else 0
        offset += self._offsets[bisect(self._walls, change.t + offset)]
        return change._replace(t=change.t + offset, run_at=change.run_at + offset)
