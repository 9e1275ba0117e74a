"""Runs two operations on one task concurrently, in a forced order, each in its own database session.

The outcome must match what the model (model.py) gives for running them one after the other, in either order. If the
second operation is documented to skip locked rows, the outcome of the first one alone is also allowed.
"""

from dataclasses import replace
from functools import cache

from django_dhara.models import Task
from django_dhara.states import State
from tests.support import model
from tests.support.rows import MAX_INTERRUPTED, WORKER, put, read
from tests.support.sessions import Operator, Session, wait
from tests.support.verbs import PLACES, PURE, SKIPPED, VERBS, enqueue, told

VERBS = {**VERBS, "enqueue": enqueue}

#: The fourteen groups of operations that are paired with each other. Those in a group differ in only a column or two.
PARTIES = {
    "claim": ("claim",),
    "renew": ("renew", "report"),
    "settle ok": ("complete",),
    "settle fail": ("fail", "time out", "discard"),
    "hand back": ("hand back", "interrupt"),
    "reap": ("rescue",),
    "cancel": ("cancel",),
    "operator retry": ("revive",),
    "prune": ("prune",),
    "re-enqueue": ("enqueue",),
    "snooze": ("snooze",),
    "reschedule": ("run now", "put off"),
    "move": ("change queue", "change priority"),
    "delete": ("delete",),
}

_DUE = model.Task(key="k", lease=1, run_at=-1000.0)
_RUNNING = replace(_DUE, state=State.RUNNING, worker=WORKER, lease_until=300.0, started_at=-900.0, attempted_at=-800.0)
_OVERDUE = replace(_RUNNING, lease_until=-300.0)

#: The initial states of the task. Their timestamps are far enough apart to be told from each other.
STARTS = {
    "absent": None,
    "due": _DUE,
    "scheduled": replace(_DUE, run_at=1000.0),
    "suspect": replace(_DUE, lost=1, attempts=(("LOST", 1, 1),)),
    "running": _RUNNING,
    "overdue": _OVERDUE,
    "last": replace(_OVERDUE, failures=1, max_attempts=2, interrupted=MAX_INTERRUPTED - 1),
    "asked": replace(_OVERDUE, canceled_at=-200.0, commands=0),
    "completed": replace(_DUE, state=State.COMPLETED, finished_at=-600.0),
    "dead": replace(_DUE, state=State.DEAD, finished_at=-600.0, failures=5, attempts=(("FAILED", 5, 1),)),
    "canceled": replace(_DUE, state=State.CANCELED, finished_at=-600.0, canceled_at=-600.0),
}

#: These operations wait for a locked row, because their result must be accurate. No other operation ever waits.
PATIENT = {"cancel", "revive", "run now", "enqueue", "delete", *PLACES}
#: The operations that a web process performs. Workers perform the rest.
OPERATORS = PATIENT

#: The tolerance for timestamps in seconds, to allow for a slow test. The initial times and delays are further apart.
SLACK = 25.0


class Table:
    """The sessions for a collision: two for workers, two for web processes, and one observer."""

    def __init__(self):
        self.workers, self.operators = [[kind(), kind()] for kind in (Session, Operator)]
        self.watcher = Session()

    def close(self):
        for session in self.workers:
            session.cancel()
        for session in (*self.workers, *self.operators, self.watcher):
            session.close()

    def clear(self):
        self.watcher.connection.execute("DELETE FROM dhara_task; DELETE FROM dhara_attempt; DELETE FROM dhara_command")

    def collide(self, name, first, second, how, planted=()):
        """Run two operations concurrently on one task, and compare the outcome with the model.

        how: "commit", "rollback": `second` runs while the transaction of `first` is open; it then ends that way.
             "snapshot": `first` runs to completion while `second` is between its snapshot and its locks.
        planted: changes to the SQL of both.
        """
        self.clear()
        start = STARTS[name]
        [[since]] = self.watcher.execute("SELECT statement_timestamp()", {})
        row = _row(start) if start is None else put(start)
        leader, follower = self._seat(first, 0), self._seat(second, 1)
        leader.planted = follower.planted = planted
        follower.holds = False  # a planted bug may have aborted the previous collision
        if how == "snapshot":
            answers = self._in_the_middle(leader, follower, row, start, first, second)
        else:
            answers = self._while_open(leader, follower, row, first, second, how)
        self._compare(name, first, second, how, answers, since)

    def _seat(self, verb, place):
        return (self.operators if verb in OPERATORS else self.workers)[place]

    def _while_open(self, leader, follower, row, first, second, how):
        leader.begin()
        try:
            answer = leader.start(VERBS[first], row).result()
            future = follower.start(VERBS[second], row)
            if not wait(future, follower, self.watcher):
                assert second in PATIENT, f"{second} waits for {first}"
        finally:
            leader.end(how.upper())
        return [None if how == "rollback" else told(first, answer), told(second, future.result())]

    def _in_the_middle(self, leader, follower, row, start, first, second):
        with self.watcher.gate():
            follower.holds = True
            future = follower.start(VERBS[second], row)
            was_held = not wait(future, follower, self.watcher)
            answer = leader.start(VERBS[first], row).result()
        answers = [told(first, answer), told(second, future.result())]
        follower.holds = False
        # A statement whose snapshot has no matching row is not paused: it finishes before the other one starts.
        concerned = start is not None if second == "enqueue" else acts(second, start)
        assert was_held or not concerned, f"{second} was not held inside its statement"
        return answers

    def _compare(self, name, first, second, how, answers, since):
        [after] = read(self.watcher.execute, since).values() or [None]
        legal = [(said, model.with_times_of(task, after, SLACK)) for said, task in _legal(name, first, second, how)]
        assert (answers, after) in legal, f"{name}, {first}, {second}, {how}: {_told(answers, after, legal)}"
        [[orphans]] = self.watcher.execute(
            "SELECT count(*) FROM dhara_attempt WHERE task_id NOT IN (SELECT id FROM dhara_task)", {}
        )
        assert orphans == 0


def _told(answers, after, legal):
    """Describe how the outcome differs from each allowed outcome."""
    lines = [f"{answers} and {after}, but it may only be"]
    for said, task in legal:
        pairs = [(name, getattr(task, name, None), getattr(after, name, None)) for name in model.Task.__annotations__]
        lines.append(f"{said} with " + ", ".join(f"{name}={a!r} not {b!r}" for name, a, b in pairs if a != b))
    return "\n".join(lines)


def acts(verb, start):
    """Whether the operation changes a task in this state."""
    return _one_by_one(start, [(0, verb)])[1] is not start


@cache
def _legal(name, first, second, how):
    """The allowed outcomes: both operations in either order, or the second one skipping the locked row."""
    start, one, two = STARTS[name], (0, first), (1, second)
    happened = [] if how == "rollback" else [one]
    found = [_one_by_one(start, [*happened, two]), _one_by_one(start, [two, *happened])]
    if second in SKIPPED:
        found.append(_one_by_one(start, happened, left_out=SKIPPED[second]))
    if first == second == "run now" and how == "snapshot":
        # The second one began earlier, so the time that the first one set is still in its future.
        found.append(([True, True], _one_by_one(start, [one])[1]))
    if first == second == "put off" and how == "snapshot":
        # The second one began earlier, so its new time would be sooner than the one that the first has set.
        found.append(([True, False], _one_by_one(start, [one])[1]))
    return found


def _one_by_one(start, steps, left_out=None):
    task, answers = start, [None, left_out]
    for n, (place, verb) in enumerate(steps):
        answers[place], task = PURE[verb](task, n / 1000, _row(start))
    return answers, task


def _row(start):
    """The row as both operations read it before the collision."""
    known = start or model.Task(key="k")
    return Task(idempotency_key=known.key, state=known.state, lease=known.lease, backend="default")
