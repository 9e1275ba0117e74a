"""The current state of schedules and topics: their upcoming slots and their problems.

The overview, the doctor, the API and the metrics share these rules. Each of them uses its own connection and time
limit, so most functions take an `execute` callable that runs their SQL.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import Literal, NamedTuple

from django_dhara.database.fragments import skip_scan
from django_dhara.database.sql import Execute
from django_dhara.events import topics
from django_dhara.models.schedules import MISSED_TASK
from django_dhara.models.tasks import IS_UNRESOLVED
from django_dhara.schedules.tick import LACKS_ROW
from django_dhara.stats.breakers import WAS_HELD, with_outages
from django_dhara.tasks import registry

#: A schedule is late if its slot has been due for this many seconds and no worker has started it.
SLOT_LATE_SECONDS = 60
#: A schedule needs attention once it has skipped this many slots in a row.
SKIPPED_SLOTS = 3
#: A topic without subscribers is reported only if its last event is at most this many seconds old.
RECENT_EVENT_SECONDS = 86_400
#: `NEXT` is the number of upcoming runs to show. `MAX_ROWS` is the maximum number of functions and topics to read.
NEXT, MAX_ROWS = 3, 1000

_IN_BACKEND = "(%(backend)s::text IS NULL OR backend = %(backend)s)"

#: The latest time at which the next slot can be due, assuming the maximum jitter. `due_at` alone is not enough, because
#: a worker that fails to start a slot overwrites it with the time of the retry.
_LATEST_DUE = "next_slot + jitter_seconds * interval '1 second'"
#: An SQL expression for the time at which the next slot became due.
DUE_SINCE = f"CASE WHEN due_at IS NOT NULL THEN least(due_at, {_LATEST_DUE}) END"

#: An SQL expression for the status of a `dhara_schedule` row.
SCHEDULE_STATUS = f"""CASE WHEN paused_at IS NOT NULL THEN 'PAUSED' WHEN due_at IS NULL THEN 'ENDED'
     WHEN {DUE_SINCE} < statement_timestamp() - interval '{SLOT_LATE_SECONDS} seconds' THEN 'LATE'
     ELSE 'ACTIVE' END"""


class ScheduleCounts(NamedTuple):
    """The number of schedules by status."""

    active: int
    late: int
    paused: int
    #: The number of schedules that have ended and will not run again.
    ended: int
    #: How long the most overdue slot has been due.
    late_seconds: float
    #: The highest number of consecutive slots that any of these schedules has skipped.
    skipped: int


_SCHEDULES = f"""/* dhara:stats_schedules */
SELECT count(*) FILTER (WHERE status = 'ACTIVE'), count(*) FILTER (WHERE status = 'LATE'),
       count(*) FILTER (WHERE status = 'PAUSED'), count(*) FILTER (WHERE status = 'ENDED'),
       greatest(extract(epoch FROM statement_timestamp() - min(due_at) FILTER (WHERE status <> 'PAUSED')), 0)::float8,
       coalesce(max(skipped) FILTER (WHERE status <> 'PAUSED'), 0)
FROM (SELECT {SCHEDULE_STATUS} AS status, {DUE_SINCE} AS due_at, skipped
      FROM dhara_schedule WHERE {_IN_BACKEND}) AS schedule
"""


def count_schedules(execute: Execute, backend: str | None) -> ScheduleCounts:
    """Count a backend's schedules by status. If `backend` is None, count those of all backends."""
    [row] = execute(_SCHEDULES, {"backend": backend})
    return ScheduleCounts(*row)


class UpcomingSlot(NamedTuple):
    """The next time at which a schedule is due."""

    name: str
    due_at: datetime


_NEXT = f"""/* dhara:stats_next_slots */
SELECT name, due_at FROM dhara_schedule
WHERE {_IN_BACKEND} AND paused_at IS NULL AND due_at >= statement_timestamp()
  AND {DUE_SINCE} >= statement_timestamp()
ORDER BY due_at, name LIMIT {NEXT}
"""


class ScheduleProblem(NamedTuple):
    """A group of schedules that have the same function and the same problem.

    The reason is "late" if no worker has started their slot, "skipping" if they keep skipping slots because their last
    task has not ended, "dead" if their last tasks are DEAD, and "missed" if a slot was too late to run.
    """

    reason: Literal["late", "skipping", "dead", "missed"]
    backend: str
    function: str
    number: int
    #: The name of one of these schedules, as an example.
    name: str
    since: datetime | None
    #: The highest number of consecutive slots that any of these schedules has skipped.
    skipped: int
    #: Whether a worker has tried and failed to start one of these schedules.
    has_failed: bool = False
    #: For the reason "dead", whether the cause is a deleted row. Such a schedule starts no further tasks.
    lacks_row: bool = False


#: An SQL expression for when the schedule's last task died. To ignore one-off failures, it is NULL unless the
#: schedule's previous task is also DEAD or has been deleted, or the schedule lacks a row.
_LAST_TASK_DIED_AT = f"""(
    SELECT last.finished_at FROM dhara_task AS last
    WHERE last.id = schedule.last_task_id AND last.state = 'DEAD' AND {IS_UNRESOLVED} AND (lacks_row OR coalesce((
        SELECT before.state FROM dhara_slot AS slot JOIN dhara_task AS before ON before.id = slot.task_id
        WHERE slot.schedule_id = schedule.id AND slot.task_id <> last.id
        ORDER BY slot.slot DESC LIMIT 1), 'DEAD') = 'DEAD'))
"""
_RECENTLY_MISSED = f"""(
    SELECT schedule_id, max(slot) AS slot FROM dhara_slot
    WHERE task_id = '{MISSED_TASK}' AND at > statement_timestamp() - interval '1 day'
    GROUP BY schedule_id)"""
#: A later run makes up for a missed slot, unless the schedule catches up on several, so that each has its own work.
_MISSED_AT = """CASE WHEN missed.slot IS NOT NULL AND (makes_up > 1 OR NOT EXISTS (
    SELECT FROM dhara_slot AS later
    WHERE later.schedule_id = schedule.id AND later.slot > missed.slot AND later.outcome <> 'SKIPPED'))
    THEN missed.slot END"""
#: Finds the schedules that are late, skip or miss slots, or have dead tasks. Paused schedules are ignored.
_SCHEDULE_PROBLEMS = f"""/* dhara:stats_troubled_schedules */
SELECT reason, backend, function, count(*) AS number, min(name) AS name, min(since) AS since, max(skipped) AS skipped,
       bool_or(has_failed) IS TRUE AS has_failed, lacks_row AND reason = 'dead' AS is_row_missing
FROM (
    SELECT backend, function, name, {DUE_SINCE} AS due_at, due_at > {_LATEST_DUE} AS has_failed, last_slot, skipped,
           {SCHEDULE_STATUS} AS status, {_LAST_TASK_DIED_AT} AS died_at, lacks_row, {_MISSED_AT} AS missed_at,
           last_task_id
    FROM dhara_schedule AS schedule LEFT JOIN {_RECENTLY_MISSED} AS missed ON missed.schedule_id = schedule.id,
         LATERAL (SELECT {LACKS_ROW} AS lacks_row OFFSET 0) AS cause
    WHERE {_IN_BACKEND} AND paused_at IS NULL AND (%(name)s::text IS NULL OR name = %(name)s)) AS seen
CROSS JOIN LATERAL (VALUES ('late', status = 'LATE', due_at),
                           ('skipping', skipped >= {SKIPPED_SLOTS} AND NOT EXISTS (
                               SELECT FROM dhara_task AS task WHERE id = last_task_id AND {WAS_HELD}), last_slot),
                           ('dead', died_at IS NOT NULL, died_at),
                           ('missed', missed_at IS NOT NULL, missed_at)) AS rule(reason, holds, since)
WHERE holds GROUP BY reason, backend, function, is_row_missing ORDER BY min(since), function LIMIT {MAX_ROWS}
"""


def find_schedule_problems(execute: Execute, backend: str | None, name: str | None = None) -> list[ScheduleProblem]:
    """Return the schedules that need attention. With `name`, check only that schedule."""
    statement = with_outages(execute, _SCHEDULE_PROBLEMS)
    return [ScheduleProblem(*row) for row in execute(statement, {"backend": backend, "name": name})]


#: The possible reasons why a schedule is late.
Cause = Literal["no_worker", "failed", "no_function", "workers"]


def diagnose_late_schedule(late: ScheduleProblem, served: Collection[str]) -> Cause:
    """Return the most likely reason why no worker has started these late schedules.

    Args:
        served: the backends that have a worker.

    Returns:
        "no_worker" if no worker serves the backend, "failed" if a worker could not start a slot, and "no_function" if
        this process cannot import the function. Otherwise "workers", which means that the function may be missing
        from the code that the workers run.
    """
    if late.backend not in served:
        return "no_worker"
    if late.has_failed:
        return "failed"
    return "no_function" if registry.try_resolve(late.function) is None else "workers"


class TopicActivity(NamedTuple):
    """Information about the most recent event of a topic."""

    backend: str
    topic: str
    published_at: datetime
    #: Whether the last event had a subscriber.
    was_heard: bool
    #: Whether the last event was published within the last `RECENT_EVENT_SECONDS`.
    is_recent: bool


#: Finds the last event of each topic with one index lookup per topic, however many events there are. The recursive part
#: uses `backend <=`, because with `backend =` PostgreSQL would restart the index scan at every step.
_PUBLISHED = f"""/* dhara:stats_topics */
WITH RECURSIVE {skip_scan("known", "dhara_event", "backend, topic", by_backend=True)}
SELECT known.backend, known.topic, last.published_at, last.tasks <> '{{}}' AS was_heard,
       last.published_at > statement_timestamp() - interval '{RECENT_EVENT_SECONDS} seconds' AS is_recent
FROM (SELECT * FROM known LIMIT {MAX_ROWS}) AS known CROSS JOIN LATERAL (
    SELECT published_at, tasks FROM dhara_event AS event
    WHERE (event.backend, event.topic) = (known.backend, known.topic)
    ORDER BY event.backend DESC, event.topic DESC, published_at DESC, id DESC LIMIT 1) AS last
ORDER BY known.backend, known.topic
"""


def read_topic_activity(execute: Execute, backend: str | None) -> list[TopicActivity]:
    """Return the topics that have stored events, with the last event of each."""
    return [TopicActivity(*row) for row in execute(_PUBLISHED, {"backend": backend})]


def find_unsubscribed_topics(execute: Execute, backend: str | None) -> list[TopicActivity]:
    """Return the topics that had a recent event but have no subscribers."""
    unheard = (each for each in read_topic_activity(execute, backend) if each.is_recent and not each.was_heard)
    return [activity for activity in unheard if activity.topic not in _subscribed_topics()]


def _subscribed_topics() -> Collection[str]:
    try:
        return topics.names()
    except Exception:  # noqa: BLE001 - an import can raise anything; rely on the stored events instead
        return ()


class ScheduleOverview(NamedTuple):
    """The data about schedules and topics that the overview shows."""

    schedules: ScheduleCounts
    next_slots: list[UpcomingSlot]
    troubled: list[ScheduleProblem]
    unheard: list[TopicActivity]


_COUNTS_AND_NEXT = f"""/* dhara:stats_schedules */
SELECT upcoming.*, counts.* FROM ({_SCHEDULES}) AS counts LEFT JOIN ({_NEXT}) AS upcoming ON true ORDER BY due_at, name
"""


def read_schedule_overview(execute: Execute, backend: str | None) -> ScheduleOverview:
    rows = execute(_COUNTS_AND_NEXT, {"backend": backend})
    return ScheduleOverview(
        ScheduleCounts(*rows[0][2:]),
        [UpcomingSlot(name, due_at) for name, due_at, *_ in rows if due_at],
        find_schedule_problems(execute, backend),
        find_unsubscribed_topics(execute, backend),
    )
