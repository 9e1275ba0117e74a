"""The statements that change a task. There is one function for each state transition in `states.py`.

Only this package, `limits/claim.py` (held -> running) and `flows/release.py` (the end of a wait) change a task's state.

    insert.py      new -> pending or held
    claim.py       pending -> running
    claim_one.py   pending -> running, for a single task by id
    reclaim.py     repeats a claim that a server crash has undone
    running.py     writes a run's start, lease renewals and progress
    own_runs.py    locks the rows of a worker's runs
    settle.py      writes a run's outcome
    checkpoint.py  writes a checkpoint in the task function's own transaction
    rescue.py      the reaper's statements: rescue lost runs, and prune old tasks
    expire.py      cancels the tasks that have not started in time
    change.py      operator actions: cancel, revive, copy, run now, skip a sleep, snooze, move, delete
    wake.py        handles `run_now()` for a task that is already due or running
    wait_again.py  makes a released task wait again when a task that it depends on is revived
    waits.py       wakes the tasks whose message has arrived, or whose called tasks have ended
    copies.py      finds the copies and the original of a task, and gives a retried task their place in flows
    resolve.py     marks the dead tasks whose copy has completed
    remove.py      deletes finished tasks
    cleanup.py     deletes the steps and logs of deleted and erased tasks
    retention.py   erases and deletes the tasks that have `erase` or `keep`
    prune_cursor.py  lets the pruner skip the tasks that have a long `keep`
    pins.py        protects the dependencies of a new task from deletion until the new task is committed
    followers.py   enqueues the `@on` followers when any of the above ends a task
    held.py        shared definitions for HELD tasks
    contents.py    reads the large columns of claimed tasks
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
"""

from django_dhara.lifecycle.change import (
    CancelAnswer,
    Tally,
    cancel,
    cancel_all,
    change_priority_all,
    change_queue_all,
    copy_all,
    delete_all,
    revive,
    revive_all,
    run_now,
    run_now_all,
    skip_sleep_all,
    snooze_all,
)
from django_dhara.lifecycle.claim import (
    Claim,
    ClaimResult,
    ClaimView,
    DueTask,
    QueueSelection,
    WorkerCommand,
    claim,
    get_due_tasks,
)
from django_dhara.lifecycle.contents import read_contents
from django_dhara.lifecycle.insert import NewTask
from django_dhara.lifecycle.rescue import (
    ReaperCheckIn,
    RescuedTask,
    check_in_reaper,
    count_expired,
    extend_expired_leases,
    has_abandoned,
    prune,
    rescue,
)
from django_dhara.lifecycle.running import (
    Renewal,
    Report,
    get_owned_runs,
    record_starts,
    renew,
    store_reports,
    write_heartbeat,
)
from django_dhara.lifecycle.settle import Ending, SettleResult, settle, settle_in_transaction

__all__ = [
    "CancelAnswer",
    "Claim",
    "ClaimResult",
    "ClaimView",
    "DueTask",
    "Ending",
    "NewTask",
    "QueueSelection",
    "ReaperCheckIn",
    "Renewal",
    "Report",
    "RescuedTask",
    "SettleResult",
    "Tally",
    "WorkerCommand",
    "cancel",
    "cancel_all",
    "change_priority_all",
    "change_queue_all",
    "check_in_reaper",
    "claim",
    "copy_all",
    "count_expired",
    "delete_all",
    "extend_expired_leases",
    "get_due_tasks",
    "get_owned_runs",
    "has_abandoned",
    "prune",
    "read_contents",
    "record_starts",
    "renew",
    "rescue",
    "revive",
    "revive_all",
    "run_now",
    "run_now_all",
    "settle",
    "settle_in_transaction",
    "skip_sleep_all",
    "snooze_all",
    "store_reports",
    "write_heartbeat",
]
