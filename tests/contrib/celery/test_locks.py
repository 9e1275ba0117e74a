"""The locks of celery-once and celery-singleton, with stand-ins. `test_libraries_peers` has the real ones."""

from datetime import timedelta
from functools import partial
from types import MappingProxyType, SimpleNamespace
from unittest import mock

import pytest
from django.db import OperationalError, connection, connections, transaction
from django.db.models.functions import Now

from django_dhara import Snooze, Unique, schedules, signals
from django_dhara.contrib.celery import Task, _loading, _state, chain, chord, group, states, uuid
from django_dhara.contrib.celery import signals as celery_signals
from django_dhara.contrib.celery._locks import UNCOMMITTED_SECONDS
from django_dhara.contrib.celery.exceptions import Ignore
from django_dhara.contrib.celery.result import EagerResult
from django_dhara.errors import TaskInterrupted
from django_dhara.models import Task as Row
from django_dhara.testing import fire_all, run_all

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("commits")]


class Locks(dict):
    def __init__(self):
        self.expiries = {}
        self.redis = SimpleNamespace(expire=self.expiries.__setitem__, persist=self.expiries.pop)

    def unlock(self, key):
        self.pop(key, None)

    clear_lock = unlock

    def raise_or_lock(self, key, timeout):
        if key in self:
            raise type("AlreadyQueued", (Exception,), {})
        self[key] = "token"


class QueueOnce(Task):
    __module__ = "celery_once.tasks"
    once, default_timeout = MappingProxyType({}), 60

    def get_key(self, args, kwargs):
        return str(kwargs.get("key", list(args)))

    def apply_async(self, args=None, kwargs=None, **options):
        if (key := self.get_key(args, kwargs or {})) in self.once_backend:
            return EagerResult(None, None, states.REJECTED)
        self.once_backend[key] = "token"
        return super().apply_async(args, kwargs, **options)

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        self.once_backend.clear_lock(self.get_key(args, kwargs))


class Singleton(Task):
    __module__ = "celery_singleton.singleton"
    lock_expiry, singleton_config = None, SimpleNamespace(lock_expiry=None)

    def generate_lock(self, name, args, kwargs):
        return str(kwargs.get("key", list(args)))

    def apply_async(self, args=None, kwargs=None, **options):
        id_ = uuid()
        holder = self.singleton_backend.setdefault(self.generate_lock(self.name, args, kwargs or {}), id_)
        return super().apply_async(args, kwargs, id_, **options) if holder == id_ else self.AsyncResult(holder)

    def aquire_lock(self, lock, task_id):
        return self.singleton_backend.setdefault(lock, task_id) == task_id

    def on_success(self, retval, task_id, args, kwargs):
        self.singleton_backend.unlock(self.generate_lock(self.name, args, kwargs))


@pytest.fixture
def locks(monkeypatch):
    monkeypatch.setattr(signals.task_dead, "receivers", [*signals.task_dead.receivers])
    return Locks()


@pytest.fixture
def single(app, locks):
    return app.task(name="single", base=Singleton, singleton_backend=locks)(lambda *args, key=None: args)


@pytest.fixture
def once(app, locks):
    return app.task(name="once", base=QueueOnce, once_backend=locks)(lambda *args, key=None: args)


@pytest.fixture(params=["once", "single"])
def locking(request):
    return request.getfixturevalue(request.param)


def test_a_committed_call_keeps_its_lock_until_it_has_run(locking, locks):
    with transaction.atomic():
        locking.delay(1)
    locking.delay(1)
    assert (list(locks), locks.expiries, len(run_all())) == (["[1]"], {}, 1)
    assert not locks


def test_a_rollback_frees_only_the_locks_that_it_has_taken(locking, locks):
    locking.delay(1)
    with transaction.atomic():
        locking.delay(2)
        with transaction.atomic():
            locking.delay(1), locking.delay(2), locking.delay(3)
            transaction.set_rollback(True)
        assert list(locks) == ["[1]", "[2]"]
        transaction.set_rollback(True)
    assert list(locks) == ["[1]"]


def test_a_rollback_leaves_a_singleton_lock_that_another_call_has_taken_since(single, locks):
    with transaction.atomic():
        single.delay(1)
        locks["[1]"] = "a later call"
        transaction.set_rollback(True)
    assert locks == {"[1]": "a later call"}


def test_a_savepoint_that_is_rolled_back_by_hand_frees_the_lock_at_the_commit(locking, locks):
    with transaction.atomic():
        savepoint = connection.savepoint()
        locking.delay(1)
        transaction.savepoint_rollback(savepoint)
    assert not locks


def test_a_connection_that_is_closed_frees_the_lock(locking, locks):
    with transaction.atomic():
        locking.delay(1)
        connection.close()
    assert not locks


def test_a_connection_that_dies_frees_the_locks(locking, locks, other_session):
    with pytest.raises(OperationalError), transaction.atomic():
        locking.delay(1)
        other_session.cursor().execute(
            "SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid]
        )
    assert not locks


def test_a_chain_whose_later_enqueue_fails_frees_the_lock(locking, locks, echo):
    with pytest.raises(TypeError, match="is a complex"):
        chain(locking.si(1), echo.si(1j)).delay()
    assert not locks


def test_an_enqueue_that_fails_frees_the_lock_of_celery_once(once, locks):
    with pytest.raises(TypeError, match="is a complex"):
        once.delay(1j)
    assert not locks


def test_the_steps_of_a_canceled_chain_free_no_lock(locking, locks, app, either_backend):
    locking.apply_async([1], countdown=500)
    chain(app.task(name="stop")(lambda: mock.Mock(side_effect=Ignore)()).si(), locking.si(1)).delay()
    run_all()
    assert list(locks) == ["[1]"]


def test_an_error_while_the_lock_is_taken_does_not_free_it(once, locks, echo, monkeypatch):
    once.apply_async([1], countdown=500)
    monkeypatch.setattr(Locks, "raise_or_lock", mock.Mock(side_effect=ConnectionError))
    step = chain(echo.si(), once.si(1)).delay()
    run_all(raise_errors=False)
    assert (step.state, list(locks)) == ("FAILURE", ["[1]"])


def test_an_atomic_step_is_not_stopped_by_its_own_lock(app, locks, echo):
    function = mock.Mock(side_effect=[Snooze(0), "done"])
    options = {"base": QueueOnce, "once_backend": locks, "dhara": {"atomic": True}}
    step = chain(echo.si(), app.task(name="atomic", **options)(lambda number: function()).si(1)).delay()
    run_all(include_scheduled=True)
    assert (step.get(), locks) == ("done", {})


def test_a_revoked_retry_frees_the_lock_whose_key_is_an_earlier_result(app, locks, echo):
    task = app.task(name="later", base=Singleton, singleton_backend=locks, bind=True)(lambda self, key: self.retry())
    step = chain(echo.si(7), task.s()).delay()
    run_all(raise_errors=False)
    assert list(locks) == ["[7]"]
    step.revoke()
    assert not locks


def test_a_call_that_has_expired_frees_its_lock(locking, locks):
    result = locking.apply_async([1], expires=-1)
    run_all()
    assert (result.state, locks) == ("REVOKED", {})


def test_a_later_step_takes_its_lock_when_it_starts(locking, locks, echo, monkeypatch):
    monkeypatch.setattr(locking, "run", lambda *args: [*locks])
    results = [chain(echo.si(number), locking.s(), locking.si(1)).delay() for number in (1, 2)]
    assert not locks
    run_all()
    assert [(each.parent.get(), each.get()) for each in results] == [(["[1]"], ["[1]"]), (["[2]"], ["[1]"])]
    assert not locks


def test_chains_that_share_a_locked_step_keep_their_own_order(locking, echo):
    first, second = (chain(echo.si().set(countdown=each), locking.si(1), echo.si()).delay() for each in (0, 600))
    run_all()
    assert (first.state, second.state) == ("SUCCESS", "PENDING")


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_later_step_neither_runs_nor_frees_the_lock_of_another_call(locking, locks, echo, is_revoked):
    locking.apply_async([7], countdown=500)
    step = chain(echo.si(7), locking.si(7)).delay()
    if is_revoked:
        step.revoke()
    run_all()
    assert (step.state, list(locks)) == ("REVOKED", ["[7]"])


def test_an_entry_of_beat_skips_its_slots_while_a_task_with_a_lock_waits(app, locking, echo):
    app.conf.beat_schedule = {task.name: {"task": task.name, "schedule": 60} for task in (locking, echo)}
    assert _loading.load() == []
    assert [_state.declared.schedules[task.name][0].overlaps for task in (locking, echo)] == [False, True]


def test_a_task_that_a_stopping_worker_has_cut_off_frees_its_lock(once, locks, monkeypatch):
    monkeypatch.setattr(once, "run", mock.Mock(side_effect=TaskInterrupted))
    monkeypatch.setattr(once, "after_return", mock.Mock())
    result = once.delay(1)
    run_all(raise_errors=False)
    assert (result.state, locks) == ("FAILURE", {})


def test_a_singleton_lock_without_expiry_gets_a_temporary_one_until_the_commit(single, locks):
    with transaction.atomic():
        single.delay(1)
        assert locks.expiries == {"[1]": UNCOMMITTED_SECONDS}
    single.lock_expiry = 5
    with transaction.atomic():
        single.delay(2)
        assert locks.expiries == {}


def test_a_singleton_takes_over_the_lock_of_a_task_that_has_ended_but_not_of_an_unknown_one(single, locks):
    ended = single.delay(1)
    Row.objects.update(state="CANCELED", finished_at=Now())  # no signal is sent
    locks["[2]"] = "celery's"
    assert single.delay(1) != ended
    assert single.delay(2) == "celery's"


def test_a_dead_task_frees_a_singleton_lock_but_leaves_a_once_lock_to_the_library(single, once, locks):
    def fail(*args):
        raise OSError

    single.run = once.run = fail
    once.after_return = lambda *args: locks.update({"[2]": "of a later call"})
    single.delay(1), once.delay(2)
    run_all(raise_errors=False)
    assert locks == {"[2]": "of a later call"}


def a_scheduled_task(task):
    schedules.set("tick", 60, task.native.bind(1))
    fire_all("tick", until=60)
    return Row.objects.latest("enqueued_at").id


def test_a_scheduled_task_holds_the_lock_while_it_runs(locking, locks, monkeypatch):
    monkeypatch.setattr(locking, "run", lambda *args: [*locks])
    task = a_scheduled_task(locking)
    run_all()
    assert (Row.objects.get(id=task).result, locks) == (["[1]"], {})


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_scheduled_task_neither_runs_nor_frees_the_lock_of_another_call(locking, locks, is_revoked):
    locking.apply_async([1], countdown=600)
    task = a_scheduled_task(locking)
    if is_revoked:
        locking.app.control.revoke(str(task))
    run_all()
    assert (Row.objects.get(id=task).state, [*locks]) == ("CANCELED", ["[1]"])


def test_a_scheduled_task_that_was_lost_before_its_start_still_needs_the_lock(locking, locks):
    locking.apply_async([1], countdown=600)
    Row.objects.filter(id=(task := a_scheduled_task(locking))).update(interrupted=1)
    run_all()
    assert (Row.objects.get(id=task).state, [*locks]) == ("CANCELED", ["[1]"])


def test_a_scheduled_task_is_not_stopped_by_its_own_lock(locking, monkeypatch):
    monkeypatch.setattr(locking, "run", mock.Mock(side_effect=[Snooze(0), "done"]))
    task = a_scheduled_task(locking)
    run_all(include_scheduled=True)
    assert Row.objects.get(id=task).result == "done"


def test_a_scheduled_task_takes_its_lock_after_task_prerun(once, locks, monkeypatch):
    tenants = ["public"]
    celery_signals.task_prerun.connect(lambda **named: tenants.append("acme"))
    monkeypatch.setattr(once, "get_key", lambda args, kwargs: tenants[-1])
    monkeypatch.setattr(once, "run", lambda *args: [*locks])
    task = a_scheduled_task(once)
    run_all()
    assert (Row.objects.get(id=task).result, locks) == (["acme"], {})


def test_a_dropped_first_step_drops_the_rest_of_its_flow(locking, echo):
    def start():
        return [(locking.si(1) | echo.si()).delay(), chord([locking.si(2), locking.si(3)], echo.si()).delay()]

    first, second = start(), start()
    assert len(run_all()) == 5
    assert [each.state for each in (*first, *second)] == ["SUCCESS", "SUCCESS", "REJECTED", "REJECTED"]


def test_a_task_whose_replacement_is_dropped_is_revoked(app, locking):
    locking.apply_async([1], countdown=500)
    result = app.task(name="swap", bind=True)(lambda self: self.replace(locking.si(1))).delay()
    run_all()
    assert result.state == "REVOKED"


@pytest.mark.parametrize(("is_atomic", "finished"), [(False, [3]), (True, [])])
def test_a_task_whose_replacement_loses_a_member_is_revoked(app, locking, echo, is_atomic, finished):
    locking.apply_async([1], countdown=500)
    options = {"name": "swap", "bind": True, "dhara": {"atomic": is_atomic}}
    result = app.task(**options)(lambda self: self.replace(group(locking.si(1), echo.si(3)))).delay()
    run_all()
    assert result.state == "REVOKED"
    assert [row.payload["args"][0] for row in Row.objects.filter(state="COMPLETED")] == finished


def test_the_body_of_an_empty_chord_frees_the_lock_that_it_has_taken(locking, locks):
    result = chord([], locking.s()).delay()
    run_all()
    assert (result.state, locks) == ("SUCCESS", {})


def test_an_atomic_singleton_that_cancels_itself_frees_its_lock(app, locks):
    options = {"base": Singleton, "singleton_backend": locks, "dhara": {"atomic": True}}
    task = a_scheduled_task(app.task(name="atomic", **options)(lambda number: mock.Mock(side_effect=Ignore)()))
    run_all()
    assert (Row.objects.get(id=task).state, locks) == ("CANCELED", {})


def test_an_interrupted_atomic_singleton_respects_the_lock_of_another_call(app, locks):
    task = app.task(name="atomic", base=Singleton, singleton_backend=locks, dhara={"atomic": True})(lambda number: 1)
    task.apply_async([1], countdown=500)
    Row.objects.filter(id=(scheduled := a_scheduled_task(task))).update(interrupted=1)
    run_all()
    assert (Row.objects.get(id=scheduled).state, [*locks]) == ("CANCELED", ["[1]"])


def test_a_call_that_is_put_off_behind_the_lock_is_not_a_duplicate(app, locks, echo):
    class Later(Task):
        def apply_async(self, args=None, kwargs=None, task_id=None, **options):
            transaction.on_commit(lambda: Task.apply_async(self, args, kwargs, task_id, **options))
            return self.AsyncResult(task_id)

    base = type("Both", (Singleton, Later), {})
    task = app.task(name="both", base=base, singleton_backend=locks)(lambda number: number)
    result = chain(task.si(1), echo.s()).delay()
    run_all()
    assert (result.state, locks) == ("SUCCESS", {})


def test_a_unique_call_leaves_the_lock_to_the_scheduled_task_that_it_joins(app, locks):
    task = app.task(name="unique", base=QueueOnce, once_backend=locks, dhara={"unique": Unique(compare="none")})(
        lambda number: 1
    )
    scheduled = a_scheduled_task(task)
    assert task.delay(1).enqueued.duplicate
    run_all()
    assert (Row.objects.get(id=scheduled).state, locks) == ("COMPLETED", {})


def test_an_atomic_step_waits_for_its_countdown_once(app, locks, echo):
    options = {"base": QueueOnce, "once_backend": locks, "dhara": {"atomic": True}, "bind": True}
    task = app.task(name="atomic", **options)(lambda self: self.request.delivery_info["redelivered"])
    step = chain(echo.si(), task.si().set(countdown=60)).delay()
    run_all()
    Row.objects.filter(state="PENDING").update(run_at=Now())
    run_all()
    assert (step.state, step.result) == ("SUCCESS", False)


def test_the_lock_of_a_canceled_task_is_looked_for_in_its_own_schema(once, locks, monkeypatch):
    default = connections["default"]
    monkeypatch.setattr(default, "tenant", "acme", raising=False)
    monkeypatch.setattr(default, "set_tenant", partial(setattr, default, "tenant"), raising=False)
    monkeypatch.setattr(once, "get_tenant_for_schema", str, raising=False)
    monkeypatch.setattr(once, "get_key", lambda args, kwargs: default.tenant)
    result = once.apply_async(headers={"_schema_name": "acme"})
    default.tenant = "beta"
    once.apply_async(headers={"_schema_name": "beta"})
    result.revoke()
    assert (list(locks), default.tenant) == (["beta"], "beta")


def test_a_canceled_task_whose_lock_has_timed_out_leaves_the_lock_of_a_later_call(once, locks):
    result = once.delay(1)
    Row.objects.update(enqueued_at=Now() - timedelta(seconds=once.default_timeout))
    locks["[1]"] = "of a later call"
    result.revoke()
    assert locks == {"[1]": "of a later call"}


@pytest.mark.parametrize("timeout", [None, 0, "60"])
def test_a_canceled_task_frees_a_lock_with_an_unusual_timeout(once, locks, timeout):
    once.once = {"timeout": timeout}
    once.delay(1).revoke()
    assert not locks
