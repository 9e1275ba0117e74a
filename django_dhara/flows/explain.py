"""Describes why a held task is waiting."""

from __future__ import annotations

from typing import NamedTuple
from uuid import UUID

from django.db.models.functions import Now
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.database import sql
from django_dhara.database.link_sql import ANY_STATUS, CANCELED, COMPLETED, DEAD, OPEN
from django_dhara.database.sql import Execute
from django_dhara.humanize import format_capped_count, format_duration, format_number, isolate_name
from django_dhara.limits.explain import blocking_reasons
from django_dhara.limits.keys import Lane, split_key
from django_dhara.limits.rules import Rule, current_rules
from django_dhara.models import FIRST_KEY, LIMITED, Queue, Task

#: The maximum number of upstream tasks (dependencies) to count.
MAX_COUNTED = 200_000

#: Counts a task's upstream tasks. Failed ones are read first, so that they are included even if the count is capped.
_UPSTREAMS = f"""/* dhara:upstreams */
WITH RECURSIVE upstream(id, is_set, status) AS (
    SELECT upstream_id, is_set, status FROM dhara_link WHERE {ANY_STATUS} AND owner_id = %(id)s AND kind = 'AFTER'
    UNION
    SELECT part.* FROM upstream CROSS JOIN LATERAL (
        SELECT upstream_id, is_set, status FROM unnest(ARRAY[{DEAD}, {CANCELED}, 0, {COMPLETED}]) AS wanted(is_it)
        CROSS JOIN LATERAL (SELECT * FROM dhara_link WHERE status = is_it AND owner_id = upstream.id AND kind = 'PART'
                            OFFSET 0) AS link) AS part
    WHERE upstream.is_set OR upstream.status <> {COMPLETED}
)
SELECT count(*), count(*) FILTER (WHERE status = {COMPLETED} OR state = 'COMPLETED'),
       count(*) FILTER (WHERE state = 'DEAD'), min(function) FILTER (WHERE state = 'DEAD')
FROM (SELECT * FROM upstream WHERE NOT is_set LIMIT {MAX_COUNTED}) AS counted
LEFT JOIN LATERAL (
    SELECT state, function FROM dhara_task WHERE id = counted.id AND counted.status <> {COMPLETED} OFFSET 0
) AS task ON true
"""


def waits_for(database: str, id_: UUID) -> str | None:
    """Describe why a task is waiting, such as "2 of 3 done, shop.tasks.charge is dead".

    Returns None if the task is not HELD. Names in the text are wrapped with `humanize.isolate_name`.
    """
    rows = Task.objects.using(database).held().filter(id=id_).annotate(now=Now())
    task = rows.values("backend", "function", "queue", "line", "awaits", "run_at", "now").first()
    if task is None:
        return None
    if task["awaits"]:
        return _describe_upstreams(database, id_)
    execute, backend, line = sql.on(database), task["backend"], task["line"] or ""
    reasons = blocking_reasons(execute, backend, task["function"], line)
    oldest_tasks = find_oldest(execute, backend, current_rules(execute, backend), [line]).values()
    reasons += [oldest.describe() for oldest in oldest_tasks if oldest.id != id_]
    if Queue.objects.using(database).filter(backend=task["backend"], name=task["queue"], paused_at__isnull=False):
        reasons.insert(0, _("the queue %(name)s is paused") % {"name": isolate_name(task["queue"])})
    if (seconds := (task["run_at"] - task["now"]).total_seconds()) > 0:
        reasons.insert(0, _("due in %(time)s") % {"time": format_duration(seconds)})
    return ", ".join(reasons) or _("waiting for its turn or a free worker")


def _describe_upstreams(database: str, id_: UUID) -> str:
    """If none of the task's own upstreams is dead, name a dead task that holds them up."""
    [(total, done, dead, function)] = sql.on(database)(_UPSTREAMS, {"id": id_})
    causes = () if dead else find_dead_upstreams(sql.on(database), [id_]).values()
    if cause := Task.objects.using(database).filter(id__in=causes).values_list("function", flat=True).first():
        dead, function = 1, cause
    return describe_progress(total, done, dead, function)


def describe_progress(total: int, done: int, dead: int, function: str) -> str:
    """Describe how many of a task's dependencies are done. `function` is the path of a dead dependency, if any."""
    if total < MAX_COUNTED:
        text = _("%(done)s of %(total)s done") % {"done": format_number(done), "total": format_number(total)}
    else:
        text = _("%(total)s tasks") % {"total": format_capped_count(total, MAX_COUNTED)}
    if dead == 1:
        return f"{text}, " + _("%(function)s is dead") % {"function": isolate_name(function)}
    if dead:
        return f"{text}, " + ngettext("%(count)s is dead", "%(count)s are dead", dead) % {"count": format_number(dead)}
    return text


class OldestTask(NamedTuple):
    """The task that all waiting tasks of a `fifo` key are behind. `seconds` is the time until it is due."""

    id: UUID
    function: str
    queue: str
    failed_runs: int
    seconds: float

    def holds_up(self, lane: Lane) -> bool:
        """Return whether the lane's tasks would have to wait even with more workers and a higher limit."""
        return self.failed_runs > 0 or self.seconds > 0 or (self.queue, self.function) != lane[:2]

    def describe(self) -> str:
        task, attempt = f"{isolate_name(self.function)} {isolate_name(self.id)}", self.failed_runs + 1
        if not 0 < self.seconds < 365 * 86_400:  # a wait without a timeout is due in the distant future
            return _("behind the older task %s") % task
        text = _("behind the older task %(task)s, whose attempt %(attempt)s is due in %(time)s")
        return text % {"task": task, "attempt": attempt, "time": format_duration(self.seconds)}


#: A running retry counts if it has the key's only permit.
_OLDEST = f"""/* dhara:oldest_of_keys */
SELECT asked.line, id, function, queue, failures + lost, date_part('epoch', run_at - statement_timestamp())
FROM unnest(%(lines)s::text[], %(numbers)s::int[]) AS asked(line, number) CROSS JOIN LATERAL (
    SELECT task.* FROM unnest(ARRAY['HELD', 'RUNNING']) AS wanted(is_it) CROSS JOIN LATERAL (
        SELECT id, function, queue, failures, lost, run_at, enqueued_at FROM dhara_task
        WHERE {LIMITED} AND backend = %(backend)s AND state = is_it
          AND {FIRST_KEY} = split_part(asked.line, E'\\n', 1) || E'\\n' ORDER BY enqueued_at, id LIMIT 1) AS task
    WHERE is_it = 'HELD' OR (number = 1 AND failures > 0) ORDER BY enqueued_at, id LIMIT 1) AS oldest"""


def find_oldest(execute: Execute, backend: str, rules: dict[str, Rule], lines: list[str]) -> dict[str, OldestTask]:
    """Return the oldest task of the `fifo` key of each of these lines that has such a key."""
    first_rules = {line: rules.get(split_key(line.partition("\n")[0])[0]) for line in lines}
    numbers = {line: rule.number for line, rule in first_rules.items() if rule and rule.fifo}
    parameters = {"backend": backend, "lines": sql.array([*numbers]), "numbers": sql.array([*numbers.values()])}
    return {line: OldestTask(*row) for line, *row in execute(_OLDEST, parameters)} if numbers else {}


#: Visits the 100 nearest upstreams over dead and open links. A part must succeed if its task or set must.
_DEAD_UPSTREAMS = f"""/* dhara:dead_upstreams */
SELECT asked.id, dead.id FROM unnest(%(ids)s::uuid[]) AS asked(id) CROSS JOIN LATERAL (
    WITH RECURSIVE upstream(id, must_succeed) AS (
        SELECT asked.id, false UNION
        SELECT upstream_id, CASE WHEN kind = 'PART' THEN must_succeed
                                 ELSE (SELECT awaits = 'succeeded' FROM dhara_task WHERE id = upstream.id) END
        FROM upstream, unnest(ARRAY[{DEAD}, {OPEN}]) AS wanted(is_it), LATERAL (
            SELECT upstream_id, kind FROM dhara_link WHERE status = is_it AND owner_id = upstream.id
            ORDER BY upstream_id LIMIT 10) AS link WHERE kind IN ('AFTER', 'PART'))
    SELECT id FROM (SELECT * FROM upstream LIMIT 100) AS few
    WHERE must_succeed AND (SELECT state = 'DEAD' FROM dhara_task WHERE id = few.id) LIMIT 1) AS dead"""


def find_dead_upstreams(execute: Execute, ids: list[UUID]) -> dict[UUID, UUID]:
    """Return a dead task for each of these tasks that it holds up, directly or through other tasks."""
    return dict(execute(_DEAD_UPSTREAMS, {"ids": sql.array(ids)})) if ids else {}
