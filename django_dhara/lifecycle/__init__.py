"""The statements that change a task. There is one function for each state transition in `states.py`.

These are the statements on a task's path. Elsewhere, only `limits/claim.py` (held -> running), `flows/release.py` and
`flows/wait_again.py` (the end and the return of a wait) and `operate/transitions.py` (operators) change a task's state.

    insert.py      new -> pending or held
    claim.py       pending -> running
    claim_one.py   pending -> running, for a single task by id
    reclaim.py     repeats a claim that a server crash has undone
    running.py     writes a run's start, lease renewals and progress
    own_runs.py    locks the rows of a worker's runs
    settle.py      writes a run's outcome
    rescue.py      the reaper's statements, which rescue lost runs
    expire.py      cancels the tasks that have not started in time
    wake.py        handles `run_now()` for a task that is already due or running
    resolve.py     marks the dead tasks whose copy has completed
    followers.py   enqueues the `@on` followers when any of the above ends a task
    held.py        shared definitions for HELD tasks
    contents.py    reads the large columns of claimed tasks
    current.py     the run whose function is executing in this context
    lanes.py       finds the (queue, priority) pairs that a claim scans
    suspicion.py   rates how likely it is that a task crashes its workers

These rules make concurrent statements safe:

- The WHERE clause checks the state, and the returned rows show what was changed. No function reads a row, checks it and
  then writes it. Where a decision needs an earlier read, as with limits, the statement checks that it is still true.
- Every write by a run includes its lease number as a fencing token. Each claim increases that number, so the writes of
  a run that has lost its lease match no row.
- A statement that changes many rows first locks them, in a CTE named `held`. It skips rows that another
  transaction has locked, so it neither waits nor deadlocks. The caller retries those rows later. A statement that
  may wait instead locks its rows in id order.
- Each change is one statement, and its returned rows prove that it was committed. An `atomic()` block can end without
  an exception even though nothing was committed.
- The time is `statement_timestamp()`: the clock of the database, constant within a statement, and usable in the
  condition of an index scan.

Many joins are written `task.id = ANY (ARRAY[held.id])`. With a plain `=`, the planner also considers reading the whole
primary key, and chooses that if it expects the table to be empty. For the same reason, `OFFSET 0` keeps it from turning
a subquery into a join.

Each function takes `execute`, which runs a statement on the worker's own session or on Django's connection (`sql.on`).
The package itself offers only the main verbs and their types.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.lifecycle.claim import Claim, ClaimSettings, QueueSelection, claim
    from django_dhara.lifecycle.contents import read_contents
    from django_dhara.lifecycle.rescue import RescuedTask, rescue
    from django_dhara.lifecycle.running import Report, renew, store_reports
    from django_dhara.lifecycle.settle import Ending, SettleResult, settle, settle_in_transaction

__all__ = [
    "Claim",
    "ClaimSettings",
    "Ending",
    "QueueSelection",
    "Report",
    "RescuedTask",
    "SettleResult",
    "claim",
    "read_contents",
    "renew",
    "rescue",
    "settle",
    "settle_in_transaction",
    "store_reports",
]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(
        __name__,
        {
            "claim": "Claim ClaimSettings QueueSelection claim",
            "contents": "read_contents",
            "rescue": "RescuedTask rescue",
            "running": "Report renew store_reports",
            "settle": "Ending SettleResult settle settle_in_transaction",
        },
    )
