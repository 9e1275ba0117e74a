"""Each statement changes a task only in the right state, under the right lease and with the right lock.

The first test checks every operation against a row that is right, and against rows that are wrong in one way each. The
second finds the lease, state and lock conditions in the SQL that those checks send, removes one at a time, and expects
a check to fail. So a new condition needs a new case here.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from uuid import uuid4

import psycopg
import pytest

from django_dhara import lifecycle
from django_dhara.checkpoints import write_checkpoint
from django_dhara.database import sql
from django_dhara.errors import LeaseLost
from django_dhara.flows import waits
from django_dhara.lifecycle import ClaimSettings, QueueSelection, SettleResult, claim_one
from django_dhara.lifecycle.claim import ClaimView
from django_dhara.lifecycle.reclaim import reclaim
from django_dhara.lifecycle.rescue import extend_expired_leases
from django_dhara.lifecycle.running import get_owned_runs
from django_dhara.lifecycle.settle import settle_in_transaction
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim import claim_limited
from django_dhara.limits.fairness import LineStarts
from django_dhara.limits.fifo import FifoPositions
from django_dhara.limits.holders import LastScan
from django_dhara.limits.keys import START, Lane, Position
from django_dhara.limits.rules import Rule
from django_dhara.models import Step, Worker
from django_dhara.states import FINAL, Completed, State, StepKind, StepState
from django_dhara.steps import messages
from django_dhara.steps.records import Record
from django_dhara.steps.store import DatabaseSteps
from django_dhara.tasks import registry
from django_dhara.tasks.backends import get_dhara_backend
from tests.app import tasks
from tests.support import verbs
from tests.support.rows import OTHER_WORKER, WORKER, a_task, ago, ahead, an_attempt, an_ending
from tests.support.verbs import record_starts

pytestmark = pytest.mark.thorough

#: PostgreSQL's row locks, the weakest first.
LOCKS = ("KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE")
LINE = "pdf\n"
_CONTENTS = """SELECT to_jsonb(task), ARRAY(SELECT to_jsonb(step) FROM dhara_step AS step WHERE task_id = task.id)
FROM dhara_task AS task WHERE id = %(id)s"""

_COLUMN = r'(?:"?\w+"?\.)?"?(?:state|lease|lease_until|worker_id)"?'
_VALUE = r"(?:\('\w+'(?:, '\w+')*\)|'\w+'|%\(\w+\)s|\(\w+\(\)\)|\w+\(\)|[\w.]+(?: - 1)?)"
#: What to find in a statement, and what to put in the place of the pattern's group.
REMOVALS = (
    (rf"(?:WHERE|AND|\()\s*({_COLUMN}(?: \|\| '')? (?:=|<|<>|IN) {_VALUE})", "true"),
    (r"(least\(worker.heartbeat_at, dhara_task.lease_until\)\s+> [^\n]+)", "true"),
    # Where `LIMITED` follows from the state, by the table's constraints, it only selects an index.
    (r"(awaits IS NULL)(?! AND finished_at[^\n]* state [=>] ')", "true"),
    (r"((?<!awaits IS NULL AND )finished_at IS NULL|stamp = given.stamp|state > 'HELD')", "true"),
    (r"(state = \(SELECT 'HELD'\)|state BETWEEN 'HELD' AND 'HELD')", "true"),
    (r"(attempt.ended = 'LOST'|value IS NOT DISTINCT FROM %\(old_value\)s)", "true"),
    (r"(FOR (?:NO KEY UPDATE|UPDATE|KEY SHARE)(?: OF task)?(?: SKIP LOCKED)?)", ""),
    (r"(SKIP LOCKED)", ""),
)
#: Matches the text before what is left in place.
EXEMPT = re.compile(
    r"""( WHERE\ task\.id\ =\ (ANY\ \S+|held\.id)\ AND\ [^\n]*  # repeats a condition of the locked rows
        | FROM\ (dhara_command\s+|dhara_worker\ )WHERE\ [^\n]*  # concerns neither a task nor a step
        | CASE\ WHEN\ line\ IS\ NULL\ AND\   # chooses the state of a follower's new task
        | float8\ IS\ NULL\ AND\ EXISTS\ \(\s+SELECT\ FROM\ dhara_task\ WHERE\   # chooses which lanes to remember
        | FROM\ place\ CROSS\ JOIN\ LATERAL\ \(\s+SELECT\ FROM\ dhara_task\ WHERE\   # chooses when to find new lanes
        | verb\ =\ 'interrupt'\ AND\   # chooses what to write into the history
        )\Z""",
    re.VERBOSE,
)


@pytest.fixture(autouse=True)
def _only_cancels_are_followed(monkeypatch):
    """The statements that end tasks depend on the `@on` functions, which other test modules also declare."""
    monkeypatch.setattr(registry, "followers", {(tasks.add.module_path, State.CANCELED): {"follower": tasks.add}})


@dataclass
class Operation:
    call: Callable
    state: State = State.RUNNING
    #: The lock that it holds on the task's row afterward, and whether it waits for a row that is locked.
    lock: str = "NO KEY UPDATE"
    waits: bool = False
    #: The columns of a row that it changes, and the changes to them of which each makes a row that it must leave alone.
    right: dict = field(default_factory=dict)
    wrong: tuple = ()
    also_in: tuple = ()
    #: Creates the rows that it needs beside the task.
    prepare: Callable = lambda task: None

    def a_task(self, state=None, **columns):
        """Each task has a backend of its own, so that a claim or a rescue finds no other."""
        run = {"lease": 1, "worker_id": WORKER, "lease_until": ahead(60)}
        task = a_task(state or self.state, backend=uuid4().hex, **run | self.right | columns)
        self.prepare(task)
        task.lease = 1
        return task


def add_neighbors(task):
    """With a limit of four, the task is beyond its queue's share, and is claimed because the other leaves room."""
    for queue in task.queue, task.queue, "other":
        a_task(backend=task.backend, queue=queue, run_at=ago(100))


def claim(queues, limit, execute, task):
    wanted = QueueSelection(task.backend, queues)
    lifecycle.claim(execute, "default", wanted, ClaimSettings(OTHER_WORKER, 60), limit=limit)


def claim_by_id(execute, task):
    claim_one.claim_one(execute, task.id, QueueSelection(task.backend), ClaimSettings(OTHER_WORKER, 60))


def read_key(execute, task, *, fifo=False, last_scan=None):
    return Capacities(execute, task.backend, {"pdf": Rule(5, fifo=fifo)}, ["pdf"], last_scan=last_scan or LastScan())


def add_key(task):
    read_key(here := sql.on("default"), task).create_missing(here, ["pdf"])


def take(execute, task, *, fifo=False, read=None, **positions):
    """Claim one task that has a limit, and return the ids of those that were claimed."""
    lane, terms = Lane(task.queue, task.function, task.priority), ClaimSettings(OTHER_WORKER, 60)
    known = FifoPositions()
    known.save(LINE, positions.pop("position", START))
    read = read or read_key(execute, task, fifo=fifo)
    return [each.id for each in claim_limited(execute, lane, {LINE: 1}, read, terms, fifo=known, **positions).claims]


def claim_again(execute, task):
    reclaim(execute, WORKER, [(task.id, task.lease + 1)], lease_seconds=60, max_lost=20)


def complete_atomically(outcome, execute, task):
    settle_in_transaction(execute, WORKER, an_ending(task, outcome=outcome))


def steps_of(execute, task):
    store = DatabaseSteps(get_dhara_backend("default"), task.id, task.lease, WORKER)
    store._execute = execute
    return store


OPEN, DONE = (Record(StepKind.EACH, "rows", state, "1") for state in (StepState.OPEN, StepState.DONE))


def open_step(task, **columns):
    values = {"kind": OPEN.kind, "name": OPEN.name, "state": OPEN.state, "value": OPEN.value} | columns
    Step.objects.create(task_id=task.id, started_at=ago(0), **values)


answer = partial(open_step, kind=StepKind.MESSAGE, state=StepState.SENT, wakes=True)


def wake(execute, task):
    return [each.id for each in waits.wake_answered(execute, [task.id])]


def send(execute, task):
    """Return whether the message has answered a wait, and whether it was stored for a later one."""
    return execute(messages._SEND, {"task": task.id, "name": OPEN.name, "value": "1", "types": None, "size": 1})[0][2:4]


claiming = partial(Operation, state=State.PENDING, lock="UPDATE", prepare=add_neighbors)
taking = partial(claiming, state=State.HELD, right={"line": LINE}, wrong=({"awaits": "ended"},), prepare=add_key)
of_lease = partial(Operation, wrong=({"lease": 2},))
of_run = partial(Operation, wrong=({"lease": 2}, {"worker_id": OTHER_WORKER}))
of_expired = partial(Operation, right={"lease_until": ago(1)}, wrong=({"lease_until": ahead(60)},))
OPERATIONS = {
    "claim": [
        *(
            claiming(partial(claim, queues, limit), right={"lost": lost})
            for queues in [(), ("default", "other")]
            for limit, lost in [(10, 0), (4, 0), (10, 1)]
        ),
        claiming(claim_by_id),
    ],
    "reclaim": [Operation(claim_again, State.PENDING, "UPDATE", wrong=({"lease": 2},))],
    "limits": [taking(take), taking(partial(take, fifo=True))],
    "settle": [
        of_run(partial(verbs.settle, "complete")),
        of_run(partial(verbs.settle, "fail")),
        of_run(partial(complete_atomically, Completed("1")), waits=True),
    ],
    "running": [
        of_lease(verbs.renew),
        of_lease(verbs.report),
        of_lease(lambda execute, task: record_starts(execute, [(task.id, task.lease)])),
        of_run(
            lambda execute, task: write_checkpoint(execute, WORKER, task.id, task.lease, "1"),
            waits=True,
            also_in=(State.COMPLETED,),
        ),
    ],
    "rescue": [
        of_expired(verbs.rescue),
        of_expired(lambda execute, task: extend_expired_leases(execute, "default", task.backend, lease_seconds=60)),
    ],
    "steps": [
        of_run(lambda *run: steps_of(*run).insert(DONE), lock="KEY SHARE", waits=True),
        of_run(lambda *run: steps_of(*run).update(OPEN, DONE), lock="KEY SHARE", waits=True, prepare=open_step),
        of_lease(lambda *run: steps_of(*run).reset_budgets(), right={"failures": 1}, waits=True),
    ],
    "waits": [Operation(wake, State.PENDING, also_in=(State.HELD, *FINAL), prepare=answer)],
}


class Checks:
    """The checks of a group of operations. Each is rolled back, so it can be repeated with other SQL."""

    def __init__(self, group, worker, other):
        self._worker, self._other, self.all = worker, other, []
        for operation in OPERATIONS[group]:
            self._add_operation(operation)
        getattr(self, f"_add_{group}")()

    def run(self, check, rewrite=str):
        for session in self._worker, self._other:
            session.begin()
        try:
            self._worker.connection.execute("SET LOCAL lock_timeout = '100ms'")
            check(lambda statement, values, then=str: self._worker.execute(then(rewrite(statement)), values))
        finally:
            for session in self._worker, self._other:
                session.end("ROLLBACK")

    def _add_operation(self, operation):
        for state in State:
            is_right = state in (operation.state, *operation.also_in)
            self._expect(operation, operation.a_task(state), (True, operation.lock) if is_right else (False, None))
        for columns in operation.wrong:
            self._expect(operation, operation.a_task(**columns), (False, None))
        self._expect(operation, operation.a_task(), "waits" if operation.waits else (False, None), locked=True)

    def _expect(self, operation, task, expected, *, locked=False):
        def check(execute):
            before = self._worker.execute(_CONTENTS, {"id": task.id})
            assert not locked or self._can_lock(task, "UPDATE")
            try:
                with suppress(LeaseLost):
                    operation.call(execute, task)
            except psycopg.errors.LockNotAvailable:
                found = "waits"
            else:
                found = before != self._worker.execute(_CONTENTS, {"id": task.id}), self._lock_on(task)
                assert not self._worker.execute("SELECT FROM dhara_task WHERE parent_id = %(id)s", {"id": task.id})
            assert found == expected, f"{operation.call} on a task that is {task.state}"

        self.all.append(check)

    def _can_lock(self, task, lock):
        return self._other.execute(f"SELECT FROM dhara_task WHERE id = %(id)s FOR {lock} SKIP LOCKED", {"id": task.id})

    def _lock_on(self, task):
        """The weakest lock conflicts only with the strongest, the second with the two strongest, and so on."""
        return next((LOCKS[-1 - at] for at, lock in enumerate(LOCKS) if not self._can_lock(task, lock)), None)

    def _expect_answer(self, call, task, expected, *, locked=None):
        """`locked` names the table and the rows that another session locks first, and how it locks them."""

        def check(execute):
            assert not locked or self._other.execute(f"SELECT FROM {locked}", {"id": task.id, "backend": task.backend})
            assert call(execute, task) == expected

        self.all.append(check)

    def _add_claim(self):
        """A finished task must not count as the next one that is due, whether it is in a known lane or between them."""
        for queue in "mt":
            a_task(backend="earlier", queue=queue)
        view = lifecycle.claim(
            self._worker.execute, "default", QueueSelection("earlier"), ClaimSettings(WORKER, 60.0, suspects=0), limit=1
        ).view
        for queue, priority in ("m", 0), ("m", 5), ("p", 0), ("t", -5), ("z", 0):
            a_task(State.DEAD, queue=queue, priority=priority, run_at=ahead(60))

        def due_in(queues, execute, _):
            wanted, known = QueueSelection("default", queues), ClaimView(places=view.places)
            return lifecycle.claim(
                execute, "default", wanted, ClaimSettings(WORKER, 60.0, suspects=0), view=known, limit=1
            ).due_in

        for queues in (), ("m", "p"):
            self._expect_answer(partial(due_in, queues), None, None)

    def _add_reclaim(self):
        """A run cannot go on if one of its steps is about to commit."""

        def state_afterward(execute, task):
            claim_again(execute, task)
            return self._worker.execute("SELECT state FROM dhara_task WHERE id = %(id)s", {"id": task.id})

        task = OPERATIONS["reclaim"][0].a_task()
        self._expect_answer(state_afterward, task, [("PENDING",)], locked="dhara_task WHERE id = %(id)s FOR KEY SHARE")

    def _add_limits(self):
        """A key must not have changed since it was read, and only the right tasks hold its slots or stand in line."""
        operation = OPERATIONS["limits"][0]

        def with_neighbor(state, **columns):
            task = operation.a_task()
            a_task(state, backend=task.backend, line=LINE, run_at=ago(100), enqueued_at=ago(100), **columns)
            return task

        def take_twice(execute, task):
            read = read_key(execute, task)
            return [len(take(execute, task, read=read)) for _ in range(2)]

        def take_as_oldest(execute, task):
            """As if the task had been the oldest in line, and had changed just before the statement locked it."""
            pretend = partial(re.sub, r"(?<=SELECT share.line, coalesce\()", f"'{task.id}'::uuid, ")
            return take(partial(execute, then=pretend), task, fifo=True)

        def is_left_in_line(execute, task):
            take(execute, task, starts=(starts := LineStarts()))
            return starts.get(LINE).id != START.id

        self._expect_answer(take_twice, with_neighbor(State.HELD), [1, 0])
        self._expect_answer(
            take, operation.a_task(), [], locked="dhara_limit_key WHERE backend = %(backend)s FOR SHARE"
        )
        for state, awaits in (State.RUNNING, None), (State.PENDING, None), (State.DEAD, None), (State.HELD, "ended"):
            task = with_neighbor(state, awaits=awaits, lease=1)
            for position in START, Position("infinity", START.id):
                self._expect_answer(partial(take, fifo=True, position=position), task, [task.id])
            self._expect_answer(take_as_oldest, operation.a_task(state, awaits=awaits), [])
            self._expect_answer(is_left_in_line, task, False)
            self._expect_answer(self._count_holders, task, [int(state in (State.RUNNING, State.PENDING))] * 2)

    def _count_holders(self, execute, task):
        """Count by a scan, and then by a list in the key's row that names every task."""
        scanned = read_key(execute, task, last_scan=(last_scan := LastScan()))
        ids = "SELECT string_agg(uuid_send(id), '') FROM dhara_task WHERE backend = %(backend)s"
        self._worker.execute(
            f"UPDATE dhara_limit_key SET holders = uuid_send(stamp) || ({ids}) RETURNING 1", vars(task)
        )
        return [each["pdf"].running for each in (scanned, read_key(execute, task, last_scan=last_scan))]

    def _add_waits(self):
        for state, step, is_woken in (
            (State.PENDING, {"kind": StepKind.CALL}, True),
            (State.DEAD, {"kind": StepKind.CALL}, False),
            (State.PENDING, {"kind": StepKind.CALL, "state": StepState.DONE}, False),
        ):
            open_step(task := a_task(state), **step)
            self._expect_answer(wake, task, [task.id] * is_woken)
        answer(task := a_task())
        self._expect_answer(wake, task, [task.id], locked="dhara_step WHERE task_id = %(id)s FOR SHARE")
        answer(task := a_task(State.DEAD), state=StepState.DONE)
        self._expect(OPERATIONS["waits"][0], task, (False, "NO KEY UPDATE"))
        for state in StepState:
            open_step(task := a_task(), kind=StepKind.MESSAGE, state=state)
            self._expect_answer(send, task, (state == StepState.OPEN, False))
        self._expect_answer(send, a_task(State.COMPLETED), (False, False))

    def _add_settle(self):
        """A run that has changed nothing asks whether an earlier statement of its own has settled the task."""
        operation, refused = OPERATIONS["settle"][0], SettleResult(None, refused=True)
        for columns, attempt, expected in (
            ({}, {"ended": "FAILED"}, SettleResult(State.DEAD)),
            ({"lease": 2}, None, refused),
            ({"worker_id": OTHER_WORKER}, None, refused),
            ({}, {"ended": "LOST"}, refused),
            ({}, {"ended": "LOST", "lease": 0}, SettleResult(State.DEAD)),
        ):
            task = operation.a_task(State.DEAD, **columns)
            if attempt:
                an_attempt(task, **attempt)
            self._expect_answer(operation.call, task, expected)

    def _add_running(self):
        operation = OPERATIONS["running"][0]
        for task in operation.a_task(lease=2), operation.a_task(State.PENDING):
            self._expect_answer(lambda *run: len(verbs.renew(*run).refused), task, 1)
        task = a_task(State.RUNNING, worker_id=(worker := uuid4()))
        a_task(State.DEAD, worker_id=worker)
        self._expect_answer(lambda execute, _: get_owned_runs(execute, worker), task, {(task.id, 1)})

    def _add_rescue(self):
        """A worker that still writes heartbeats gets more time. The other cases have a worker that does not."""
        operation = OPERATIONS["rescue"][0]
        about = {"backend": "default", "host": "h", "pid": 1, "version": "0", "concurrency": 1, "lease_seconds": 600}
        for id_, seconds in (WORKER, 3600), (OTHER_WORKER, 0):
            Worker.objects.create(id=id_, name=id_.hex, heartbeat_at=ago(seconds), **about)
        self._expect(operation, operation.a_task(worker_id=OTHER_WORKER), (False, None))

    def _add_steps(self):
        update = OPERATIONS["steps"][1]
        for columns in {"state": "DONE"}, {"value": "2"}:
            open_step(task := a_task(State.RUNNING), **columns)
            self._expect(update, task, (False, "KEY SHARE"))


def removals(statement):
    """Yield a description of each condition, and the statement without it."""
    for pattern, replacement in REMOVALS:
        for match in re.finditer(pattern, statement, re.IGNORECASE):
            before, after = statement[: match.start(1)], statement[match.end(1) :]
            if not EXEMPT.search(before):
                yield f"{' '.join(before.split())[-70:]} >>{match[1]}<<", before + replacement + after


@pytest.mark.parametrize("group", OPERATIONS)
def test_an_operation_changes_and_locks_only_the_right_row(sessions, group):
    checks = Checks(group, *sessions(2))
    for check in checks.all:
        checks.run(check)


@pytest.mark.slow
@pytest.mark.parametrize("group", OPERATIONS)
def test_a_check_fails_without_any_one_condition(sessions, group):
    checks, senders = Checks(group, *sessions(2)), defaultdict(list)
    for check in checks.all:
        checks.run(check, lambda statement, check=check: senders[statement].append(check) or statement)

    def fails(check, old, new):
        try:
            checks.run(check, lambda statement: new if statement == old else statement)
        except (AssertionError, psycopg.IntegrityError, psycopg.errors.LockNotAvailable):
            return True
        return False

    def any_fails(old, new):
        """Try first the checks that have failed before, because one check often notices many removals."""
        check = next((check for check in senders[old] if fails(check, old, new)), None)
        senders[old].sort(key=lambda each: each is not check)
        return check is not None

    is_noticed = [(place, any_fails(old, new)) for old in senders for place, new in removals(old)]
    print(f"{len(is_noticed)} conditions in {len(senders)} statements")
    assert all(any(removals(statement)) for statement in senders)
    unnoticed = [place for place, noticed in is_noticed if not noticed]
    assert not unnoticed, "\n".join(unnoticed)
