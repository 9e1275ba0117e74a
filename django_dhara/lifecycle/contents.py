"""The columns of a claimed task that can be large: arguments, metadata, checkpoint and earlier errors."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute, array

if TYPE_CHECKING:
    from django_dhara.lifecycle.claim import Claim

#: The maximum total size, in bytes, of the tracebacks that a claim reads for one task.
TRACEBACK_BYTES = 1_000_000
#: SQL for a task's earlier errors. It returns the error class and worker of every attempt, but leaves older tracebacks
#: empty, because their combined size could exceed PostgreSQL's field limit. `octet_length` measures a traceback without
#: loading it.
_HISTORY = f"""
CASE WHEN task.failures + task.lost > 0 THEN (
    SELECT json_agg(json_build_array(error_class, CASE WHEN size <= {TRACEBACK_BYTES} THEN traceback ELSE '' END,
                                     worker_id) ORDER BY id)::text
    FROM (SELECT id, error_class, traceback, worker_id, sum(octet_length(traceback)) OVER (ORDER BY id DESC) AS size
          FROM dhara_attempt WHERE task_id = task.id) AS attempt) END"""
#: The columns whose values may be large, or may fail to convert to text.
CONTENTS = {
    "payload": "task.payload::text",
    "metadata": "task.metadata::text",
    "checkpoint": "task.checkpoint::text",
    "history": _HISTORY,
}
_READ = f"""/* dhara:contents */
SELECT id, {", ".join(CONTENTS.values())} FROM dhara_task AS task WHERE id = ANY (%(id)s::uuid[])
"""


def read_contents(execute: Execute, *claims: Claim) -> None:
    """Read the large columns of claimed tasks. A claim omits them for held tasks and when `with_contents=False`."""
    by_id = {claim.id: claim for claim in claims}
    for id_, *contents in execute(_READ, {"id": array(list(by_id))}):
        for name, value in zip(CONTENTS, contents, strict=True):
            setattr(by_id[id_], name, value)
