"""Checks for durable tasks that should no longer be waiting. A long wait is normal, and is not reported."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django_dhara.database.link_sql import ANY_STATUS, OPEN
from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_duration, format_list
from django_dhara.flows.waits import step_id_sql
from django_dhara.steps.waiting import IS_ASLEEP, IS_WAIT

#: How long an answer may go unnoticed, and how long a wait may outlast its deadline.
ANSWER_SECONDS, DEADLINE_SECONDS = 600.0, 3600.0
#: The number of open waits that a check examines, and the number of tasks that it looks up.
MAX_WAITS, MAX_TASKS = 200_000, 5000

NOT_WOKEN = FindingType(
    "dhara.D110", Severity.ERROR,
    "Tasks are still waiting, although their answer has arrived",
    "A process died before it could wake them. Workers normally repair this in their periodic sweep, which every "
    "worker runs. So either no worker is alive, or the sweep is failing.",
    "Start a worker. If one is already running, check its log for errors.\n"
    "To wake the tasks at once, search for `is:waiting function:{function}` in the admin, and use Run now.",
)  # fmt: skip
OVERDUE = FindingType(
    "dhara.D111", Severity.WARNING,
    "Tasks are still asleep more than an hour after the deadline of their wait",
    "Someone has snoozed them, or has changed their `run_at`. They notice the deadline only when they run again.",
    "If this is not intended, open the tasks in the admin and use Run now. One of them is {task}.",
)  # fmt: skip

#: Groups the rows of `late`, each of which has a task and a time, by the function of their sleeping tasks.
_BY_FUNCTION = f"""
SELECT function, count(DISTINCT task_id)::int AS n, min(task_id::text) AS task,
       extract(epoch FROM statement_timestamp() - min(since))::float8 AS seconds
FROM late CROSS JOIN LATERAL (
    SELECT function FROM dhara_task WHERE id = late.task_id AND backend = %(backend)s AND {IS_ASLEEP} OFFSET 0) AS task
WHERE since < statement_timestamp() - make_interval(secs => %(seconds)s)
GROUP BY function ORDER BY n DESC, function"""
_OF_CALL = f"owner_id = step.task_id AND link.kind = 'CALL' AND argument = {step_id_sql('step.name')}"
_ANSWERED = f"""WITH late AS (
    (SELECT task_id, ended_at AS since FROM dhara_step WHERE wakes ORDER BY task_id LIMIT {MAX_TASKS})
    UNION ALL
    SELECT task_id, (SELECT max((SELECT finished_at FROM dhara_task WHERE id = upstream_id))
                     FROM dhara_link AS link WHERE {ANY_STATUS} AND {_OF_CALL})
    FROM (SELECT task_id, name FROM dhara_step WHERE kind = 'CALL' AND state = 'OPEN'
          ORDER BY task_id LIMIT {MAX_TASKS}) AS step
    WHERE (SELECT true FROM dhara_link AS link WHERE status = {OPEN} AND {_OF_CALL} LIMIT 1) IS NULL
){_BY_FUNCTION}"""
#: If the task has run since the deadline, or has begun a newer wait, then a deploy has removed this wait.
_OVERDUE = f"""WITH late AS (
    SELECT task_id, deadline AS since FROM (
        SELECT * FROM (SELECT task_id, started_at, deadline FROM dhara_step AS step
                       WHERE state = 'OPEN' AND {IS_WAIT} LIMIT {MAX_WAITS}) AS open_wait
        WHERE deadline < statement_timestamp() - make_interval(secs => %(seconds)s) LIMIT {MAX_TASKS}) AS step
    WHERE (SELECT attempted_at < step.deadline FROM dhara_task WHERE id = step.task_id)
      AND (SELECT max(started_at) FROM dhara_step WHERE task_id = step.task_id AND state = 'OPEN') = step.started_at
){_BY_FUNCTION}"""


def check_answered_waits(case: BackendContext) -> Iterator[Finding]:
    if rows := case.rows(_ANSWERED, seconds=ANSWER_SECONDS):
        yield NOT_WOKEN.finding(_describe(rows), function=rows[0].function)


def check_overdue_waits(case: BackendContext) -> Iterator[Finding]:
    if rows := case.rows(_OVERDUE, seconds=DEADLINE_SECONDS):
        yield OVERDUE.finding(_describe(rows), task=rows[0].task)


def _describe(rows: list[Any]) -> str:
    return format_list([f"{row.n} of {row.function}, for up to {format_duration(row.seconds)}" for row in rows])
