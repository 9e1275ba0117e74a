"""SQL that finds the (queue, priority) pairs that have pending tasks. Each such pair is called a lane."""

from django_dhara.models import WAITING

#: The WHERE clause of the partial index `dhara_task_ready`.
IN_READY_INDEX = f"{WAITING} AND backend = %(backend)s"

#: Finds the (queue, priority) pairs that have pending tasks, called lanes.
#:
#: The recursive query jumps along the index `dhara_task_ready` from the first task of a lane to the
#: first of the next lane, and does not read the tasks in between. So a million scheduled tasks of a higher priority do
#: not slow down a claim. The CTE `place` lists the known lanes, and this query searches the gaps between them for new
#: ones. Before version 18, PostgreSQL does not stop at the end of a gap that is written as `(queue, priority) < (...)`,
#: and reads the whole lane that follows it. So queue and priority are compared one by one.
NAMED_QUEUE_LANES = f"""gap AS MATERIALIZED (
    SELECT queue, priority, lead(priority, 1, 101::smallint) OVER (PARTITION BY queue ORDER BY priority) AS until
    FROM (SELECT queue, priority FROM place
          UNION ALL SELECT unnest(%(queues)s::text[]), (-101)::smallint) AS edge
),
lane(queue, priority, run_at, id, until) AS (
    SELECT queue, priority, NULL::timestamptz, NULL::uuid, until FROM gap
    UNION ALL
    SELECT lane.queue, next.priority, next.run_at, next.id, lane.until
    FROM lane CROSS JOIN LATERAL (
        SELECT priority, run_at, id FROM dhara_task
        WHERE {IN_READY_INDEX} AND queue = lane.queue AND priority > lane.priority AND priority < lane.until
              AND run_at >= %(since)s::timestamptz
        ORDER BY priority, run_at, id LIMIT 1) AS next
)"""
ALL_QUEUE_LANES = f"""gap AS MATERIALIZED (
    SELECT queue, priority, lead(queue) OVER edges AS until_queue, lead(priority) OVER edges AS until
    FROM (SELECT queue, priority FROM place UNION ALL SELECT '', 0::smallint) AS edge
    WINDOW edges AS (ORDER BY queue, priority)
),
lane(queue, priority, run_at, id, until_queue, until) AS (
    SELECT queue, priority, NULL::timestamptz, NULL::uuid, until_queue, until FROM gap
    UNION ALL
    SELECT next.queue, next.priority, next.run_at, next.id, lane.until_queue, lane.until
    FROM lane CROSS JOIN LATERAL (
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE {IN_READY_INDEX} AND queue = lane.queue AND priority > lane.priority
               AND priority < CASE WHEN lane.queue = lane.until_queue THEN lane.until ELSE 101::smallint END
               AND run_at >= %(since)s::timestamptz
         ORDER BY priority, run_at, id LIMIT 1)
        UNION ALL
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE {IN_READY_INDEX} AND queue > lane.queue AND queue < lane.until_queue
               AND run_at >= %(since)s::timestamptz
         ORDER BY queue, priority, run_at, id LIMIT 1)
        UNION ALL
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE lane.queue < lane.until_queue AND {IN_READY_INDEX} AND queue = lane.until_queue
               AND priority < lane.until AND run_at >= %(since)s::timestamptz
         ORDER BY priority, run_at, id LIMIT 1)
        UNION ALL  -- the last gap has no end
        (SELECT queue, priority, run_at, id FROM dhara_task
         WHERE lane.until IS NULL AND {IN_READY_INDEX} AND queue > lane.queue AND run_at >= %(since)s::timestamptz
         ORDER BY queue, priority, run_at, id LIMIT 1)
        LIMIT 1) AS next
)"""
