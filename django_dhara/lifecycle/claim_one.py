"""Claims a single task by id, for a worker that was notified of only that task; see `worker/claims.py`.

When only one task is claimed, PostgreSQL spends more time initializing the plan of the general `claim` statement than
executing it. This simpler statement needs just one index scan. Without it, the median latency in W4 is 1.23 times as
long; see benchmarks/REASONS.md.
"""

from __future__ import annotations

from collections.abc import Collection
from uuid import UUID

from django_dhara.database.sql import Execute, FrequentStatement, array
from django_dhara.lifecycle.claim import (
    FLUSH,
    IS_OPEN,
    MUST_NOT_START,
    Claim,
    ClaimSettings,
    QueueSelection,
    start_run_sql,
)
from django_dhara.lifecycle.lanes import IN_READY_INDEX
from django_dhara.tasks import registry

#: `coalesce` hides the conditions from the planner, which might otherwise use the index of ready tasks instead of
#: the primary key.
_CLAIM_ONE = FrequentStatement(f"""/* dhara:claim */ WITH chosen AS MATERIALIZED (
    SELECT id, {FLUSH} FROM dhara_task
    WHERE id = %(id)s AND coalesce(
        {IN_READY_INDEX} AND run_at <= statement_timestamp() AND failures = 0 AND function <> ALL (%(unknown)s::text[])
        AND (%(queues)s::text[] = '{{}}' OR queue = ANY (%(queues)s::text[]))
        AND {IS_OPEN.format(queue="queue")}, false)
    FOR UPDATE SKIP LOCKED
){start_run_sql(with_contents=True, history="NULL::text", **MUST_NOT_START)}""")


def claim_one(
    execute: Execute,
    task: UUID,
    wanted: QueueSelection,
    terms: ClaimSettings,
    *,
    unknown: Collection[str] = (),
    durable: bool = True,
) -> list[Claim]:
    """Claim one pending task by id. The task must never have failed, and must be eligible for a regular `claim`."""
    parameters = {
        "id": task,
        "backend": wanted.backend,
        "queues": array(wanted.queues),
        "exclude": array(wanted.exclude),
        "unknown": array(list(unknown)),
        "renames": registry.renames_as_json(),
        "worker": terms.worker,
        "lease": terms.lease_seconds,
        "max_lost": terms.max_lost,
        "durable": durable,
    }
    return [Claim(*row) for row in execute(_CLAIM_ONE, parameters)]
