"""Unique tasks together with expiry, retries, pruning and isolation levels."""

from datetime import timedelta

import pytest
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from django_dhara import Limit, Retry, Unique, cancel, enqueue_many, revive, task
from django_dhara.database import sql
from django_dhara.encoding.ids import to_task_id
from django_dhara.errors import Discard, IsolationError
from django_dhara.maintenance import pruner
from django_dhara.models import Task, UniqueKey, UniqueStart
from django_dhara.operate.tasks import change
from django_dhara.states import REPLACED
from django_dhara.testing import run_all, run_one
from tests.app.tasks import add
from tests.support.polling import TIMEOUT
from tests.support.rows import ago

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
WRITTEN = []


@task(unique=Unique("product"))
def index(product):
    return product


def write(version, failure):
    if failure and (version, "failed") not in WRITTEN:
        WRITTEN.append((version, "failed"))
        raise Retry(after=3600) if failure == "retry" else Discard("no")
    WRITTEN.append(version)


@task(unique=Unique("product", replace=True), limits=Limit(1, per="product"))
def export(product, version=0, failure=""):
    write(version, failure)


@task(unique=Unique("product", replace=True))
async def aexport(product, version=0, failure=""):
    write(version, failure)


@pytest.fixture(autouse=True)
def _nothing_is_written():
    WRITTEN.clear()


@pytest.fixture(params=["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"])
def any_backend(request, db, settings):
    settings.TASKS = {"default": {"BACKEND": request.param, "QUEUES": []}}


def expiry(result):
    """Whole minutes until the task expires."""
    backend = result.task.get_backend()
    found = backend.memory.find(result.id) if hasattr(backend, "memory") else Task.objects.get(id=result.id)
    return found.expires_at and round((found.expires_at - timezone.now()) / MINUTE)


@pytest.mark.parametrize("function", [index, export], ids=["", "replace"])
@pytest.mark.parametrize("in_one_bulk", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "minutes"),
    [(MINUTE, None, None), (None, MINUTE, None), (MINUTE, HOUR, 60), (HOUR, MINUTE, 60), (MINUTE, "a time", 60)],
)
def test_a_duplicate_keeps_the_later_expiry_or_none_if_either_call_has_none(
    any_backend, function, in_one_bulk, first, second, minutes
):
    second = timezone.now() + HOUR if second == "a time" else second
    calls = [function.using(expires=expires).bind(7) for expires in (first, second)]
    one, other = enqueue_many(calls) if in_one_bulk else [enqueue_many([call])[0] for call in calls]
    assert (one.id, expiry(one)) == (other.id, minutes)


@pytest.mark.parametrize("in_one_bulk", [False, True])
@pytest.mark.parametrize(
    ("function", "first", "second", "minutes"),
    [
        (index, DAY, None, 0),
        (index, None, DAY, 0),
        (index, DAY, "a time", 60),
        (index, HOUR, DAY, 60),
        (export, HOUR, DAY, 1440),
        (export, None, HOUR, 60),
        (export, DAY, None, 0),
    ],
)
def test_the_earlier_start_wins_unless_the_call_replaces(any_backend, function, in_one_bulk, first, second, minutes):
    now = timezone.now()
    calls = [function.using(run_after=now + HOUR if each == "a time" else each).bind(7) for each in (first, second)]
    one, other = enqueue_many(calls) if in_one_bulk else [enqueue_many([call])[0] for call in calls]
    backend = one.task.get_backend()
    found = backend.memory.find(one.id) if hasattr(backend, "memory") else Task.objects.get()
    assert (one.id, (found.run_at - now + MINUTE) // (10 * MINUTE) * 10) == (other.id, minutes)


def test_workers_are_woken_only_if_the_task_is_due_sooner(commits, monkeypatch):
    woken = []
    monkeypatch.setattr("django_dhara.tasks.backends.wake", lambda *arguments: woken.append(arguments[-1]))
    index.using(run_after=DAY, queue_name="mail").enqueue(7)
    index.enqueue(7), index.enqueue(7)
    assert woken == ["mail"]


@task(unique=Unique(compare="all"), takes_context=True)
def compares_all(context, product, language="en", *more, **named):
    pass


@task(unique=Unique(), takes_context=True)
def takes_nothing(context):
    pass


def test_all_arguments_are_compared_however_they_are_passed(any_backend):
    bind = compares_all.bind
    calls = [bind(1), bind(2), bind(1, "de"), bind(1, "en", 3), bind(1, a=HOUR, b=2), bind(1, a=DAY, b=2)]
    assert not any(result.duplicate for result in enqueue_many(calls))
    equal_calls = [bind(product=1, language="en"), bind(1, "en", 3), bind(1, b=2, a=HOUR)]
    assert all(result.duplicate for result in enqueue_many(equal_calls))


def test_a_function_without_parameters_needs_no_choice(any_backend):
    assert takes_nothing.enqueue().id == takes_nothing.enqueue().id


def test_a_key_lives_as_long_as_its_task_waits(db):
    waiting = index.using(run_after=timezone.now() + 30 * DAY).enqueue(7)
    cancel(index.enqueue(8))
    UniqueKey.objects.update(expires_at=ago(1))
    assert pruner.prune_keys(sql.on("default")) == 2
    assert [str(key.task_id) for key in UniqueKey.objects.all()] == [waiting.id]
    assert pruner.prune_keys(sql.on("default")) == 0
    assert index.enqueue(7).id == waiting.id


@pytest.mark.parametrize("function", [export, aexport], ids=["plain", "async"])
@pytest.mark.parametrize("is_a_third_waiting", [False, True])
def test_a_retry_does_not_run_with_old_arguments_after_a_newer_call_has_started(
    any_backend, function, is_a_third_waiting
):
    first = function.enqueue(7, version=1, failure="retry")
    run_one()
    function.enqueue(7, version=2)
    run_one()
    if is_a_third_waiting:
        function.using(run_after=DAY).enqueue(7, version=3)
    run_all(include_scheduled=True)
    first.refresh()
    assert (first.state, first.reason) == ("CANCELED", REPLACED)
    assert WRITTEN == [(1, "failed"), 2, *[3] * is_a_third_waiting]  # noqa: SIM300


def test_a_retry_runs_while_the_newer_call_has_not_started(any_backend):
    export.enqueue(7, version=1, failure="retry")
    run_one()
    export.using(run_after=DAY).enqueue(7, version=2)
    export.enqueue(8, version="of another product")
    run_all(include_scheduled=True)
    assert WRITTEN[1:] == ["of another product", 1, 2]


def test_a_revived_task_stays_replaced_after_the_newer_one_was_pruned_but_a_copy_runs(db):
    first = export.enqueue(7, version=1, failure="discard")
    run_one(raise_errors=False)
    newer = export.enqueue(7, version=2)
    run_one()
    change("delete", [to_task_id(newer)], database="default")
    revive(first)
    assert run_one().reason == REPLACED
    change("copy", [to_task_id(first)], database="default")
    run_one()
    assert WRITTEN[1:] == [2, 1]


def test_a_copy_does_not_cancel_a_newer_call(db):
    first = export.enqueue(7, version=1, failure="discard")
    run_one(raise_errors=False)
    export.using(run_after=HOUR).enqueue(7, version=2)
    change("copy", [to_task_id(first)], database="default")
    run_all(include_scheduled=True)
    assert WRITTEN[1:] == [1, 2]


def test_the_calls_of_a_bulk_do_not_replace_those_with_other_keys(db):
    first, _ = enqueue_many([aexport.bind(7, "of 7"), aexport.bind(8, "of 8")])
    Task.objects.filter(id=first.id).update(priority=-1)
    run_all()
    assert WRITTEN == ["of 8", "of 7"]


def test_recorded_starts_are_pruned(db):
    export.enqueue(7)
    run_one()
    assert pruner.prune_keys(sql.on("default")) == 0
    UniqueStart.objects.update(kept_until=ago(1))
    assert (pruner.prune_keys(sql.on("default")), UniqueStart.objects.count()) == (1, 0)


def take_the_key(upstream):
    index.enqueue(7)


def delete_the_upstream(upstream):
    change("delete", [to_task_id(upstream)], database="default")


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize(
    ("meanwhile", "enqueue"),
    [(take_the_key, take_the_key), (delete_the_upstream, lambda upstream: add.using(after=upstream).enqueue(1))],
    ids=["unique", "after"],
)
def test_a_conflict_above_read_committed_raises_an_isolation_error(callers, level, meanwhile, enqueue):
    [other], upstream = callers(1), add.enqueue(1)
    run_all()
    with pytest.raises(IsolationError, match="retry the whole transaction") as caught, transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        assert Task.objects.count() == 1
        other.start(meanwhile, upstream).result(TIMEOUT)
        enqueue(upstream)
    assert isinstance(caught.value, OperationalError)
