"""Every write to a task. Each change of state in `states.py` has one function here.

    insert.py  new -> pending, held
    claim.py   pending -> running; claim_one.py does it for a task whose id is known
    take.py    held -> running, within limits
    release.py held -> pending or canceled, after other tasks; expiry
    settle.py  what a run and its worker write: settle, start, renew, report, beat
    rescue.py  what the reaper writes: rescue, spare, prune
    change.py  what people ask for: cancel, revive, copy, run now, put off, move, delete
    remove.py  the deletion of finished tasks, for prune and delete
    ended.py   what follows from an end, for all of the above
    held.py    what they need to know about held tasks
    checkpoint.py the checkpoint that a function's own transaction writes
    contents.py the large columns of claimed tasks
    lanes.py   where a claim looks
    suspicion.py how far a task is suspected of killing its workers
    wake.py    a `run_now()` for a task that is due or running
    twins.py   whether a unique task waits already

These rules make concurrent statements safe:

- The WHERE clause checks the state, and the returned rows say what was changed. No function reads a row, checks it and
  then writes it. Where a decision needs an earlier read, as in `take`, the statement checks that it is still true.
- Every write of a run contains the number of its lease. Each claim increases that number, so the writes of a run that
  has lost its task match no row.
- A statement that changes many rows first locks them (`held`) in the order of their ids. It skips rows that another
  transaction has locked, so it neither waits nor deadlocks. The caller tries those again later.
- Each change is one statement, and its returned rows prove the commit. An `atomic()` block that ended without an
  exception would not.
- The time is `statement_timestamp()`: the clock of the database, constant within a statement, and usable in the
  condition of an index scan.

Each function takes `execute`, which runs a statement on the worker's own session or on Django's connection (`sql.on`).
"""

from django_dhara import _moved
from django_dhara.lifecycle.change import (
    Answer,
    Tally,
    cancel,
    cancel_all,
    change_priority_all,
    change_queue_all,
    copy_all,
    delete_all,
    put_off_all,
    revive,
    revive_all,
    run_now,
    run_now_all,
)
from django_dhara.lifecycle.claim import (
    Claim,
    Claimed,
    ClaimView,
    Due,
    Wanted,
    WorkerCommand,
    claim,
    due,
)
from django_dhara.lifecycle.contents import read_contents
from django_dhara.lifecycle.insert import NewTask
from django_dhara.lifecycle.rescue import Contact, Rescued, count_expired, has_abandoned, meet, prune, rescue, spare
from django_dhara.lifecycle.settle import (
    Ending,
    Renewal,
    Report,
    Settled,
    beat,
    owned,
    renew,
    report,
    settle,
    settle_in_transaction,
    start,
)

__all__ = [
    "Answer",
    "Claim",
    "ClaimView",
    "Claimed",
    "Contact",
    "Due",
    "Ending",
    "NewTask",
    "Renewal",
    "Report",
    "Rescued",
    "Settled",
    "Tally",
    "Wanted",
    "WorkerCommand",
    "beat",
    "cancel",
    "cancel_all",
    "change_priority_all",
    "change_queue_all",
    "claim",
    "copy_all",
    "count_expired",
    "delete_all",
    "due",
    "has_abandoned",
    "meet",
    "owned",
    "prune",
    "put_off_all",
    "read_contents",
    "renew",
    "report",
    "rescue",
    "revive",
    "revive_all",
    "run_now",
    "run_now_all",
    "settle",
    "settle_in_transaction",
    "spare",
    "start",
]

__getattr__ = _moved.renamed_names(__name__)
