"""Compares random flows with a simple model that has no links or sets, and just checks the states of all upstreams.

Workers run one statement at a time and can be killed between any two, while an operator cancels, revives, copies,
deletes and prunes tasks. The engine may decide later than the model but never differently, and after a sweep it must
have decided everything. The seed is in the test's name; `FLOW_SEED=N` repeats one seed.
"""

import os
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from uuid import UUID

import pytest

from django_dhara import enqueue_many, lifecycle
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.durations import jitter
from django_dhara.flows import advance, link_tasks, links, sweep
from django_dhara.flows.advance import Advance
from django_dhara.limits import claim as take
from django_dhara.models import Link, Task
from django_dhara.operate.tasks import change
from django_dhara.states import DISCARDED, CalledOff, Failed, State
from tests.app.limited import sync
from tests.app.steps import echo
from tests.support.effort import times
from tests.support.flows import claim
from tests.support.limits import taken
from tests.support.pruning import prune_old
from tests.support.rows import BOOM, OUTCOMES, WORKER, ago, an_ending

pytestmark = pytest.mark.django_db

NODES, ATTEMPTS = 100, 2
#: `sync` is limited to this many tasks at once, and to one per customer.
SLOTS = 3
ENDED = {"COMPLETED", "DEAD", "CANCELED"}
ENDINGS = {**OUTCOMES, "fail": Failed(BOOM, delay=0.0), "call off": CalledOff("enough")}

here = sql.on("default")


@dataclass(eq=False)
class Node:
    """A task in the model. `when` is set until the task is released."""

    id: UUID
    customer: int | None
    when: str | None
    after: list = field(repr=False)
    #: The upstreams that it waits for as members of a set.
    members: list = field(repr=False)
    parts: list = field(default_factory=list, repr=False)
    state: str = "WAITING"
    failures: int = 0
    is_asked_to_stop: bool = False
    is_discarded: bool = False
    #: The `when` that it had until it was released.
    waited_for: str | None = None
    #: The id of the task that it is a copy of.
    original: UUID | None = None

    def waits_for_any(self, nodes):
        return any(each.has_any(nodes) for each in self.after + self.members)

    def has_any(self, nodes):
        return self in nodes or any(part.has_any(nodes) for part in self.parts)

    def states(self):
        return {self.state, *["CANCELED"] * self.is_discarded}.union(*(part.states() for part in self.parts))

    @property
    def verdict(self):
        if self.state != "WAITING" or not self.when:
            return None
        states = set().union(*(each.states() for each in self.after + self.members))
        starts, never = {
            "succeeded": (states <= {"COMPLETED"}, "CANCELED" in states),
            "dead": ("DEAD" in states, states <= ENDED),
            "ended": (states <= ENDED, False),
        }[self.when]
        return "release" if starts else "cancel" if never else None

    @property
    def row(self):
        waits_as = "HELD" if self.when or self.customer else "PENDING"
        return waits_as if self.state == "WAITING" else self.state, self.when

    def end_run(self, verb):
        self.failures += verb == "fail"
        if verb == "complete":
            self.state = "COMPLETED"
        elif self.is_asked_to_stop or verb == "call off":
            self.state = "CANCELED"
        else:
            self.state = "DEAD" if verb == "discard" or self.failures == ATTEMPTS else "WAITING"


class Killed(Exception):
    """Simulates a worker that dies before a statement."""


class World:
    """Each step changes the database and the model."""

    def __init__(self, seed):
        self.draw, self.seen = random.Random(seed), Counter()
        #: The nodes that still have a task row, and their current runs, by id.
        self.nodes, self.runs = {}, {}
        #: The results of large `enqueue_many` calls, each with its nodes.
        self.stages = []
        self.workers, self.place = [Advance(), Advance()], sweep.START

    def play(self):
        steps = {self.enqueue: 5, self.claim: 6, self.take: 5, self.settle: 12, self.follow_up: 24, self.add_parts: 2}
        steps |= dict.fromkeys([self.kill, self.sweep_slice, self.revive, self.copy], 2)
        steps |= dict.fromkeys([self.cancel, self.delete, self.prune, self.catch_up], 1)
        more = 80
        while more := more - (self.seen["nodes"] >= NODES):
            self.draw.choices(list(steps), list(steps.values()))[0]()
            self.compare()
        self.finish()

    def compare(self):
        rows = {id_: (state, when) for id_, state, when in here("SELECT id, state, awaits FROM dhara_task", {})}
        assert rows == {id_: node.row for id_, node in self.nodes.items()}

    def finish(self):
        """Revive the dead tasks, and check that all tasks then end and that pruning leaves nothing behind."""
        self.revive(self.having("DEAD"))
        self.catch_up()
        while self.runs:
            self.end(dict.fromkeys(self.having("RUNNING"), "complete"))
            self.catch_up()
        self.compare()
        assert not self.having("WAITING")
        left = None
        while left != (left := (len(self.nodes), Link.objects.count())):  # a sweep frees more for the next prune
            for state in sorted(ENDED):
                self.prune(state, 1000)
            self.catch_up()
        assert left == (0, 0)

    def having(self, *states):
        return [node for node in self.nodes.values() if node.state in states]

    def some(self, things, most=2):
        return self.draw.sample(things, min(len(things), self.draw.randint(1, most)))

    # ---------------------------------------------------------------------------------------------------------- callers

    def enqueue(self):
        if self.seen["nodes"] >= NODES:
            return
        sets = [stage for stage in self.stages if all(node.id in self.nodes for node in stage[1])]
        singles = [(node.id, [node]) for node in self.nodes.values()]
        steps = [each for each in singles if each[1][0].parts or each[0] in self.runs]
        groups = [each for kind in (sets, singles[-15:], steps) if self.draw.random() < 0.5 for each in self.some(kind)]
        when = self.draw.choice(["succeeded", "succeeded", "ended", "ended", "dead"]) if groups else None
        given = {"after": [upstream for upstream, _ in groups] or None, "when": when}
        after = [nodes[0] for _, nodes in groups if len(nodes) == 1]
        members = [node for _, nodes in groups if len(nodes) > 1 for node in nodes]
        size = self.draw.choice([1, 1, 1, 1, 2, 2, 11])
        self.new(size, lambda calls: enqueue_many(calls, **given), when, after, members)

    def add_parts(self):
        for step in self.some([node for node in self.having("RUNNING") if not node.is_asked_to_stop], 1):
            step.parts += self.new(2, partial(task_backends["default"].add_parts, step.id, self.runs[step.id].lease))
            self.seen["parts"] += 1

    def new(self, size, enqueue, when=None, after=(), members=()):
        customers = [self.draw.randint(1, 4) if self.draw.random() < 0.4 else None for _ in range(size)]
        results = enqueue([(sync if each else echo).using(max_attempts=ATTEMPTS).bind(each) for each in customers])
        nodes = [
            Node(UUID(result.id), each, when, [*after], [*members])
            for result, each in zip(results, customers, strict=True)
        ]
        self.nodes |= {node.id: node for node in nodes}
        self.stages += [(results, nodes)] * (size > 10)
        self.seen["nodes"] += size
        return nodes

    # ---------------------------------------------------------------------------------------------------------- workers

    def may_start(self, node):
        busy = [each.customer for each in self.having("RUNNING") if each.customer]
        has_room = not node.customer or (len(busy) < SLOTS and node.customer not in busy)
        return node.state == "WAITING" and not node.when and has_room

    def started(self, claims):
        for run in claims:
            assert self.may_start(self.nodes[run.id]), "started without room, or before its release"
            self.nodes[run.id].state, self.runs[run.id] = "RUNNING", run
        return claims

    def claim(self):
        self.started(claim(self.draw.randint(1, 5)))

    def take(self):
        def execute(statement, parameters):
            """Just before the claim, sometimes let another worker take the free slots, or kill this worker."""
            if "dhara:take" in statement and self.draw.random() < 0.5:
                self.seen["raced"] += len(self.started(taken(3)))
            if "dhara:take" in statement and self.draw.random() < 0.1:
                raise Killed
            return here(statement, parameters)

        with suppress(Killed):
            self.started(taken(1, execute=execute))

    def settle(self):
        verbs = ["complete"] * 14 + ["fail"] * 3 + ["discard"] * 3 + ["hand back", "call off"]
        if nodes := self.some(self.having("RUNNING"), 4):
            self.end({node: self.draw.choice(verbs) for node in nodes})

    def end(self, verbs):
        endings = [an_ending(self.runs.pop(node.id), outcome=ENDINGS[verb]) for node, verb in verbs.items()]
        lifecycle.settle(here, WORKER, endings, max_interrupted=9)
        for node, verb in verbs.items():
            node.end_run(verb)
        self.draw.choice(self.workers).ended.update(node.id for node in verbs if node.state in ENDED)

    def follow_up(self):
        for worker in self.some([each for each in self.workers if each], 1):
            self.decided(worker.step(here))

    def decided(self, tasks):
        """Check the engine's decisions. A released node has no verdict, so releasing it twice also fails."""
        for task in tasks:
            node = self.nodes[task.id]
            assert node.verdict == ("cancel" if task.reason else "release"), f"wrong decision: {task}"
            self.seen[node.verdict, node.when] += 1
            node.waited_for = node.when
            node.state, node.when = ("CANCELED", node.when) if task.reason else ("WAITING", None)

    def kill(self):
        self.seen["cut off"] += bool(self.workers.pop(0))
        self.workers.append(Advance())
        for node in self.some(self.having("RUNNING")):
            Task.objects.filter(id=self.runs.pop(node.id).id).update(lease_until=ago(600))
            node.end_run("lost")
        lifecycle.rescue(here, "default", "default", max_lost=1000, grace_seconds=0)

    def sweep_slice(self):
        self.place = sweep.sweep_slice(here, self.place, self.draw.choice(self.workers)) or sweep.START

    def catch_up(self):
        self.decided(sweep.sweep_all(here))
        assert not [node for node in self.nodes.values() if node.verdict], "left undecided"
        while self.started(claim() + taken()):
            pass
        assert not [node for node in self.having("WAITING") if self.may_start(node)], "left waiting"

    # -------------------------------------------------------------------------------------------------------- operators

    def change(self, verb, nodes, **arguments):
        """Apply an operator's change. Its follow-up work is left to a process that can also be killed."""
        ids = [node.id for node in nodes]
        tally, process = change(verb, ids, database="default", **arguments), self.draw.choice(self.workers)
        (process.ended if verb in ("cancel", "delete") else process.waiters).update(tally.copies.values() or ids)
        self.seen[verb] += bool(tally.changed)
        return tally

    def cancel(self):
        self.change("cancel", nodes := self.some(self.having("WAITING", "RUNNING")), subtasks=False)
        for node in nodes:
            node.is_asked_to_stop, node.state = True, node.state.replace("WAITING", "CANCELED")

    def revive(self, nodes=None):
        self.change("revive", nodes := nodes or self.some(self.having("DEAD", "CANCELED"), 4))
        self.take_places(nodes)
        for node in nodes:
            node.state, node.failures, node.is_asked_to_stop, node.is_discarded = "WAITING", 0, False, False
            if not node.when and node.waited_for in ("ended", "dead") and node.waits_for_any(nodes):
                node.when = node.waited_for

    def copy(self):
        """A copy takes the place of its original, and adds its own parts."""
        fresh = {"state": "WAITING", "failures": 0, "is_asked_to_stop": False, "is_discarded": False}
        ids = self.change("copy", self.some(self.having("DEAD", "CANCELED"), 3)).copies
        copies = {old: replace(self.nodes[old], id=new, parts=[], original=old, **fresh) for old, new in ids.items()}
        self.nodes |= {node.id: node for node in copies.values()}
        for node in self.nodes.values():
            has_kept_originals = not node.when and node not in copies.values()
            for name in ["members", "parts"] + ["after"] * (not has_kept_originals):
                setattr(node, name, [copies.get(each.id, each) for each in getattr(node, name)])
        self.stages = [stage for stage in self.stages if not any(node.id in copies for node in stage[1])]
        self.take_places([*copies.values()])

    def take_places(self, nodes):
        """Of an original and its copies, the one that was started last is waited for."""
        takers = {self.first_original(node): node for node in sorted(nodes, key=lambda node: node.id)}
        holders = [each for each in self.nodes.values() if each.state != "COMPLETED" and each not in nodes]
        for old in sorted(holders, key=lambda node: node.id, reverse=True):
            if new := takers.get(self.first_original(old)):
                self.stages = [stage for stage in self.stages if old not in stage[1]]
                for node in self.nodes.values():
                    for upstreams in node.members, node.parts, node.after if node.when else []:
                        if old in upstreams and new not in upstreams:
                            upstreams[:] = [new if each is old else each for each in upstreams]
                            self.seen["place taken"] += 1

    def first_original(self, node):
        while node.original in self.nodes:
            node = self.nodes[node.original]
        return node.id

    def delete(self):
        self.change("delete", self.some(self.having(*ENDED), 4))
        self.forget()

    def prune(self, state=None, limit=3):
        state = State(state or self.draw.choice(sorted(ENDED)))
        ages = {"older_than": 0, "keyed_older_than": 0}
        self.seen["prune"] += prune_old(here, "default", "default", state, limit=limit, **ages)
        self.forget()

    def forget(self):
        """Drop deleted tasks. A deleted success still counts as one; a deleted or discarded failure as canceled."""
        for id_ in Task.objects.filter(reason=DISCARDED).values_list("id", flat=True):
            assert self.nodes[id_].state == "DEAD"
            self.nodes[id_].is_discarded = True
        for id_ in set(self.nodes) - set(Task.objects.values_list("id", flat=True)):
            node = self.nodes.pop(id_)
            assert node.state in ENDED
            if node.state != "COMPLETED":
                node.state, node.parts = "CANCELED", []


@pytest.fixture
def play(monkeypatch):
    """Use small slices and batches, so that a graph spans several of them, and make the ids deterministic."""
    numbers = count(1)
    monkeypatch.setattr("django_dhara.encoding.ids.uuid7", lambda: UUID(int=next(numbers)))
    monkeypatch.setattr(link_tasks, "uuid4", lambda: UUID(int=next(numbers)))
    for module, name, size in [(sweep, "SLICE", 40), (links, "CHUNK", 10), (advance, "BATCH", 20)]:
        monkeypatch.setattr(module, name, size)

    def play(seed):
        jitter.seed(seed)
        world = World(seed)
        world.play()
        return +world.seen

    return play


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [int(os.environ["FLOW_SEED"])] if "FLOW_SEED" in os.environ else range(times(1)))
def test_each_task_of_a_random_graph_runs_when_it_may_and_never_before(play, seed):
    print(play(seed))


@pytest.mark.thorough
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("module", "statement", "guard", "instead", "found"),
    [
        (links, "_MARK", "AND NOT has_open THEN", "THEN", "wrong decision|left undecided"),
        (sweep, "_WAITERS", "AND id >", "AND id <", "left undecided"),
        (take, "_CLAIM", "AND stamp = given.stamp", "", "without room"),
    ],
)
def test_the_model_finds_a_missing_guard(play, monkeypatch, module, statement, guard, instead, found):
    assert guard in getattr(module, statement)
    monkeypatch.setattr(module, statement, getattr(module, statement).replace(guard, instead))
    with pytest.raises(AssertionError, match=found):
        list(map(play, range(30)))
