"""The statements that change a task. Each change of state in `states.py` has one function.

Only this package, `limits/claim.py` (held -> running) and `flows/release.py` (the end of a wait) change a task's state.

    insert.py      new -> pending or held
    claim.py       pending -> running
    claim_one.py   the same, for a task whose id is known
    reclaim.py     repeats a claim that a server crash has undone
    settle.py      writes a run's start, lease renewals, progress and outcome
    checkpoint.py  the checkpoint that a function's own transaction writes
    rescue.py      the reaper's statements: rescue lost runs, and prune old tasks
    expire.py      cancels the tasks that have not started in time
    change.py      operator actions: cancel, revive, copy, run now, snooze, move, delete
    wake.py        a `run_now()` for a task that is due or running
    wait_again.py  holds a released task again when its upstreams are revived
    remove.py      deletes finished tasks
    pins.py        keeps the upstreams of a new task until its transaction commits
    followers.py   enqueues the `@on` followers when any of the above ends a task
    held.py        what these statements need to know about held tasks
    contents.py    reads the large columns of claimed tasks
    lanes.py       the part of the index that a claim scans
    suspicion.py   how strongly a task is suspected of killing its workers

These rules make concurrent statements safe:

- The WHERE clause checks the state, and the returned rows say what was changed. No function reads a row, checks it and
  then writes it. Where a decision needs an earlier read, as with limits, the statement checks that it is still true.
- Every write by a run includes its lease number as a fencing token. Each claim increases that number, so the writes of
  a run that has lost its lease match no row.
- A statement that changes many rows first locks them (`held`) in the order of their ids. It skips rows that another
  transaction has locked, so it neither waits nor deadlocks. The caller tries those again later.
- Each change is one statement, and its returned rows prove the commit. An `atomic()` block that ended without an
  exception would not.
- The time is `statement_timestamp()`: the clock of the database, constant within a statement, and usable in the
  condition of an index scan.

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
from django_dhara.lifecycle.settle import (
    Ending,
    Renewal,
    Report,
    SettleResult,
    get_owned_runs,
    record_starts,
    renew,
    settle,
    settle_in_transaction,
    store_reports,
    write_heartbeat,
)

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
    "snooze_all",
    "store_reports",
    "write_heartbeat",
]
