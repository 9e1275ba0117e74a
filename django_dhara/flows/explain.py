"""Describes why a held task is waiting."""

from __future__ import annotations

from uuid import UUID

from django.db.models.functions import Now
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.database import sql
from django_dhara.database.link_sql import ANY_STATUS, CANCELED, COMPLETED, DEAD
from django_dhara.humanize import format_capped_count, format_duration, format_number, isolate_name
from django_dhara.limits.explain import blocking_reasons
from django_dhara.models import Queue, Task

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
        [progress] = sql.on(database)(_UPSTREAMS, {"id": id_})
        return describe_progress(*progress)
    reasons = blocking_reasons(sql.on(database), task["backend"], task["function"], task["line"] or "")
    if Queue.objects.using(database).filter(backend=task["backend"], name=task["queue"], paused_at__isnull=False):
        reasons.insert(0, _("the queue %(name)s is paused") % {"name": isolate_name(task["queue"])})
    if task["run_at"] > task["now"]:
        reasons.insert(
            0, _("due in %(time)s") % {"time": format_duration((task["run_at"] - task["now"]).total_seconds())}
        )
    return ", ".join(reasons) or _("waiting for its turn or a free worker")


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
