"""A claim, a settle, a rescue and a cancel on one task, each in a transaction of its own: all orders of their steps.

This is modeled on PostgreSQL's isolationtester. A step is either BEGIN plus the statement, or COMMIT. The four results
and the final row must match some serial order of the four operations in the model, allowing for operations that skipped
a locked row. A blocked session commits as soon as it can.
"""

from functools import cache
from itertools import chain, combinations, permutations

import pytest
from psycopg.errors import CheckViolation

from tests.support import model
from tests.support.collisions import SLACK, STARTS
from tests.support.effort import some
from tests.support.rows import put, read
from tests.support.sessions import wait
from tests.support.verbs import PURE, SKIPPED, VERBS, told

pytestmark = pytest.mark.thorough

#: The two ways in which the run ends: it succeeds, or its task can be claimed again immediately.
ENDS = ("complete", "hand back")
START = STARTS["overdue"]
#: How many of the 2,520 orders the fast tests sample.
SAMPLE = 50


def all_orders(verbs):
    """Every order of two steps for each of four parties: 8! / 2**4."""
    return sorted(set(permutations([*verbs, *verbs])))


def beside_others(order):
    """Return the operations that began while another transaction was open, and so may have found the row locked."""
    open_, found = set(), set()
    for verb in order:
        if verb not in open_ and open_ and verb in SKIPPED:
            found.add(verb)
        open_ ^= {verb}
    return frozenset(found)


@cache
def legal(verbs, able):
    """Return all valid outcomes, given that the operations in `able` may have skipped a locked row."""
    skipping = chain.from_iterable(combinations(able, n) for n in range(len(able) + 1))
    return [_one_by_one(order, skipped) for skipped in map(set, skipping) for order in permutations(verbs)]


def _one_by_one(order, skipped):
    task, answers = START, {verb: SKIPPED[verb] for verb in skipped}
    for n, verb in enumerate(verb for verb in order if verb not in skipped):
        answers[verb], task = PURE[verb](task, n / 1000, START)
    return answers, task


class Players:
    """Four sessions, one for each verb, and one that observes them."""

    def __init__(self, verbs, sessions):
        *sessions, self.watcher = sessions
        self._sessions = dict(zip(verbs, sessions, strict=True))
        for session in sessions:
            session.connection.execute("SET lock_timeout = '10s'")

    def session_of(self, verb):
        return self._sessions[verb]

    def play(self, order):
        """Run the steps in this order, and return the result of each operation."""
        self._row, self._began, self._waiting, self._answers = put(START), {}, {}, {}
        for verb in order:
            self._finish(verb) if verb in self._began else self._begin(verb)
            self._release()
        assert not self._waiting
        return self._answers

    def _begin(self, verb):
        session = self._sessions[verb]
        session.begin()
        self._began[verb] = future = session.start(VERBS[verb], self._row)
        if not wait(future, session, self.watcher):
            assert verb == "cancel", f"{verb} waits"
            self._waiting[verb] = False

    def _finish(self, verb):
        if verb in self._waiting:
            self._waiting[verb] = True
            return
        self._answers[verb] = told(verb, self._began[verb].result())
        self._sessions[verb].end()

    def _release(self):
        """Resume the sessions that are no longer blocked, and commit those whose COMMIT step is overdue."""
        for verb, is_due in list(self._waiting.items()):
            if wait(self._began[verb], self._sessions[verb], self.watcher):
                del self._waiting[verb]
                if is_due:
                    self._finish(verb)


def check(players, order):
    """Run the steps in one order, and compare the outcome with the model."""
    players.watcher.connection.execute("DELETE FROM dhara_task; DELETE FROM dhara_attempt; DELETE FROM dhara_command")
    [[since]] = players.watcher.execute("SELECT statement_timestamp()", {})
    answers = players.play(order)
    [after] = read(players.watcher.execute, since).values()
    may = legal(tuple(sorted(set(order))), beside_others(order))
    found = [(said, model.with_times_of(task, after, SLACK)) for said, task in may]
    assert (answers, after) in found, f"{' '.join(order)}: {answers} and {after}"


@pytest.mark.parametrize("end", ENDS)
def test_four_concurrent_operations_match_some_serial_order(sessions, end):
    verbs = ("claim", end, "rescue", "cancel")
    players, orders = Players(verbs, sessions(5)), all_orders(verbs)
    assert len(orders) == 2520
    for order in some(orders, SAMPLE):
        check(players, order)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("third", range(3))
def test_four_concurrent_operations_match_some_serial_order_in_all_2520_interleavings(sessions, end, third):
    verbs = ("claim", end, "rescue", "cancel")
    players = Players(verbs, sessions(5))
    for order in sorted(all_orders(verbs))[third::3]:
        check(players, order)


@pytest.mark.parametrize(
    ("verb", "planted"),
    [
        ("cancel", [("FOR NO KEY UPDATE", "")]),
        ("rescue", [("lease = task.lease + held.free,", "lease = task.lease + 1,")]),
    ],
    ids=["a cancel believes its snapshot", "a rescue moves the lease"],
)
def test_a_planted_bug_is_noticed(sessions, verb, planted):
    verbs = ("claim", "complete", "rescue", "cancel")
    players = Players(verbs, sessions(5))
    players.session_of(verb).planted = planted
    with pytest.raises((AssertionError, CheckViolation)):
        for order in some(all_orders(verbs), 3 * SAMPLE):
            check(players, order)
