"""Retries, hooks and results of tasks that have rows."""

from contextlib import suppress
from json import JSONDecodeError

import pytest
from django.db import transaction

from django_dhara.contrib.celery import Task, exceptions, signals
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.errors import NotCommitted
from django_dhara.models import Attempt
from django_dhara.models import Task as Row
from django_dhara.testing import run_all, run_one

pytestmark = pytest.mark.django_db


def raising(error):
    def function():
        raise error

    return function


@pytest.mark.parametrize(("error", "runs"), [(OSError, 4), (ValueError, 1), (PermissionError, 1)])
def test_three_retries_are_four_attempts_with_the_functions_own_error(app, error, runs):
    result = app.task(autoretry_for=[OSError], dont_autoretry_for=[PermissionError])(raising(error("a\nb"))).delay()
    run_all(include_scheduled=True)
    assert [each.error_class for each in Attempt.objects.all()] == [f"builtins.{error.__name__}"] * runs
    assert (Row.objects.get().max_attempts, result.state) == (4, "FAILURE")
    with pytest.raises(error, match=r"^a\nb$"):
        result.get()


@pytest.mark.parametrize(
    ("options", "delays"),
    [
        ({}, [180, 180]),
        ({"retry_kwargs": {"countdown": 50}}, [50]),
        ({"retry_backoff": 100, "retry_jitter": False, "retry_backoff_max": 300}, [100, 200, 300]),
    ],
)
def test_a_retry_waits_as_in_celery(app, options, delays):
    result = app.task(autoretry_for=[OSError], **options)(raising(OSError)).delay()
    for delay in delays:
        run_one()
        assert round((Row.objects.get().run_at - Attempt.objects.latest("id").ended_at).total_seconds()) == delay
        assert result.state == "RETRY"
        Row.objects.update(run_at=result.native.enqueued_at)


@pytest.mark.parametrize("changes", [{"max_retries": 5}, {"kwargs": {"page": 2}, "max_retries": 5}])
def test_a_retry_that_its_row_cannot_hold_keeps_id_queue_and_chain(app, echo, changes):
    seen = []

    @app.task(bind=True, max_retries=1)
    def fetch(self, page=1):
        seen.append((self.request.retries, self.request.id, self.request.delivery_info["routing_key"]))
        return page if self.request.retries == 5 else self.retry(countdown=0, **changes)

    result = (fetch.s().set(queue="slow", time_limit=9) | echo.s()).delay()
    run_all()
    assert seen == [(number, result.parent.id, "slow") for number in range(6)]
    assert {row.timeout for row in Row.objects.filter(queue="slow")} == {9}
    assert result.get() == result.parent.get() == (2 if "kwargs" in changes else 1)


def test_a_retry_happens_although_the_function_catches_it(app):
    @app.task(bind=True)
    def careless(self):
        with suppress(Exception):
            self.retry(countdown=0)
        return self.request.retries

    result = careless.delay()
    run_all()
    assert result.get() == 3


def test_a_failing_hook_or_receiver_does_not_change_the_outcome(app, caplog):
    class Broken(Task):
        def on_success(self, *args):
            raise OSError

    signals.task_prerun.connect(lambda **named: 1 / 0)
    result = app.task(base=Broken)(lambda: 7).delay()
    run_all()
    assert result.get() == 7
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [ZeroDivisionError, OSError]


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (exceptions.Ignore(), "CANCELED"),
        (exceptions.Reject("no"), "DEAD"),
        (exceptions.Reject(requeue=True), "PENDING"),
    ],
)
def test_a_function_can_ignore_and_reject_its_task(app, error, state):
    app.task(acks_late=True)(raising(error)).delay()
    assert run_one().state == state


def test_an_exception_that_cannot_be_built_again_is_named(app):
    result = app.task(raising(JSONDecodeError("bad", "", 0))).delay()
    run_all()
    with pytest.raises(exceptions.TaskError, match="JSONDecodeError: bad"):
        result.get()


@pytest.mark.parametrize("unknown", ["nothing", "", None, "a\0b", "0198c1a2-0000-7000-8000-000000000000"])
def test_an_unknown_id_is_pending(app, unknown):
    app.control.revoke(unknown)
    assert (AsyncResult(unknown).state, AsyncResult(unknown).result) == ("PENDING", None)
    with pytest.raises(exceptions.TimeoutError, match="it is unknown"):
        AsyncResult(unknown).get(timeout=0.001)


def test_a_wait_in_the_transaction_of_the_enqueue_raises_at_once(echo):
    with transaction.atomic(), pytest.raises(NotCommitted):
        echo.delay().get(timeout=30)


def test_a_task_is_revoked_and_forgotten_by_the_callers_id(app, echo, django_capture_on_commit_callbacks):
    heard = []
    signals.task_revoked.connect(lambda request, expired, **named: heard.append((request.id, expired)))
    result = echo.apply_async(task_id="mine")
    with django_capture_on_commit_callbacks(execute=True):
        app.control.revoke(["mine"])
    assert (run_all(), result.state, heard) == ([], "REVOKED", [("mine", False)])
    result.forget()
    assert not Row.objects.exists()


@pytest.mark.parametrize("terminate", [False, True])
def test_only_terminate_stops_a_running_task(app, terminate):
    app.task(bind=True)(lambda self: app.control.revoke(self.request.id, terminate=terminate)).delay()
    run_all()
    assert bool(Row.objects.get().cancel_requested_at) is terminate


@pytest.mark.parametrize("items", [["a", "b", "c"], ["a", "a"]])
def test_each_retry_without_an_exception_is_a_further_run(app, echo, either_backend, items):
    sent = []

    @app.task(bind=True)
    def send(self, mails):
        for mail in mails:
            sent.append(mail) if self.request.retries else self.retry([[mail]], countdown=0, throw=False)
        return len(mails)

    result = (send.s(items) | echo.s()).delay()
    run_all()
    assert (sent, result.get()) == (items, 1)


def test_a_function_that_catches_its_retry_and_asks_again_runs_once_more(app):
    runs = []

    @app.task(bind=True, max_retries=1)
    def careless(self):
        runs.append(self.request.retries)
        try:
            raise self.retry(countdown=0)
        except Exception as error:
            raise self.retry(exc=error, countdown=0) from error

    careless.delay()
    run_all()
    assert runs == [0, 1]


@pytest.mark.parametrize(
    ("args", "kwargs", "changes", "expected"),
    [
        ([1, 2], {}, {"kwargs": {"first": 7}}, [7, 2, [], None]),
        ([1, 2, 3], {}, {"kwargs": {"second": 7, "label": "new"}}, [1, 7, [3], "new"]),
        ([], {"first": 1, "second": 2, "label": "kept"}, {"args": [7]}, [7, 2, [], "kept"]),
        ([1], {"second": 2, "label": "gone"}, {"args": [7, 8], "kwargs": {}}, [7, 8, [], None]),
    ],
)
def test_the_arguments_of_a_retry_replace_the_old_ones_however_those_were_passed(app, args, kwargs, changes, expected):
    @app.task(bind=True)
    def change(self, first, second, *more, label=None):
        return (first, second, more, label) if self.request.retries else self.retry(countdown=0, **changes)

    result = change.apply_async(args, kwargs)
    run_all()
    assert result.get() == expected


def test_a_function_can_end_its_automatic_retries(app):
    @app.task(bind=True, autoretry_for=[Exception], max_retries=10, default_retry_delay=0)
    def give_up(self):
        raise OSError if self.request.retries < 2 else self.retry(exc=KeyError("last"), max_retries=0)

    result = give_up.delay()
    run_all()
    assert (Attempt.objects.count(), type(result.result)) == (3, KeyError)


def test_get_tells_its_callbacks(echo):
    heard, result = [], echo.delay(7)
    run_all()
    assert result.get(callback=lambda *pair: heard.append(pair), on_message=heard.append) == 7
    assert heard == [{"task_id": result.id, "status": "SUCCESS", "result": 7, "traceback": None}, (result.id, 7)]
