"""SQL that finds the (queue, priority) pairs that have pending tasks. Each such pair is called a lane."""

from django_dhara.models import WAITING

#: The WHERE clause of the partial index `dhara_task_ready`.
IN_READY_INDEX = f"{WAITING} AND backend = %(backend)s"
#: A lane is only found if it has such a task. The index checks this itself, and so skips idle lanes quickly.
_IN_VIEW = """run_at >= %(since)s::timestamptz
    AND run_at <= coalesce(statement_timestamp() + make_interval(secs => %(horizon)s::float8), 'infinity')"""
#: Before a claim takes a task, it has to know all lanes, because another one may have a more urgent task.
_FINDS_LANES = f"""(%(finds_lanes)s OR EXISTS (SELECT FROM place CROSS JOIN LATERAL (
    SELECT FROM dhara_task WHERE {IN_READY_INDEX} AND queue = place.queue AND priority = place.priority
        AND (run_at, id) >= (place.run_at, place.id) AND run_at <= statement_timestamp()
    ORDER BY run_at, id LIMIT 1) AS due))"""

#: Finds the (queue, priority) pairs that have pending tasks, called lanes.
#:
#: The recursive query skips through the index `dhara_task_ready` from the first task of one lane to the first task of
#: the next, without reading the tasks in between. As a result, even a million high-priority tasks that are scheduled
#: for later do not slow down a claim. The CTE `place` lists the known lanes, and this query searches the gaps between
#: them for new lanes.
#:
#: Queue and priority are compared separately. With the row comparison `(queue, priority) < (...)`, PostgreSQL before
#: version 18 would not stop at the end of a gap, and would read the whole of the next lane.
NAMED_QUEUE_LANES = f"""gap AS MATERIALIZED (
    SELECT queue, priority, lead(priority, 1, 101::smallint) OVER (PARTITION BY queue ORDER BY priority) AS until
    FROM (SELECT queue, priority FROM place
          UNION ALL SELECT unnest(%(queues)s::text[]), (-101)::smallint) AS edge
),
lane(queue, priority, run_at, id, until) AS (
    SELECT queue, priority, NULL::timestamptz, NULL::uuid, until FROM gap WHERE {_FINDS_LANES}
    UNION ALL
    SELECT lane.queue, next.priority, next.run_at, next.id, lane.until
    FROM lane CROSS JOIN LATERAL (
        SELECT priority, run_at, id FROM dhara_task
        WHERE {IN_READY_INDEX} AND queue = lane.queue AND priority > lane.priority AND priority < lane.until
              AND {_IN_VIEW}
        ORDER BY priority, run_at, id LIMIT 1) AS next
)"""
ALL_QUEUE_LANES = f"""gap AS MATERIALIZED (
    SELECT queue, priority, lead(queue) OVER edges AS until_queue, lead(priority) OVER edges AS until
    FROM (SELECT queue, priority FROM place UNION ALL SELECT '', 0::smallint) AS edge
    WINDOW edges AS (ORDER BY queue, priority)
),
lane(queue, priority, run_at, id, until_queue, until) AS (
    SELECT queue, priority, NULL::timestamptz, NULL::uuid, until_queue, until FROM gap WHERE {_FINDS_LANES}
    UNION ALL
    SELECT next.queue, next.priority, next.run_at, next.id, lane.until_queue, lane.until
    FROM lane CROSS JOIN LATERAL (
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE {IN_READY_INDEX} AND queue = lane.queue AND priority > lane.priority
               AND priority < CASE WHEN lane.queue = lane.until_queue THEN lane.until ELSE 101::smallint END
               AND {_IN_VIEW}
         ORDER BY priority, run_at, id LIMIT 1)
        UNION ALL
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE {IN_READY_INDEX} AND queue > lane.queue AND queue < lane.until_queue
               AND {_IN_VIEW}
         ORDER BY queue, priority, run_at, id LIMIT 1)
        UNION ALL
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE lane.queue < lane.until_queue AND {IN_READY_INDEX} AND queue = lane.until_queue
               AND priority < lane.until AND {_IN_VIEW}
         ORDER BY priority, run_at, id LIMIT 1)
        UNION ALL  -- the last gap has no end
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE lane.until IS NULL AND {IN_READY_INDEX} AND queue > lane.queue AND {_IN_VIEW}
         ORDER BY queue, priority, run_at, id LIMIT 1)
        LIMIT 1) AS next
)"""
