"""A process that enqueues tasks in every supported way: `python -m tests.chaos.enqueuer NUMBER`.

It records each operation before and after running it. An enqueue counts as acknowledged only when `on_commit` fires,
because a block can end without an exception and still roll back.
"""

import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from time import monotonic, sleep

import django
from django.db import connection, connections, transaction

from tests.chaos.history import Ledger
from tests.chaos.plan import Plan
from tests.chaos.profiles import PROFILES

#: Racing threads in all enqueuers start at multiples of this many seconds, and use the multiple as their key.
SLOT_SECONDS = 0.5

#: The functions and modes that are used only after the initial calm period.
POISON = {"abuse", "killer", "odd row"}

_ODD_ROW = """
INSERT INTO dhara_task (id, backend, queue, function, payload, metadata, max_attempts)
VALUES (gen_random_uuid(), 'default', 'default', 'tests.chaos.app.tasks.work', %s::jsonb, %s::jsonb, 2)
"""


class _RolledBack(Exception):
    """Raised by the caller's own code."""


class Operation:
    """One transaction of a caller: what it enqueued, and how it ended."""

    def __init__(self, ledger, op, mode, plant=""):
        self._summary, self.op, self.mode, self._plant = ledger, op, mode, plant
        self._results = []
        self._said_precommit = self._is_acked = False

    def call(self, function, uid, *args, key=None):
        """Enqueue one call."""
        self._summary.write("try", op=self.op, mode=self.mode, uid=uid, key=key)
        task = function if key is None else function.using(idempotency_key=key)
        if self._plant == "enqueue elsewhere":
            result = _elsewhere(lambda: task.enqueue(uid, *args))
        else:
            result = task.enqueue(uid, *args)
        self.add(uid, result)
        return result

    def add(self, uid, result):
        self._results.append([uid, str(result.id), result.duplicate])

    def run(self, body, *, ends="commit"):
        """Run `body` in a transaction that commits, rolls back with an exception, or rolls back silently."""
        from tests.chaos.app.models import Written

        try:
            with transaction.atomic():
                body(self)
                Written.objects.create(op=self.op)
                self._say_precommit()
                transaction.on_commit(self.ack)
                self._end_by(ends)
        except _RolledBack:
            self._say("rb")
        except Exception as error:
            self._failed(error)
        else:
            if not self._is_acked:
                self._say("silent")

    def _end_by(self, ends):
        if self._plant == "early ack":
            self.ack()
        if ends == "rollback":
            raise _RolledBack
        if ends == "silent":
            transaction.set_rollback(True)

    def run_alone(self, function, *args):
        """One enqueue without a transaction around it."""
        try:
            self._say_precommit()
            result = self.call(function, *args)
            if result.committed:
                self.ack()
            else:
                self._say("silent")
        except Exception as error:
            self._failed(error)

    def undo(self, uid):
        """Record that the savepoint around this call was rolled back."""
        gone = [made for made in self._results if made[0] == uid]
        self._results = [made for made in self._results if made[0] != uid]
        self._summary.write("rb", op=self.op, made=gone or [[uid, None, False]])

    def ack(self):
        self._is_acked = True
        self._say("ack")

    def _say_precommit(self):
        self._said_precommit = True
        self._summary.write("precommit", op=self.op)

    def _failed(self, error):
        if not self._is_acked:
            # An error before COMMIT was sent means a rollback. After that, the outcome is unknown.
            self._say("unknown" if self._said_precommit else "rb", error=type(error).__name__)
        _recover()

    def _say(self, event, **more):
        self._summary.write(event, op=self.op, made=self._results, **more)


def _elsewhere(call):
    """Make the call on another thread, and therefore on another connection."""
    made = []

    def runs():
        made.append(call())
        connections.close_all()

    thread = threading.Thread(target=runs)
    thread.start()
    thread.join()
    return made[0]


def _workers_keep_up():
    """Is the backlog short? With a long one, flows would not advance until the faults are over."""
    from django_dhara.models import Task

    try:
        return not Task.objects.pending().trusted()[2000:].exists()
    except Exception:
        _recover()
        return False


def _recover():
    """Close a broken connection, so that the next query opens a new one."""
    try:
        connection.close()
    except Exception:
        connection.connection = None
    sleep(0.05)


class Enqueuer:
    def __init__(self, number, plan, ledger):
        self._number, self._plan, self._summary = number, plan, ledger
        self._load = PROFILES[plan.profile].load
        self._draw = random.Random(f"{plan.seed} enqueuer {number}")
        self._numbers = count()
        self._pool = ThreadPoolExecutor(self._load.racers)
        self._stops = False
        self._slots = []
        #: The monotonic time at which poison tasks begin, or None once they have begun.
        self._poisons_at = monotonic() + plan.calm
        signal.signal(signal.SIGTERM, self._stop)

    def _stop(self, *_):
        self._stops = True

    def serve(self):
        due = monotonic()
        while not self._stops:
            mode = self._one_of(self._load.modes)
            getattr(self, f"_{mode.replace(' ', '_')}")()
            due = max(due + 1 / self._load.rate, monotonic() - 1.0)
            sleep(max(due - monotonic(), 0))
        self._pool.shutdown()

    def _one_of(self, weights):
        """Make a weighted random choice. Poison is excluded during the calm period."""
        if self._is_calm:
            weights = {name: weight for name, weight in weights.items() if name not in POISON}
        return self._draw.choices(list(weights), list(weights.values()))[0]

    @property
    def _is_calm(self):
        if self._poisons_at is not None and monotonic() >= self._poisons_at:
            self._poisons_at = None
            if self._plan.calm:
                self._summary.write("poison")
        return self._poisons_at is not None

    def _operation(self, mode):
        return Operation(self._summary, self._name(), mode, self._plan.plant)

    def _name(self):
        return f"{os.getpid()}-{self._number}-{next(self._numbers)}"

    def _drawn(self):
        """Choose a random function and its arguments."""
        from tests.chaos.app import tasks
        from tests.chaos.app.abuse import ABUSES

        draw, lease = self._draw, self._plan.lease
        kinds = {
            "instant": lambda: (tasks.work, self._name()),
            "brief": lambda: (tasks.work, self._name(), draw.uniform(0.005, 0.02)),
            "slow": lambda: (tasks.work, self._name(), 0.3),
            "long": lambda: (tasks.work, self._name(), draw.uniform(1.0, 1.5) * lease),
            "effect": lambda: (tasks.effect, self._name(), draw.choice([0, 0.01, 0.3])),
            "long effect": lambda: (tasks.long_effect, self._name()),
            "async": lambda: (tasks.awork, self._name(), draw.uniform(0, 0.3)),
            "flaky": lambda: (tasks.flaky, self._name(), draw.randint(1, 2)),
            "hopeless": lambda: (tasks.flaky, self._name(), 1000),
            "snoozing": lambda: (tasks.snoozing, self._name(), draw.randint(1, 2)),
            "once": lambda: (tasks.once, self._name()),
            "speaks": lambda: (tasks.speaks, self._name()),
            "abuse": lambda: (tasks.abuses, self._name(), draw.choice(ABUSES)),
            "killer": lambda: (tasks.kills, self._name(), draw.choice(["exit", "kill"])),
        }
        function, *args = kinds[self._one_of(self._load.functions)]()
        if self._load.queues:
            function = function.using(queue_name=f"q{draw.randrange(self._load.queues)}")
        return function, *args

    # ----------------------------------------------------------------------------------------------------- the modes

    def _plain(self):
        drawn = self._drawn()
        self._operation("plain").run(lambda op: op.call(*drawn))

    def _autocommit(self):
        self._operation("autocommit").run_alone(*self._drawn())

    def _rollback(self):
        drawn = self._drawn()
        self._operation("rollback").run(lambda op: op.call(*drawn), ends="rollback")

    def _silent(self):
        drawn = self._drawn()
        self._operation("silent").run(lambda op: op.call(*drawn), ends="silent")

    def _savepoint(self):
        outer, inner = self._drawn(), self._drawn()

        def body(op):
            op.call(*outer)
            try:
                with transaction.atomic():
                    op.call(*inner)
                    raise _RolledBack
            except _RolledBack:
                op.undo(inner[1])

        self._operation("savepoint").run(body)

    def _ahead(self):
        """Enqueue a task with a delay of up to five seconds."""
        function, *args = self._drawn()
        later = function.using(run_after=timedelta(seconds=self._draw.uniform(0.2, 5)))
        self._operation("ahead").run(lambda op: op.call(later, *args))

    def _ranked(self):
        """Enqueue a burst of tasks with different priorities, enough to build up a backlog."""
        drawn = [self._drawn() for _ in range(self._draw.randint(1, 2 * self._load.bulk))]
        ranked = [(function.using(priority=self._draw.randint(-3, 3)), *args) for function, *args in drawn]

        def body(op):
            for each in ranked:
                op.call(*each)

        self._operation("ranked").run(body)

    def _odd_row(self):
        """Insert a malformed row, as another program might."""
        from tests.chaos.app.abuse import ODD_PAYLOADS

        uid, payload = self._name(), self._draw.choice(ODD_PAYLOADS)
        self._summary.write("try", op=uid, mode="odd row", uid=uid, key=None)
        try:
            with connection.cursor() as cursor:
                cursor.execute(_ODD_ROW, [payload, f'{{"uid": "{uid}"}}'])
        except Exception:
            _recover()

    def _bulk(self):
        """Enqueue many calls without a key, and two with keys that other bulk enqueues use in a different order."""
        from django_dhara.tasks.calls import enqueue_many
        from tests.chaos.app import tasks

        calls = [self._drawn() for _ in range(self._load.bulk)]
        keys = [f"bulk {int(monotonic())} {n}" for n in self._draw.sample(range(3), 2)]

        def body(op):
            for _, uid, *_ in calls:
                self._summary.write("try", op=op.op, mode="bulk", uid=uid, key=None)
            for key in keys:
                self._summary.write("try", op=op.op, mode="bulk", uid=key, key=key)
            bound = [function.bind(*args) for function, *args in calls]
            bound += [tasks.keyed.using(idempotency_key=key).bind(key) for key in keys]
            for uid, result in zip([uid for _, uid, *_ in calls] + keys, enqueue_many(bound), strict=True):
                op.add(uid, result)

        self._operation("bulk").run(body)

    def _flow(self):
        """Enqueue sets, steps with parts and tasks that die, then layers of tasks that wait for earlier ones."""
        from tests.chaos.app import tasks

        bulk = self._load.bulk

        def body(op):
            sets = [self._stage(op, [self._drawn() for _ in range(bulk)]) for _ in range(3)]
            sets.append(self._stage(op, [self._after(sets[:1], "succeeded") for _ in range(12)]))
            steps = self._stage(op, [(tasks.grows, self._name()), (tasks.work, self._name(), 0.8)])
            [dead] = self._stage(op, [(tasks.dies, self._name())])
            known = [*sets, *([each] for each in [*steps, *sets[1][:5]])]
            for _ in range(4):
                layer = [self._waiter(known, dead) for _ in range(20)]
                known += [[each] for each in self._stage(op, layer)]

        if _workers_keep_up():
            self._operation("flow").run(body)

    def _waiter(self, known, dead):
        """Build a task that waits for others. It never needs the dying task to succeed, or it would be held forever."""
        when = self._draw.choices(["succeeded", "ended", "dead"], [6, 3, 1])[0]
        after = self._draw.sample(known, self._draw.randint(1, 3))
        if when != "succeeded" and self._draw.random() < 0.6:
            after.append([dead])
        return self._after(after, when)

    def _after(self, groups, when):
        function, uid, *args = self._drawn()
        self._summary.write("waits", uid=uid, when=when, after=[each.id for group in groups for each in group])
        return function.using(after=groups, when=when), uid, *args

    def _stage(self, op, calls):
        from django_dhara.tasks.calls import enqueue_many

        for _, uid, *_ in calls:
            self._summary.write("try", op=op.op, mode="flow", uid=uid, key=None)
        results = enqueue_many(function.bind(*args) for function, *args in calls)
        for (_, uid, *_), result in zip(calls, results, strict=True):
            op.add(uid, result)
        return results

    def _race(self):
        """Enqueue the same key from many threads at once, in this process and in the other enqueuers."""
        slot = int(monotonic() / SLOT_SECONDS) + 1
        self._slots.append(slot)
        sleep(max(slot * SLOT_SECONDS - monotonic(), 0))
        racers = [self._pool.submit(self._race_for, f"race {slot}", n % 5 == 4) for n in range(self._load.racers)]
        for racer in racers:
            racer.result()

    def _race_for(self, key, rolls_back):
        from tests.chaos.app import tasks

        ends = "rollback" if rolls_back else "commit"
        self._operation("race").run(lambda op: op.call(tasks.keyed, key, key=key), ends=ends)

    def _replay(self):
        """Enqueue the key of an earlier race again."""
        if self._slots:
            self._race_for(f"race {self._draw.choice(self._slots)}", rolls_back=False)


def main():
    plan = Plan.here()
    django.setup()
    Enqueuer(int(sys.argv[1]), plan, Ledger(plan.folder, "enqueuer")).serve()


if __name__ == "__main__":
    main()
