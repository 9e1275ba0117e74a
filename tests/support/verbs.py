"""Every lifecycle operation ("verb") as one call on one task: `VERBS["cancel"](execute, task)`.

`task` is the row as it was read earlier, and operations on a run use that row's lease. `PURE` has the model's version
of each: `PURE["cancel"](task, now, row)`, where `task` is the current state and `row` is what was read earlier.
"""

import re
from datetime import UTC, datetime
from functools import partial
from itertools import product

from django_dhara import lifecycle
from django_dhara.enqueue import general as enqueue_module
from django_dhara.errors import KeyCanceled
from django_dhara.flows import release
from django_dhara.lifecycle import ClaimSettings, QueueSelection, Report
from django_dhara.lifecycle import insert as insert_module
from django_dhara.lifecycle.expire import expire
from django_dhara.lifecycle.running import decide_starts
from django_dhara.limits import breakers
from django_dhara.limits import claim as take
from django_dhara.limits.breaker_tasks import Overdue, give_up
from django_dhara.limits.claim_planner import LimitClaimer
from django_dhara.limits.keys import Lane
from django_dhara.operate import transitions
from django_dhara.states import FINAL, QUEUED, TRANSITIONS, CalledOff, State
from tests.app.tasks import add
from tests.support import model
from tests.support.pruning import prune_old
from tests.support.rows import MAX_INTERRUPTED, MAX_LOST, OTHER_WORKER, OUTCOMES, WORKER, an_ending


def claim(execute, task, worker=OTHER_WORKER, **named):
    terms = {"suspects": 1, "lease_seconds": 60.0} | {
        key: named.pop(key) for key in ClaimSettings._fields if key in named
    }
    wanted = QueueSelection(task.backend)
    return lifecycle.claim(execute, "default", wanted, ClaimSettings(worker, **terms), **{"limit": 1, **named}).claims


def record_starts(execute, leases):
    """Return the runs that may start."""
    return {run for run, seconds in decide_starts(execute, leases).items() if seconds}


def settle(verb, execute, task):
    [answer] = lifecycle.settle(execute, WORKER, [an_ending(task, verb)], max_interrupted=MAX_INTERRUPTED)
    return answer


def rescue(execute, task, grace_seconds=0.0):
    return lifecycle.rescue(execute, "default", task.backend, max_lost=MAX_LOST, grace_seconds=grace_seconds)


def renew(execute, task):
    return lifecycle.renew(execute, WORKER, [(task.id, task.lease)], lease_seconds=60.0)


def report(execute, task):
    return lifecycle.store_reports(execute, [Report(task.id, task.lease, '{"done": 7}', '"here"')])


def prune(execute, task):
    return prune_old(execute, "default", task.backend, _pruned(task), older_than=0.0, keyed_older_than=0.0)


def _pruned(task):
    """The state to prune: the task's own if it is final, and otherwise CANCELED."""
    return task.state if task.state in FINAL else State.CANCELED


def enqueue(execute, task):
    """Repeat the call that created the task. Like any enqueue, it uses this thread's Django connection."""
    try:
        return add.using(idempotency_key=task.idempotency_key).enqueue(1)
    except KeyCanceled as error:
        return error


def look_then_insert(monkeypatch):
    """Plant a race that many queues have: look a key up first, and insert it if it is not there."""
    look, insert = enqueue_module._read_existing_tasks, enqueue_module._insert_new_rows

    def _insert_new_rows(connection, backend, rows, now):
        look(connection, backend, rows)
        if free := [row for row in rows if row.result is None]:
            insert(connection, backend, free, now)

    monkeypatch.setattr(enqueue_module, "_insert_new_rows", _insert_new_rows)
    for name in ("_INSERT_ONE", "_INSERT_KEYED"):
        bold = re.sub(r"ON CONFLICT .* DO NOTHING", "", getattr(insert_module, name))
        monkeypatch.setattr(insert_module, name, bold)


#: The arguments of the operations that move a task: another queue, a priority, or seconds from now.
PLACES = {"change queue": {"queue": "mail"}, "change priority": {"priority": 7}, "put off": {"seconds": 300.0}}


def _one(verb, execute, task, **arguments):
    """Apply a bulk operation to one task, and return its result in the same form as `revive`."""
    tally = getattr(transitions, verb)(execute, [task.id], wait=True, **arguments)
    return None if tally.missing else bool(tally.changed)


def _change(function, execute, id_):
    return function(execute, [id_], wait=True)


def cancel_task(execute, id_):
    """Cancel one task without its job. Like the next two functions, return None if it does not exist."""
    tally = _change(transitions.cancel_all, execute, id_)
    return None if tally.missing else next(iter(tally.changed), "finished")


def revive_task(execute, id_):
    return None if (tally := _change(transitions.revive_all, execute, id_)).missing else bool(tally.changed)


def run_now_task(execute, id_):
    return None if (tally := _change(transitions.run_now_all, execute, id_)).missing else bool(tally.changed)


VERBS = {
    "claim": claim,
    **{verb: partial(settle, verb) for verb in OUTCOMES},
    "rescue": rescue,
    "cancel": lambda execute, task: cancel_task(execute, task.id),
    "revive": lambda execute, task: revive_task(execute, task.id),
    "renew": renew,
    "report": report,
    "run now": lambda execute, task: run_now_task(execute, task.id),
    **{
        name: partial(_one, f"{name.replace('put off', 'snooze').replace(' ', '_')}_all", **place)
        for name, place in PLACES.items()
    },
    "delete": partial(_one, "delete_all"),
    "prune": prune,
}


def _take(execute, task):
    taker = LimitClaimer(QueueSelection(task.backend), 1)
    taker.scan(execute)
    return taker.claim(execute, ClaimSettings(OTHER_WORKER, 60), 1)


def _give_up(execute, task):
    """Open the key "key", and give up on its tasks however briefly they have waited."""
    state = breakers.BreakerState(error_classes=("builtins.OSError",), opened_at=datetime(2020, 1, 1, tzinfo=UTC))
    breakers.write(execute, task.backend, {"key": state}, datetime.now(UTC))
    return [
        *give_up(execute, task.backend, Lane(task.queue, task.function, task.priority), {"key": Overdue(-1.0)}, WORKER)
    ]


#: `VERBS` plus the operations of limits and flows, which have their own model.
ALL_VERBS = {
    **VERBS,
    "take": _take,
    "give up": _give_up,
    "hold": lambda execute, task: take.hold_again(execute, task.backend, limit=1),
    "release": lambda execute, task: release.release(execute, [task.id]),
    "expire": lambda execute, task: expire(execute, task.backend, limit=1),
    "call off": lambda execute, task: lifecycle.settle(
        execute, WORKER, [an_ending(task, outcome=CalledOff("no need"))], max_interrupted=MAX_INTERRUPTED
    ),
}
PLAIN_ARROWS = {arrow for arrow in TRANSITIONS if arrow.verb in VERBS and State.HELD not in arrow}


def _settle(verb, task, now, row):
    return model.settle(task, now, verb, row.lease, delay=getattr(OUTCOMES[verb], "delay", 0.0))


PURE = {
    "claim": lambda task, now, row: model.claim(task, now, OTHER_WORKER, seconds=60.0),
    **{verb: partial(_settle, verb) for verb in OUTCOMES},
    "rescue": lambda task, now, row: model.rescue(task, now),
    "cancel": lambda task, now, row: model.cancel(task, now),
    "revive": lambda task, now, row: model.revive(task, now),
    "renew": lambda task, now, row: model.renew(task, now, row.lease, seconds=60.0),
    "report": lambda task, now, row: model.report(task, row.lease),
    "run now": lambda task, now, row: model.run_now(task, now),
    "change queue": lambda task, now, row: model.change_queue(task, now, **PLACES["change queue"]),
    "change priority": lambda task, now, row: model.change_priority(task, now, **PLACES["change priority"]),
    "put off": lambda task, now, row: model.put_off(task, now, **PLACES["put off"]),
    "delete": lambda task, now, row: model.delete(task, now),
    "prune": lambda task, now, row: model.prune(task, now, _pruned(row)),
    "enqueue": lambda task, now, row: model.enqueue(task, now, key=row.idempotency_key),
}


def _settled(answer):
    return answer.state or ("refused" if answer.refused else "skipped")


def _enqueued(answer):
    return "canceled" if isinstance(answer, KeyCanceled) else "duplicate" if answer.duplicate else "new"


def _renewed(answer):
    return "renewed" if answer.renewed else "refused" if answer.refused else "skipped"


#: Converts results to the model's form, where they differ. `skipped` means that the operation skipped a locked row.
_TOLD = {
    "claim": lambda claims: next(((claimed.lease, claimed.attempt) for claimed in claims), None),
    **dict.fromkeys(OUTCOMES, _settled),
    "rescue": lambda rescued: next((task.state for task in rescued), None),
    "renew": _renewed,
    "report": lambda taken: "taken" if taken else "refused",
    "enqueue": _enqueued,
}


def told(verb, answer):
    """Convert the result of an operation in `VERBS` to the model's form."""
    return _TOLD[verb](answer) if verb in _TOLD else answer


#: Operations that have an effect but no transition in `states.TRANSITIONS`: the state stays, or the row is deleted.
NO_ARROW = {
    (State.RUNNING, "cancel"),
    (State.RUNNING, "renew"),
    (State.RUNNING, "report"),
    *product(QUEUED, ("run now", *PLACES)),
    *product((State.COMPLETED, State.DEAD, State.CANCELED), ("delete", "prune")),
}

DOES_SOMETHING = NO_ARROW | {(arrow.source, arrow.verb) for arrow in TRANSITIONS}

#: The result of each operation that skips a row locked by another session. The other operations wait for the lock.
SKIPPED = {
    "claim": None,
    **dict.fromkeys(OUTCOMES, "skipped"),
    "rescue": None,
    "renew": "skipped",
    "report": "refused",
    "prune": 0,
}
