"""Ends the pause of a breaker's open keys, and makes sure that each has a task to probe with."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from django_dhara.database import notify
from django_dhara.database.sql import Execute, array, can_use_table
from django_dhara.limits import breakers, rules
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim_planner import waiting_lanes
from django_dhara.limits.fairness import MAX_LINES, SCAN_LINES
from django_dhara.limits.keys import make_limit_key, split_line
from django_dhara.limits.overrides import Subject, spellings
from django_dhara.limits.rate_tokens import outside_transaction
from django_dhara.models import FIRST_KEY, IN_LINE, LIMITED
from django_dhara.tasks.backends import get_dhara_backend


class Tried(NamedTuple):
    is_open: bool
    has_probe: bool = False
    #: Whether a task of one of the open keys is running.
    is_probing: bool = False


#: A task waits for a retry if its last run has failed, and not if it was scheduled, has snoozed or is asleep.
_CAN_PROBE = """(run_at <= statement_timestamp()
    OR (failures > 0 AND EXISTS (SELECT FROM dhara_attempt WHERE task_id = task.id AND lease = task.lease)))"""
#: Of the tasks of a `fifo` key, only the oldest can start.
_CANDIDATES = f"""/* dhara:probe_candidates */
SELECT run_at, id, queue, task.line FROM unnest(%(line)s::text[], %(is_fifo)s::bool[]) AS given(line, is_fifo)
CROSS JOIN LATERAL (
    (SELECT * FROM dhara_task AS task
     WHERE NOT is_fifo AND {IN_LINE} AND backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
           AND priority = %(priority)s AND line = given.line AND {_CAN_PROBE} ORDER BY run_at, id LIMIT 1)
    UNION ALL
    (SELECT * FROM dhara_task WHERE is_fifo AND {LIMITED} AND backend = %(backend)s AND state = 'HELD'
           AND {FIRST_KEY} = split_part(given.line, E'\\n', 1) || E'\\n' ORDER BY enqueued_at, id LIMIT 1)) AS task
WHERE task.line = given.line AND {_CAN_PROBE}
"""
#: The caller's transaction may have locked a task, so this does not wait.
_MAKE_DUE = f"""/* dhara:make_probes_due */
UPDATE dhara_task SET run_at = statement_timestamp() WHERE id = ANY (ARRAY(
    SELECT id FROM dhara_task AS task
    WHERE id = ANY (%(id)s::uuid[]) AND {IN_LINE} AND run_at > statement_timestamp() AND {_CAN_PROBE}
    FOR NO KEY UPDATE SKIP LOCKED))
"""
_RUNNING_LINES = """/* dhara:running_lines */
SELECT DISTINCT line FROM dhara_task WHERE state = 'RUNNING' AND backend = %(backend)s AND line IS NOT NULL
"""


def try_now(subject: Subject) -> Tried:
    """Allow a probe at once, even in a transaction. If no task of a key is due, make its first retry due."""
    backend = get_dhara_backend(subject.backend)
    with outside_transaction(backend) as execute:
        if not can_use_table(execute, "dhara_breaker"):
            return Tried(is_open=False)
        asked = [make_limit_key(subject.name, value) for value in spellings(subject.value, is_removal=True)]
        if not (keys := {key for each in asked for key in breakers.try_now(execute, backend.alias, each)}):
            return Tried(is_open=False)
        tasks = sorted(_find_candidates(execute, backend.alias, keys), reverse=True)
        first = {key: id_ for _, id_, _, line in tasks for key in keys.intersection(split_line(line))}
        execute(_MAKE_DUE, {"id": array([*first.values()])})
        if backend.settings.notify:
            notify.send_on(execute, backend.alias, {queue for _, _, queue, _ in tasks})
        is_probing = any(
            not keys.isdisjoint(split_line(line)) for (line,) in execute(_RUNNING_LINES, {"backend": backend.alias})
        )
    return Tried(is_open=True, has_probe=bool(tasks), is_probing=is_probing)


def _find_candidates(execute: Execute, backend: str, keys: set[str]) -> Iterator[tuple[datetime, UUID, str, str]]:
    """Yield the first task that could be a probe of each line with one of these keys, unless it is paused."""
    current_rules = rules.current_rules(execute, backend)
    for lane in [lane for lane, is_paused in waiting_lanes(execute, backend).items() if not is_paused]:
        parameters = {**lane._asdict(), "backend": backend}
        heads = execute(SCAN_LINES, {**parameters, "start": "", "limit": MAX_LINES})
        if lines := [line for _, line, *_ in heads if not keys.isdisjoint(split_line(line))]:
            room = Capacities(execute, backend, current_rules, split_line("".join(lines)), lane.function)
            closed = {key for key, state in room.items() if state.closed_seconds}
            lines = [line for line in lines if not room.pause and closed.isdisjoint(split_line(line))]
            given = {"line": array(lines), "is_fifo": array([*map(room.is_fifo, lines)])}
            yield from map(tuple, execute(_CANDIDATES, parameters | given))
