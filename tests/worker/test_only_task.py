"""An idle worker claims a single new task by its id, unless others may be ahead of it."""

from unittest.mock import Mock

import pytest
from django.db import connections, transaction

from django_dhara import enqueue_many
from django_dhara.compat import task_backends
from django_dhara.database import notify, sql, tuning
from django_dhara.lifecycle import ClaimSettings, QueueSelection
from django_dhara.lifecycle.claim_one import claim_one
from django_dhara.models import Queue
from django_dhara.states import State
from django_dhara.worker import claims as claim_timing
from django_dhara.worker.claim import claim_scope
from django_dhara.worker.claim.prefetch import Demand
from tests.app.tasks import add
from tests.support.rows import MAX_LOST, WORKER, a_task, ago, ahead, fresh

pytestmark = pytest.mark.oldest
here = sql.on("default")
TERMS = ClaimSettings(WORKER, 60.0, 0, MAX_LOST)
ALL, PLAIN = QueueSelection("default"), frozenset({"plain"})


@pytest.mark.parametrize("wanted", [ALL, QueueSelection("default", ("mail", "default"))])
def test_claim_by_id_takes_only_that_task_and_only_once(db, wanted):
    other, task = a_task(), a_task(max_attempts=1, expires_at=ago(1))
    [claim] = claim_one(here, task.id, wanted, TERMS)
    assert (claim.id, claim.lease, claim.tells_start, claim.is_expired) == (task.id, 1, True, True)
    assert (fresh(task).state, fresh(task).worker_id, fresh(other).state) == ("RUNNING", WORKER, "PENDING")
    assert claim_one(here, task.id, wanted, TERMS) == []


@pytest.mark.parametrize(
    "columns",
    [
        {"state": State.CANCELED},
        {"state": State.HELD},
        {"run_at": ahead(60)},
        {"lost": 1},
        {"failures": 1},
        {"backend": "other"},
        {"function": "not.here"},
        *({"queue": name} for name in ("paused", "excluded", "other")),
    ],
)
def test_claim_by_id_skips_ineligible_tasks(db, columns):
    Queue.objects.create(backend="default", name="paused", paused_at=ago(1))
    wanted = QueueSelection("default", ("default", "paused", "excluded"), ("excluded",))
    assert claim_one(here, a_task(**columns).id, wanted, TERMS, unknown=["not.here"]) == []


def test_claim_by_id_does_not_wait_for_a_locked_task(sessions):
    [other], task = sessions(1), a_task()
    with other.connection.transaction(), tuning.time_limit("default", 5):
        other.connection.execute("SELECT FROM dhara_task FOR KEY SHARE")
        assert claim_one(here, task.id, ALL, TERMS) == []


class IdleWorker:
    """Steps through the claims of a worker with two slots, using a fake clock."""

    def __init__(self, connection):
        self.now, self.runs = 100.0, Mock(is_busy=False, dispatcher=Mock(free_slots=2))
        self.runs.demand.return_value = Demand(2, 0, [], PLAIN)
        self._listener = notify.Listener(connection, "default")
        self._listener.open = lambda session: False
        self._intake = claim_timing.ClaimCoordinator(
            WORKER, ALL, task_backends["default"].settings, self.runs, self._listener, Mock()
        )

    def claims(self):
        """Claim once. Return the id of the first claimed task, and whether the worker tried to claim by id."""
        pgconn, session = self._listener.connection.pgconn, Mock(execute=Mock(wraps=here))
        pgconn.exec_(b"SELECT")  # notifications come with the answer, and stay unread
        self.runs.take.reset_mock()
        self._intake.claim(session)
        ids = [str(claim.id) for call in self.runs.take.mock_calls for claim in call.args[0]]
        return ids[:1], any("id" in call.args[1] for call in session.execute.mock_calls)


@pytest.fixture
def worker(sessions, monkeypatch):
    worker = IdleWorker(sessions(1)[0].connection)
    monkeypatch.setattr(notify, "_last_sent_at", {})
    vars(connections["default"]).pop("dhara_enqueued", None)  # left by tests that were rolled back
    for module in (notify, claim_timing, claim_scope):
        monkeypatch.setattr(module, "monotonic", lambda: worker.now)
    assert worker.claims() == ([], False)
    return worker


def test_the_only_task_of_each_transaction_is_claimed_by_its_id(worker):
    for _ in range(2):
        with transaction.atomic():
            only = add.enqueue(1)
        assert worker.claims() == ([only.id], True)
        worker.now += 0.02
        assert worker.claims() == ([], False)


def test_claim_by_id_does_not_overtake_a_task_of_the_same_transaction(worker):
    with transaction.atomic():
        add.enqueue(1)
        urgent = add.using(priority=1).enqueue(2)
    assert worker.claims() == ([urgent.id], False)


def test_claim_by_id_does_not_overtake_a_task_in_another_queue(worker):
    urgent, _ = enqueue_many([add.using(priority=1, queue_name="mail").bind(1)] * 2)
    add.enqueue(2)
    assert worker.claims() == ([urgent.id], False)


def test_claim_by_id_does_not_overtake_a_task_whose_notification_was_throttled(worker):
    notify.send("default", "default", ["default"])
    assert worker.claims() == ([], False)
    first = add.enqueue(1)
    notify._last_sent_at.clear()  # another process
    add.enqueue(2)
    assert worker.claims() == ([first.id], False)


def test_no_claim_by_id_when_a_regular_claim_is_due(worker):
    first = a_task()
    worker.now += 2
    add.enqueue(2)
    assert worker.claims() == ([str(first.id)], False)


@pytest.mark.parametrize(("limit", "free_slots", "kinds"), [(1, 2, PLAIN), (2, 1, PLAIN), (2, 2, PLAIN | {"async"})])
def test_no_claim_by_id_for_the_last_slot_or_with_capacity_for_another_kind(worker, limit, free_slots, kinds):
    worker.runs.demand.return_value, worker.runs.dispatcher.free_slots = Demand(limit, 0, [], kinds), free_slots
    unannounced = a_task()
    add.enqueue(1)
    assert [worker.claims(), worker.claims()] == [([], False), ([str(unannounced.id)], False)]


def test_regular_claim_follows_a_claim_by_id(worker):
    unannounced, only = a_task(), add.enqueue(1)
    assert worker.claims() == ([only.id], True)
    worker.now += 0.011
    assert worker.claims() == ([str(unannounced.id)], False)


def test_notification_with_an_invalid_id_triggers_a_regular_claim(worker):
    task = a_task()
    notify.send("default", "default", ["default"], only_task="no id")
    assert worker.claims() == ([str(task.id)], False)


def test_a_worker_that_got_fewer_tasks_than_it_wanted_pauses_only_briefly(worker):
    worker.runs.demand.return_value = Demand(3, 0, [], PLAIN)
    first, _ = enqueue_many([add.using(priority=1).bind(1), add.bind(2)])
    assert worker.claims() == ([first.id], False)
    unannounced = a_task()
    assert worker.claims() == ([], False)
    worker.now += 0.005
    assert worker.claims() == ([str(unannounced.id)], False)


@pytest.mark.parametrize(("idle_seconds", "is_by_id"), [(0, True), (2, False)])
def test_a_worker_counts_a_lease_from_the_time_of_its_claim(worker, idle_seconds, is_by_id):
    worker.now += idle_seconds
    only = add.enqueue(1)
    assert worker.claims() == ([only.id], is_by_id)
    _, lease_ends = worker.runs.take.call_args.args
    assert lease_ends == worker.now + task_backends["default"].settings.lease_seconds
