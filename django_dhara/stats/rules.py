"""When a queue or a function needs attention. The overview and the doctor both use these rules.

A problem that is critical in the overview is an error for the doctor. The rules for schedules and for held tasks are in
`schedules.py` and `held_problems.py`.
"""

from __future__ import annotations

from typing import Literal

#: A queue is behind if a task has been ready for this long.
BEHIND_SECONDS = 60
#: A queue without workers is reported after this many seconds, which is longer than a deployment takes.
UNSERVED_SECONDS = 15
#: A function is failing if at least `FAILED_RUNS` runs and `FAILED_SHARE` of all its runs failed. From `BROKEN_SHARE`
#: on, the problem is critical.
FAILED_RUNS, FAILED_SHARE, BROKEN_SHARE = 5, 0.1, 0.5


def queue_problem(waited: float, *, is_served: bool) -> Literal["unserved", "behind"] | None:
    """What is wrong with a queue that is not paused, if its oldest task has been ready for `waited` seconds."""
    if not is_served:
        return "unserved" if waited >= UNSERVED_SECONDS else None
    return "behind" if waited >= BEHIND_SECONDS else None


def failure_level(failed: int, completed: int) -> Literal["harm", "warning"] | None:
    """Return the severity for a function with these numbers of failed and successful runs; None if it is healthy."""
    share = failed / max(failed + completed, 1)
    if failed < FAILED_RUNS or share < FAILED_SHARE:
        return None
    return "harm" if share >= BROKEN_SHARE else "warning"
