"""A line in the log of a task's run. `logs/` captures and stores these lines."""

from typing import NamedTuple


class Line(NamedTuple):
    """One log record, or one line of a command's output. The latter has no level and no logger."""

    #: A Unix timestamp from the worker's clock.
    time: float
    level: str
    logger: str
    message: str
