"""Each operation on a flow costs at most 15 times as much at 10 times the size, counted in the buffers that it reads.

Tasks end one at a time and every statement commits, as with a worker that has one thread. Nothing is vacuumed.
`FLOW_SIZE=1000` compares larger flows, and `-s` prints the ratios.
"""

import os
from contextlib import contextmanager
from itertools import product
from uuid import UUID

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import Flow, batch, chain
from django_dhara.flows import follow_up, sweep
from django_dhara.lifecycle import Ending
from django_dhara.models import Link, Task
from django_dhara.search import flow as flow_page
from tests.app.steps import echo
from tests.support.flows import end, here, prune
from tests.support.rows import WORKER

pytestmark = pytest.mark.thorough

SIZE = int(os.environ.get("FLOW_SIZE", "20"))

_BUFFERS = "SELECT sum(pg_stat_get_blocks_fetched(oid))::bigint FROM pg_class WHERE starts_with(relname, 'dhara_')"
#: A substitute for a claim, whose cost does not depend on flows and is measured elsewhere.
_START = """UPDATE dhara_task SET state = 'RUNNING', lease = lease + 1, worker_id = %(worker)s, lease_until = now()
WHERE id = %(id)s AND coalesce(state = 'PENDING', false) RETURNING id, lease"""
#: Rows of another backend. Without them the small flow would fit into one page of each index, and cost half as much.
_OTHERS = """WITH other AS (
    INSERT INTO dhara_task (id, backend, function, queue, payload, state, finished_at)
    SELECT gen_random_uuid(), 'other', 'f', 'q', '{}', 'COMPLETED', now() FROM generate_series(1, 500) RETURNING id)
INSERT INTO dhara_link (owner_id, upstream_id, kind, status) SELECT id, id, 'AFTER', 3 FROM other"""


def a_chain(size):
    return chain(*[echo.bind()] * size)


def a_batch(size):
    return batch([echo.bind()] * size, then=echo.bind())


def a_batch_that_closes_anyway(size):
    return batch([echo.bind()] * size, then=echo.bind(), when="ended")


class Life:
    """One flow from enqueue to deletion, with the number of buffers that each step reads."""

    def __init__(self, enqueue, size):
        self.costs = {}
        here("TRUNCATE dhara_task, dhara_link, dhara_attempt", {})
        here(_OTHERS, {})
        with self.measure("enqueue"):
            self.last = enqueue(size)
        self.flow, self.ids = (
            Flow(self.last),
            list(Task.objects.filter(backend="default").order_by("id").values_list("id", flat=True)),
        )

    @contextmanager
    def measure(self, name):
        before = self._buffers()
        yield
        self.costs[name] = self._buffers() - before

    def _buffers(self):
        here("SELECT pg_stat_force_next_flush()", {})
        return here(_BUFFERS, {})[0][0]

    def do(self, name, function):
        with self.measure(name):
            function()

    def run(self, name, dying=()):
        with self.measure(name):
            for id_ in self.ids:
                for row in here(_START, {"id": id_, "worker": WORKER}):
                    end([Ending(*row, None, None)], "discard" if id_ in dying else "complete")

    def read(self, when):
        self.do(f"counts {when}", self.flow.counts)
        self.do(f"waits_for {when}", self.last.waits_for)
        self.do(f"page {when}", lambda: flow_page.read_graph("default", UUID(self.last.id)))
        self.do(f"sweep {when}", lambda: sweep.sweep_all(here))

    def prune(self):
        while prune() or sweep.sweep_all(here):
            pass


def succeeds(life):
    life.read("at first")
    life.run("run")
    life.read("at the end")
    life.do("prune", life.prune)


def is_canceled_and_revived(life):
    life.do("cancel", life.flow.cancel)
    life.read("when canceled")
    life.do("revive", life.flow.revive)
    life.read("when revived")
    life.run("run")
    assert life.flow.counts()["COMPLETED"] == len(life.ids)
    life.do("delete", life.flow.delete)


def dies_and_is_revived(life):
    life.run("run with deaths", dying=set(life.ids[:-1:2]))
    life.read("when dead")
    life.do("revive", life.flow.revive)
    life.run("run")
    assert life.flow.counts()["COMPLETED"] == len(life.ids)
    life.do("prune", life.prune)


def dies_and_is_deleted(life):
    life.run("run with deaths", dying=set(life.ids[:-1:2]))
    life.do("cancel", life.flow.cancel)
    life.do("delete", life.flow.delete)


def dies_and_is_pruned(life):
    life.run("run with deaths", dying=set(life.ids[:-1:2]))
    life.do("prune", life.prune)


STORIES = [succeeds, is_canceled_and_revived, dies_and_is_revived, dies_and_is_deleted, dies_and_is_pruned]
QUICK = [
    (a_batch, is_canceled_and_revived),
    (a_chain, dies_and_is_revived),
    (a_batch_that_closes_anyway, dies_and_is_pruned),
]
CASES = [
    pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow)
    for case in product([a_chain, a_batch, a_batch_that_closes_anyway], STORIES)
]


@pytest.fixture
def no_vacuum(commits, monkeypatch):
    """Keep the measurements stable: no autovacuum, and no time limit that could defer work to a later step."""
    monkeypatch.setattr(follow_up, "FOLLOW_SECONDS", float("inf"))
    for table in ("dhara_task", "dhara_link"):
        here(f"ALTER TABLE {table} SET (autovacuum_enabled = false)", {})
    yield
    for table in ("dhara_task", "dhara_link"):
        here(f"ALTER TABLE {table} RESET (autovacuum_enabled)", {})


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("enqueue", "story"), CASES)
def test_ten_times_the_size_costs_at_most_fifteen_times_as_much(no_vacuum, enqueue, story):
    costs = []
    for size in (SIZE, 10 * SIZE):
        story(life := Life(enqueue, size))
        sweep.sweep_all(here)
        assert (Task.objects.count(), Link.objects.count()) == (500, 500)
        costs.append(life.costs)
    small, large = costs
    ratios = {name: round(large[name] / max(small[name], 1), 1) for name in small}
    print(story.__name__, enqueue.__name__, {name: (ratio, large[name]) for name, ratio in ratios.items()})
    assert {name: ratio for name, ratio in ratios.items() if ratio > 15} == {}


def test_a_chain_of_a_thousand_takes_at_most_twenty_statements(commits):
    with CaptureQueriesContext(connection) as statements:
        a_chain(1000)
    assert len(statements) <= 20
    assert (Task.objects.held().count(), Link.objects.count()) == (999, 999)
