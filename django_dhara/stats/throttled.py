"""Finds the functions that keep being throttled and complete no runs. `limits/rate_tokens.py` records their streaks."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from django.utils.translation import gettext as _

from django_dhara.limits.rate_tokens import HAS_COMPLETED, STREAK_GAP, STREAK_KEY, has_runs_sql
from django_dhara.models import Minute
from django_dhara.stats.attention_items import CRITICAL

if TYPE_CHECKING:
    from django_dhara.stats.attention_items import Level
    from django_dhara.stats.endings import Ended
    from django_dhara.stats.held_problems import HeldSummary

_RECENT_START = "greatest(statement_timestamp() - interval '3 min', streak.counted_at + interval '1 min')"
#: Selects the streaks that have lasted three minutes, with three throttles or a long one. Runs that were under way at a
#: streak's start may have completed after it. The last column says if the function still snoozes.
STREAKS = f"""/* dhara:stats_throttled */
SELECT split_part(backend, E'\\t', 2), counted_at, {has_runs_sql("snoozed", _RECENT_START)}
FROM dhara_limit_key AS streak
WHERE key = '{STREAK_KEY}' AND split_part(backend, E'\\t', 1) = %(backend)s
  AND least(throttled_until, statement_timestamp()) >= counted_at + interval '3 min'
  AND tokens >= 3 AND throttled_until + {STREAK_GAP} > statement_timestamp()
  AND NOT {HAS_COMPLETED}
ORDER BY counted_at LIMIT 100
"""


def find_throttled(held: HeldSummary, now: datetime) -> Iterator[tuple[str, datetime, Level]]:
    """Yield each such function with the start of its streak, unless it is paused, in an outage or has no tasks left.

    The problem is critical if the refusals go on, and a warning while the function only waits for a long throttle.
    """
    survey, due = held.survey, {backlog.lane for backlog in held.due}
    paused = {each.function for each in survey.paused_functions} | held.functions_in_outage(now)
    paused |= {limit.name for limit in survey.limits if limit.whole.change.pause}
    for function, since, still_snoozes in survey.throttle_streaks:
        may_start = [
            each.lane in due or not (each.depth.since or each.is_queue_paused or each.names & paused)
            for each in survey.backlogs
            if each.lane.function == function
        ]
        if function not in paused and any(may_start or [still_snoozes]):
            yield function, since, CRITICAL if still_snoozes else "warning"


def describe_end(ended: Ended) -> str:
    minutes = Minute.objects.using(ended.database).filter(minute__gt=ended.began_at - timedelta(minutes=1))
    if minutes.filter(backend=ended.backend, function=ended.function, completed__gt=0).exists():
        return _("%s is completing runs again.") % ended.name
    return _("No unpaused task of %s is being throttled now, but it has not completed a run.") % ended.name
