"""Takes the slots that are due, and inserts their tasks.

A worker reads the schedules that are due, computes their next slots, and writes slots and tasks with one statement. It
changes only schedules that still stand where they were read. So any number of workers may tick at once, and one that
dies before the statement has changed nothing.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django_dhara import registry
from django_dhara.compat import InvalidTask
from django_dhara.conf import Options
from django_dhara.database.sql import Execute, array
from django_dhara.encoding import payload, rare_options
from django_dhara.enqueue import new_id
from django_dhara.lifecycle import twins
from django_dhara.lifecycle.insert import INSERT_CALLS, NewTask, columns
from django_dhara.results import missing_task
from django_dhara.scheduling.define import place, recurrence_of
from django_dhara.scheduling.slots import SlotOf, with_slot
from django_dhara.telemetry import log_lines
from django_dhara.timing import utc


class Due(NamedTuple):
    """A schedule whose next slot is due."""

    id: int
    revision: int
    name: str
    function: str
    payload: str
    options: str
    next_slot: datetime
    last_slot: datetime | None
    cron: str
    every_seconds: float | None
    time_zone: str
    starts_at: datetime | None
    ends_at: datetime | None
    makes_up: int
    may_overlap: bool
    jitter_seconds: float


_HAS_TABLE = "/* dhara:has_schedules */ SELECT to_regclass('dhara_slot') IS NOT NULL"
_IS_MINE = "backend = %(backend)s AND paused_at IS NULL AND function <> ALL (%(unknown)s::text[])"
_NEXT = f"""/* dhara:next_slot */
SELECT statement_timestamp(), (SELECT due_at FROM dhara_schedule WHERE {_IS_MINE} AND due_at IS NOT NULL
                               ORDER BY due_at LIMIT 1)
"""
#: In random order, so that several workers take different ones.
_DUE = f"""/* dhara:due_schedules */
SELECT {", ".join(Due._fields).replace("payload, options", "payload::text, options::text")}
FROM dhara_schedule WHERE {_IS_MINE} AND due_at <= %(now)s ORDER BY random() LIMIT %(limit)s
"""


def has_table(execute: Execute) -> bool:
    """Whether migration 0007 is applied."""
    [[exists]] = execute(_HAS_TABLE, {})
    return bool(exists)


def look(execute: Execute, backend: str, unknown: Collection[str] = ()) -> tuple[datetime, datetime | None]:
    """Return the time of the database, and when the next schedule is due.

    Args:
        unknown: paths of functions that this process does not have. It leaves their slots to others.
    """
    [[now, due_at]] = execute(_NEXT, {"backend": backend, "unknown": list(unknown)})
    return now, due_at


def due(execute: Execute, backend: str, now: datetime, *, limit: int, unknown: Collection[str] = ()) -> list[Due]:
    """Return schedules that are due at `now`."""
    given = {"backend": backend, "unknown": list(unknown), "now": now, "limit": limit}
    return [Due(*row) for row in execute(_DUE, given)]


#: When to try a schedule again that cannot be read.
BROKEN = timedelta(hours=1)


class Started(NamedTuple):
    """A task that a schedule has started."""

    id: Any
    function: str
    queue: str


#: The history of a schedule has all slots of so many days, and at least so many slots.
HISTORY_DAYS, HISTORY_SLOTS = 7, 100

#: - `held`: the schedules that still stand where they were read. A pause changes the revision, too. `may_start`: the
#:   last task has ended, or need not.
#: - `taken`: the slots. The table has each of them once, whatever happens to the clock of the server.
#: - `newest`: the last slot of each schedule that has a task.
#: - `forgotten`: old slots.
_TICK = f"""/* dhara:tick */
WITH read AS MATERIALIZED (
    SELECT * FROM unnest(%(schedule)s::bigint[], %(revision)s::bigint[], %(first)s::timestamptz[],
                         %(next_slot)s::timestamptz[], %(due_at)s::timestamptz[])
                  AS read(id, revision, first, next_slot, due_at)
),
held AS MATERIALIZED (
    SELECT schedule.id, read.next_slot, read.due_at,
           schedule.may_overlap OR NOT EXISTS (SELECT FROM dhara_task AS task WHERE task.id = schedule.last_task_id
                                            AND task.finished_at IS NULL) AS may_start
    FROM dhara_schedule AS schedule JOIN read ON schedule.id = read.id
    WHERE schedule.revision = read.revision AND schedule.next_slot = read.first
    ORDER BY schedule.id FOR NO KEY UPDATE OF schedule SKIP LOCKED
),
taken AS (
    INSERT INTO dhara_slot (schedule_id, slot, outcome, task_id, at)
    SELECT held.id, slot.slot, CASE WHEN may_start AND starts THEN 'STARTED' ELSE 'SKIPPED' END,
           CASE WHEN may_start AND starts THEN slot.task END, statement_timestamp()
    FROM held JOIN unnest(%(of)s::bigint[], %(slot)s::timestamptz[], %(id)s::uuid[], %(starts)s::bool[])
                   AS slot(of, slot, task, starts) ON slot.of = held.id
    ON CONFLICT (schedule_id, slot) DO NOTHING
    RETURNING schedule_id, slot, task_id
),
newest AS (
    SELECT DISTINCT ON (schedule_id) * FROM taken WHERE task_id IS NOT NULL ORDER BY schedule_id, slot DESC
),
moved AS (
    UPDATE dhara_schedule AS schedule
    SET next_slot = held.next_slot, due_at = held.due_at,
        last_slot = coalesce(newest.slot, schedule.last_slot),
        last_task_id = coalesce(newest.task_id, schedule.last_task_id),
        skipped = CASE WHEN held.may_start THEN 0 ELSE schedule.skipped + 1 END
    FROM held LEFT JOIN newest ON newest.schedule_id = held.id WHERE schedule.id = held.id
),
forgotten AS (
    DELETE FROM dhara_slot AS old USING held
    WHERE old.schedule_id = held.id AND old.slot < statement_timestamp() - interval '{HISTORY_DAYS} days'
      AND old.slot < (SELECT slot FROM dhara_slot AS kept WHERE kept.schedule_id = held.id
                      ORDER BY slot DESC OFFSET {HISTORY_SLOTS} LIMIT 1)
),
inserted AS ({INSERT_CALLS} JOIN taken ON taken.task_id = call.id RETURNING id, function, queue)
SELECT id, function, queue FROM inserted
"""


def tick(execute: Execute, backend: str, options: Options, now: datetime, schedules: Sequence[Due]) -> list[Started]:
    """Take the slots of these schedules that are due at `now`. Returns the tasks that were started."""
    moves, slots, tasks = [], [], []
    keys: dict[str, _Key] = {}
    for schedule in schedules:
        try:
            taken, place_ = _take(schedule, options, utc(now))
            if taken and (key := _twin_key(schedule)):
                keys |= {task.id: key for _, task in taken}
        except (ArithmeticError, InvalidTask, LookupError, TypeError, ValueError) as error:
            # Another program has written it, or the function has changed. The others in this batch must go on.
            log_lines.SCHEDULE_BROKEN.log_throttled(schedule.id, schedule=schedule.name, reason=error)
            taken, place_ = [], (schedule.next_slot, now + BROKEN)
        slots += [(schedule.id, slot) for slot, _ in taken]
        tasks += [task for _, task in taken]
        moves.append((schedule.id, schedule.revision, schedule.next_slot, *place_))
    if not moves:
        return []
    first = {key: id_ for id_, key in reversed(keys.items())}  # of those with the same key, only one starts
    known = twins.find(execute, None, list(first)) if keys else {}
    alive = {twin.key for twin in known.values() if twin.is_alive}
    waiting = {id_ for id_, key in keys.items() if key[0] in alive or first[key] != id_}
    names = ("schedule", "revision", "first", "next_slot", "due_at")
    parameters: dict[str, Any] = dict(zip(names, map(array, zip(*moves, strict=True)), strict=True))
    parameters |= {"of": array([of for of, _ in slots]), "slot": array([slot for _, slot in slots])}
    parameters |= columns(tasks) if tasks else dict.fromkeys(NewTask._fields, "{}")
    parameters |= {"backend": backend, "parent": None, "starts": array([task.id not in waiting for task in tasks])}
    started = [Started(*row) for row in execute(_TICK, parameters)]
    if takings := [twins.Taking(keys[str(task.id)][0], str(task.id), 0.0) for task in started if str(task.id) in keys]:
        twins.take(execute, takings, known)
    return started


#: The key of a unique task, and whether it counts until it has ended.
_Key = tuple[bytes, bool]


def _twin_key(schedule: Due) -> _Key | None:
    """The key of a unique task: if its like waits, the slot is left out."""
    task: Any = registry.known(schedule.function)
    if getattr(task, "unique", None) is None:
        return None
    args, kwargs = payload.decode(schedule.payload)
    key = task.unique.key(task.module_path, task.func, [None, *args] if task.takes_context else args, kwargs)
    return key, task.unique.until == "ended"


def _take(
    schedule: Due, options: Options, now: datetime
) -> tuple[list[tuple[datetime, NewTask]], tuple[datetime | None, datetime | None]]:
    """The slots that are due with their tasks, and the next place of the schedule."""
    recurrence, previous, taken = recurrence_of(schedule), schedule.last_slot, []
    for slot in recurrence.due(utc(schedule.next_slot), now):
        taken.append((slot, new_task(schedule, SlotOf(schedule.name, slot, previous), options)))
        previous = slot
    return taken, place(recurrence, schedule.name, now)


def new_task(schedule: Due, slot: SlotOf, options: Options) -> NewTask:
    """The task of a slot. Options that the schedule does not have follow the function.

    Raises:
        InvalidTask, TypeError, ValueError: the options cannot be those of a task.
    """
    task: Any = registry.known(schedule.function) or missing_task(schedule.function)
    if given := json.loads(schedule.options):
        task = task.using(**given)
        task.get_backend().validate_task(task)
    return NewTask(
        id=str(new_id()),
        function=task.module_path,
        queue=task.queue_name,
        priority=task.priority,
        run_at=None,
        delay=None,
        payload=schedule.payload,
        hash=None,
        key=None,
        max_attempts=getattr(task, "max_attempts", None) or options.max_attempts,
        timeout=getattr(task, "timeout", None),
        metadata=rare_options.added(with_slot(getattr(task, "metadata", None), slot), task),
    )
