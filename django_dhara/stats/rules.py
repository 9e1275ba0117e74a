"""The rules that decide whether a queue, a function or a lease needs attention.

If the overview shows a problem as critical, the doctor reports it as an error. The rules for schedules and for held
tasks are in `schedules.py` and `held_problems.py`, and those for workers and snapshots are in `current.py`.
"""

from __future__ import annotations

from typing import Literal

from django_dhara.conf import Options
from django_dhara.stats.attention_items import CRITICAL, Level

#: A queue is behind if a task has been ready for this long.
BEHIND_SECONDS = 60
#: A queue without workers is reported after this many seconds, which is longer than a deployment takes.
UNSERVED_SECONDS = 15
#: A function counts as failing if at least `FAILED_RUNS` of its runs failed and its failure rate is at least
#: `FAILED_SHARE`. The problem is critical if the rate is at least `BROKEN_SHARE`.
FAILED_RUNS, FAILED_SHARE, BROKEN_SHARE = 5, 0.1, 0.5


def queue_problem(waited: float, limit: float | None, *, is_served: bool) -> Literal["unserved", "behind"] | None:
    """Return an unpaused queue's problem, if any. `waited` is how many seconds its oldest task has been ready.

    Args:
        limit: replaces both thresholds, unless it is None.
    """
    usual_limit = BEHIND_SECONDS if is_served else UNSERVED_SECONDS
    if not (waited >= usual_limit if limit is None else waited > limit):
        return None
    return "behind" if is_served else "unserved"


def failure_level(failed: int, completed: int) -> Level | None:
    """Return the severity of a function's failures, based on its run counts, or None if the function is healthy."""
    failure_rate = failed / max(failed + completed, 1)
    if failed < FAILED_RUNS or failure_rate < FAILED_SHARE:
        return None
    return CRITICAL if failure_rate >= BROKEN_SHARE else "warning"


def overdue_seconds(options: Options) -> float:
    """Return how long a lease must have been expired to conclude that no reaper is running.

    A task with an expired lease is normally rescued within one sweep interval. It can take one lease period longer
    after an outage, or if the task's worker is still sending heartbeats. The threshold is twice the sum of these times.
    """
    return 2 * (options.lease_seconds + options.sweep_seconds)
