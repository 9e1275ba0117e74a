"""Writes a checkpoint in the task function's own transaction, just before it commits. See `run/checkpoints.py`."""

from __future__ import annotations

from uuid import UUID

from django_dhara.database.sql import Execute

#: Checks whether the open transaction can update the task. At isolation levels stricter than READ COMMITTED, the update
#: would fail if the lease was renewed during the transaction. The function may also have made its transaction
#: read-only, or have changed the role or the search path.
_CAN_WRITE = """/* dhara:can_checkpoint */
SELECT current_setting('transaction_isolation') = 'read committed' AND current_setting('transaction_read_only') = 'off'
       AND has_table_privilege(to_regclass('dhara_task'), 'UPDATE')
"""


def can_write_checkpoint(execute: Execute) -> bool:
    """Return whether the open transaction can update a running task."""
    [[is_possible]] = execute(_CAN_WRITE, {})
    return bool(is_possible)


#: The task may also be COMPLETED, because an atomic run may have settled its task earlier in this transaction.
_WRITE = """/* dhara:checkpoint */
UPDATE dhara_task SET checkpoint = %(checkpoint)s::text::jsonb
WHERE id = %(id)s AND lease = %(lease)s AND worker_id = %(worker)s AND state IN ('RUNNING', 'COMPLETED')
RETURNING id
"""


def write_checkpoint(execute: Execute, worker: UUID, task: UUID, lease: int, checkpoint: str) -> bool:
    """Store a running task's checkpoint. Return False if the run has lost its lease."""
    return bool(execute(_WRITE, {"id": task, "lease": lease, "worker": worker, "checkpoint": checkpoint}))
