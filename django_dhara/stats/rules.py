"""The rules that decide whether a queue or a function needs attention. The overview and the doctor share them.

If the overview shows a problem as critical, the doctor reports it as an error. The rules for schedules and for held
tasks are in `schedules.py` and `held_problems.py`.
"""

from __future__ import annotations

from typing import Literal

#: A queue is behind if a task has been ready for this long.
BEHIND_SECONDS = 60
#: A queue without workers is reported after this many seconds, which is longer than a deployment takes.
UNSERVED_SECONDS = 15
#: A function counts as failing if at least `FAILED_RUNS` of its runs failed and its failure rate is at least
#: `FAILED_SHARE`. The problem is critical if the rate is at least `BROKEN_SHARE`.
FAILED_RUNS, FAILED_SHARE, BROKEN_SHARE = 5, 0.1, 0.5


def queue_problem(waited: float, *, is_served: bool) -> Literal["unserved", "behind"] | None:
    """Return an unpaused queue's problem, if any. `waited` is how many seconds its oldest task has been ready."""
    if not is_served:
        return "unserved" if waited >= UNSERVED_SECONDS else None
    return "behind" if waited >= BEHIND_SECONDS else None


def failure_level(failed: int, completed: int) -> Literal["harm", "warning"] | None:
    """Return the severity of a function's failures, based on its run counts, or None if the function is healthy."""
    failure_rate = failed / max(failed + completed, 1)
    if failed < FAILED_RUNS or failure_rate < FAILED_SHARE:
        return None
    return "harm" if failure_rate >= BROKEN_SHARE else "warning"
