"""The periodic sweep. It checks all links that are not COMPLETED, then all tasks with unmet dependencies, and
then all tasks that wait in `context.run()`.

The sweep handles two cases: a worker crashed before it could advance a flow, or a row was deleted manually. It runs in
batches, called *slices*. One worker at a time processes a slice, starting where the previous slice ended.
"""

from __future__ import annotations

import json
from typing import Any
from uuid import UUID

from django_dhara.database.link_sql import COMPLETED, OPEN
from django_dhara.database.sql import Execute
from django_dhara.flows import waits
from django_dhara.flows.advance import Advance
from django_dhara.flows.jobs import find_late_parts
from django_dhara.lifecycle.expire import DecidedTask
from django_dhara.models import AWAITING

#: The number of rows that the sweep checks in one batch.
SLICE = 2000

#: The sweep's cursor: the status, owner and upstream of the last link checked. After all links have been checked, the
#: status is COMPLETED and the owner is the last task checked. In the last phase, the status is `_CALLERS`.
SweepCursor = list[Any]
_NIL_ID = str(UUID(int=0))
_CALLERS = COMPLETED + 1
START: SweepCursor = [0, _NIL_ID, _NIL_ID]

_UNFINISHED = f"SELECT * FROM dhara_link WHERE status < {COMPLETED} {{}} ORDER BY status, owner_id, upstream_id LIMIT"
_AWAITING = f"SELECT id FROM dhara_task WHERE {AWAITING} {{}} ORDER BY id LIMIT"
#: An SQL condition that is true if there are any links or waiting tasks for the sweep to check.
HAS_WORK = f"EXISTS (({_UNFINISHED.format('')} 1) OFFSET 0) OR EXISTS (({_AWAITING.format('')} 1) OFFSET 0)"

#: Reads the next batch of links. It also deletes orphaned links. A link is orphaned if its owner is a deleted task, or
#: a set that no task depends on.
_LINKS = f"""/* dhara:sweep_links */
WITH slice AS MATERIALIZED (
    {_UNFINISHED.format("AND (status, owner_id, upstream_id) > (%(status)s, %(owner)s::uuid, %(upstream)s::uuid)")}
    %(limit)s
),
gone AS MATERIALIZED (
    SELECT owner_id FROM (SELECT DISTINCT owner_id FROM slice WHERE kind <> 'WATCH') AS owner
    WHERE NOT EXISTS (SELECT FROM dhara_task WHERE id = owner.owner_id OFFSET 0)
      AND NOT EXISTS (SELECT FROM dhara_link WHERE upstream_id = owner.owner_id OFFSET 0)
),
orphans AS (
    DELETE FROM dhara_link WHERE ctid = ANY (ARRAY(
        SELECT link.ctid FROM slice JOIN gone USING (owner_id) CROSS JOIN LATERAL (
            SELECT ctid FROM dhara_link WHERE upstream_id = slice.upstream_id AND owner_id = slice.owner_id
            FOR UPDATE SKIP LOCKED) AS link))
)
SELECT status, owner_id::text, upstream_id FROM slice
"""
_WAITERS = f"/* dhara:sweep_waiters */ {_AWAITING.format('AND id > %(owner)s::uuid')} %(limit)s"


def sweep_slice(execute: Execute, place: SweepCursor, advance: Advance) -> SweepCursor | None:
    """Check one batch of rows and add the resulting work to `advance`. Returns the next cursor, or None at the end."""
    params = {**dict(zip(("status", "owner", "upstream"), place, strict=True)), "limit": SLICE}
    if params["status"] < COMPLETED:
        rows = execute(_LINKS, params)
        advance.mark(execute, list({upstream for _, _, upstream in rows}), just_ended=False)
        advance.late_parts += find_late_parts(execute, {row[1] for row in rows if row[0] == OPEN}, is_sweep=True)
        if len(rows) == SLICE:
            return [*rows[-1][:2], str(rows[-1][2])]
        params["owner"] = _NIL_ID
    if params["status"] < _CALLERS:
        waiters = [id_ for (id_,) in execute(_WAITERS, params)]
        advance.waiters.update(waiters)
        advance.break_cycles(execute, waiters)
        if len(waiters) == SLICE:
            return [COMPLETED, str(waiters[-1]), _NIL_ID]
        params["owner"] = _NIL_ID
    callers = waits.callers(execute, params["owner"], limit=SLICE)
    advance.suspended.update(callers)
    return [_CALLERS, str(callers[-1]), _NIL_ID] if len(callers) == SLICE else None


def sweep_all(execute: Execute) -> list[DecidedTask]:
    """Run a complete sweep, including all the resulting releases and cancellations."""
    advance = Advance()
    cursor: SweepCursor | None = START
    while cursor:
        cursor = sweep_slice(execute, cursor, advance)
    return advance.run(execute)


#: Reserves the sweep's next batch if it is due. If `due_at` is too far in the future, the clock must have been set
#: back, so the batch is treated as due in that case too.
_RESERVE_SLICE = """/* dhara:sweep_turn */
INSERT INTO dhara_sweep AS sweep (id, due_at) VALUES (1, statement_timestamp() + make_interval(secs => %(seconds)s))
ON CONFLICT (id) DO UPDATE SET due_at = excluded.due_at
WHERE sweep.due_at NOT BETWEEN statement_timestamp() AND excluded.due_at + interval '1 second'
RETURNING place::text
"""
_FINISH_SLICE = """/* dhara:sweep_place */
UPDATE dhara_sweep SET place = %(place)s::jsonb, due_at = statement_timestamp() + make_interval(secs => %(seconds)s)
"""


def reserve_slice(execute: Execute, seconds: float) -> SweepCursor | None:
    """Reserve the sweep's next batch for `seconds`, and return its cursor. Returns None if no batch is due."""
    rows = execute(_RESERVE_SLICE, {"seconds": seconds})
    return json.loads(rows[0][0] or "null") or START if rows else None


def finish_slice(execute: Execute, place: SweepCursor | None, seconds: float) -> None:
    """Save the cursor, and let any worker continue from it after `seconds`."""
    execute(_FINISH_SLICE, {"place": place and json.dumps(place), "seconds": seconds})
