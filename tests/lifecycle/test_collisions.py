"""Two concurrent operations on one task, compared with the model. Every pair is tested in both orders, with the first
operation's transaction either committed or rolled back.

The last section plants bugs and checks that each is detected, which proves that these tests can fail.
"""

from itertools import product

import pytest
from django.db import IntegrityError
from psycopg.errors import CheckViolation

from tests.support.collisions import PARTIES, STARTS, Table, acts
from tests.support.effort import some
from tests.support.verbs import look_then_insert

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def _table(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock():
        table = Table()
        yield table
        table.close()


@pytest.fixture
def table(commits, _table):
    """Share one table between the tests, because opening its sessions takes longer than a test case."""
    return _table


def collisions(first, second, how):
    """Yield a case for every starting state in which the first operation has an effect."""
    for name, one, two in product(STARTS, PARTIES[first], PARTIES[second]):
        if acts(one, STARTS[name]):
            yield name, one, two, how


@pytest.mark.slow
@pytest.mark.parametrize("how", ["commit", "rollback", "snapshot"])
@pytest.mark.parametrize("first", PARTIES)
def test_concurrent_operations_match_a_serial_order(table, first, how):
    for second in PARTIES:
        found = list(collisions(first, second, how))
        assert found, f"{first} and {second} never meet"
        for collision in some(found, 2):
            table.collide(*collision)


# ------------------------------------------------------------------------------------------------------- planted bugs

_LOCK = "FOR NO KEY UPDATE SKIP LOCKED"
_WAITS = [(" SKIP LOCKED", "")]
_SETTLES_ANY_STATE = [
    *[(f"WHERE task.state = {row}.state", "WHERE true") for row in ("ending", "own_run")],
    ("AND task.state = held.state", ""),
    ("AND task.worker_id = %(worker)s", ""),
]
_EXPIRY = "AND task.lease_until < statement_timestamp()"

#: Each bug's starting state, first and second operation, mode of overlap, and replacements in the SQL.
BUGS = {
    "a settle waits for a cancel": ("overdue", "cancel", "fail", "commit", _WAITS),
    "a settle decides before it has the lock": ("overdue", "cancel", "fail", "snapshot", [(_LOCK, "")]),
    "a settle ignores the state": ("overdue", "rescue", "complete", "snapshot", _SETTLES_ANY_STATE),
    "a renewal waits for a settle": ("running", "complete", "renew", "commit", _WAITS),
    "a renewal ignores the state": ("running", "complete", "renew", "snapshot", _SETTLES_ANY_STATE),
    "a report waits for a settle": ("running", "complete", "report", "commit", _WAITS),
    "a rescue waits for a renewal": ("overdue", "renew", "rescue", "commit", _WAITS),
    "a rescue takes a finished task": (
        *("overdue", "complete", "rescue", "snapshot"),
        [(_LOCK, ""), (f"AND task.state = 'RUNNING' {_EXPIRY}", "")],
    ),
    "a rescue takes a renewed lease": ("overdue", "renew", "rescue", "snapshot", [(_LOCK, ""), (_EXPIRY, "")]),
    "a rescue forgets a cancel": (
        *("overdue", "cancel", "rescue", "snapshot"),
        [("WHEN cancel_requested_at IS NOT NULL THEN 'CANCELED'", "WHEN false THEN 'CANCELED'")],
    ),
    "a rescue costs the task its place": (
        *("overdue", "rescue", "claim", "commit"),
        [("lost = least(task.lost + 1 -", "run_at = statement_timestamp(), lost = least(task.lost + 1 -")],
    ),
    "a run counts when it has ended, so a lost one does not": (
        *("overdue", "rescue", "claim", "commit"),
        [("task.lost + 1 - held.free,", "task.lost,")],
    ),
    "a lease is by the clock of a worker that is slow": (
        *("due", "claim", "rescue", "snapshot"),
        [("statement_timestamp() + make_interval(secs => %(lease)s)", "now() - interval '1 hour'")],
    ),
    "a claim does not raise the lease": (
        *("due", "claim", "complete", "commit"),
        [("lease = task.lease + 1, worker_id", "lease = task.lease, worker_id")],
    ),
    "a snooze is a failure": (
        *("running", "snooze", "claim", "commit"),
        [("task.failures + held.is_counted::int", "task.failures + (held.is_counted OR held.verb = 'snooze')::int")],
    ),
    "a cancel believes its snapshot": ("due", "claim", "cancel", "commit", [("FOR NO KEY UPDATE", "")]),
    "a task is revived twice": (
        *("dead", "revive", "revive", "commit"),
        [("task.state IN ('DEAD', 'CANCELED')", "true"), ("state IN ('DEAD', 'CANCELED')", "true")],
    ),
    "a revived task has no new budget": ("dead", "revive", "claim", "commit", [("failures = 0,", "")]),
    "a revived task is pruned": ("dead", "revive", "prune", "snapshot", [("FOR UPDATE SKIP LOCKED", "")]),
    "a pruning waits for a revival": ("dead", "revive", "prune", "commit", _WAITS),
    "a pruning leaves the attempts": (
        *("dead", "prune", "claim", "commit"),
        [("DELETE FROM dhara_attempt WHERE", "DELETE FROM dhara_attempt WHERE false AND")],
    ),
    "a move believes its snapshot": (
        *("due", "claim", "put off", "snapshot"),
        [("FOR NO KEY UPDATE", ""), ("AND task.state IN ('PENDING', 'HELD')", "")],
    ),
    "a task that waits for longer is put off": (
        *("scheduled", "put off", "claim", "commit"),
        [("AND run_at < statement_timestamp() + make_interval(secs => %(seconds)s)", "")],
    ),
    "a revived task is deleted": ("dead", "revive", "delete", "snapshot", [("ORDER BY id FOR UPDATE", "")]),
    "a deletion leaves the attempts": (
        *("dead", "delete", "claim", "commit"),
        [("DELETE FROM dhara_attempt WHERE", "DELETE FROM dhara_attempt WHERE false AND")],
    ),
    "a task is claimed twice": ("due", "claim", "claim", "snapshot", [("FOR UPDATE SKIP LOCKED", "")]),
    "a canceled task is claimed": ("due", "cancel", "claim", "snapshot", [("FOR UPDATE SKIP LOCKED", "")]),
    "a claim waits for a cancel": ("due", "cancel", "claim", "commit", _WAITS),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_noticed(table, bug):
    *collision, planted = BUGS[bug]
    with pytest.raises((AssertionError, CheckViolation)):
        table.collide(*collision, planted)


def test_detects_a_check_then_insert_race_on_the_idempotency_key(table, monkeypatch):
    look_then_insert(monkeypatch)
    with pytest.raises(IntegrityError):
        table.collide("absent", "enqueue", "enqueue", "commit")
