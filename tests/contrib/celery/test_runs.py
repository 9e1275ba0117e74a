"""Retries, hooks and results of tasks that have rows."""

from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from json import JSONDecodeError
from unittest import mock
from uuid import UUID

import pytest
import sentry_sdk
from django.core.exceptions import ValidationError
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_dhara import Limit, Rate, revive
from django_dhara.contrib.celery import Task, _lookup, _notes, exceptions, group, signals
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.contrib.sentry import listener
from django_dhara.database import sql
from django_dhara.errors import ChildDied, NotCommitted
from django_dhara.models import Attempt, Link
from django_dhara.models import Task as Row
from django_dhara.operate.transitions import revive_all
from django_dhara.run.stops import Stop
from django_dhara.telemetry import log_lines
from django_dhara.testing import run_all, run_one
from tests.agreement.cases.open_transactions import leave_open
from tests.support.admin import page_of
from tests.support.rows import a_task, ago
from tests.support.sentry import listening, tracing_to_memory
from tests.support.traces import a_request

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]


def raising(error):
    def function():
        raise error

    return function


@pytest.mark.parametrize(("error", "runs"), [(OSError, 4), (ValueError, 1), (PermissionError, 1)])
def test_three_retries_are_four_attempts_with_the_functions_own_error(app, error, runs):
    result = app.task(autoretry_for=[OSError], dont_autoretry_for=[PermissionError])(raising(error("a\nb"))).delay()
    run_all(include_scheduled=True, raise_errors=False)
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
        run_one(raise_errors=False)
        assert round((Row.objects.get().run_at - Attempt.objects.latest("id").ended_at).total_seconds()) == delay
        assert result.state == "RETRY"
        Row.objects.update(run_at=result.native.enqueued_at)


@pytest.mark.parametrize("changes", [{"max_retries": 5}, {"kwargs": {"page": 2}, "max_retries": 5}])
def test_a_retry_in_a_new_row_keeps_its_id_queue_and_chain(app, echo, changes):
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


NOON = datetime(2026, 6, 30, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (1, True),
        (1, 1.0),
        (10, Decimal("10.00")),
        (Decimal(10), Decimal("10.00")),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        (NOON, NOON.astimezone(timezone(timedelta(hours=14)))),
    ],
)
def test_a_retry_gets_new_arguments_that_are_equal_to_the_old_ones(app, first, second):
    fetch = app.task(bind=True)(
        lambda self, value: str(value) if self.request.retries else self.retry([second], countdown=0)
    )
    result = fetch.delay(first)
    run_all()
    assert result.get() == str(second)


def test_a_retry_keeps_its_row_if_its_arguments_are_the_same(app):
    fetch = app.task(bind=True)(lambda self, **values: self.request.retries or self.retry(countdown=0))
    result = fetch.delay(when=NOON, by={"bb": Decimal(1), "a": [1.5]})
    run_all()
    assert (result.get(), Row.objects.count()) == (1, 1)


def test_changes_after_the_call_of_retry_do_not_reach_the_retry(app):
    @app.task(bind=True)
    def fetch(self, pages):
        if self.request.retries:
            return pages
        try:
            raise self.retry(countdown=0)
        finally:
            pages.clear()

    result = fetch.delay([1, 2])
    run_all()
    assert result.get() == [1, 2]


def test_max_retries_exceeded_has_the_arguments_of_the_refused_retry(app):
    @app.task(bind=True, max_retries=0)
    def fetch(self, page, size=None):
        with pytest.raises(exceptions.MaxRetriesExceededError) as caught:
            self.retry([page + 1], {"size": 2})
        return caught.value.task_args, caught.value.task_kwargs

    result = fetch.delay(1)
    run_all()
    assert result.get() == [[2], {"size": 2}]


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
    assert run_one(raise_errors=False).state == state


def test_an_exception_that_cannot_be_rebuilt_becomes_a_task_error_with_its_name(app):
    result = app.task(raising(JSONDecodeError("bad", "", 0))).delay()
    run_all(raise_errors=False)
    with pytest.raises(exceptions.TaskError, match="JSONDecodeError: bad"):
        result.get()


@pytest.mark.parametrize("unknown", ["nothing", "", None, "a\0b", "0198c1a2-0000-7000-8000-000000000000"])
def test_an_unknown_id_is_pending(app, unknown):
    app.control.revoke(unknown)
    assert (AsyncResult(unknown).state, AsyncResult(unknown).result) == ("PENDING", None)
    with pytest.raises(exceptions.TimeoutError, match="Its state is unknown"):
        AsyncResult(unknown).get(timeout=0.001)


@pytest.mark.parametrize("timeout", [None, 30])
def test_a_wait_in_the_transaction_of_the_enqueue_raises_at_once(echo, timeout):
    with transaction.atomic(), pytest.raises(NotCommitted) as raised:
        echo.delay().get(timeout=timeout)
    assert isinstance(raised.value, exceptions.TimeoutError) == bool(timeout)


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


@pytest.mark.parametrize("ending", ["return", "retry", "replace"])
def test_nothing_follows_a_terminated_task_that_runs_to_its_end(app, echo, ending):
    @app.task(bind=True)
    def export(self, page=1):
        app.control.revoke(self.request.id, terminate=True)
        if ending != "return":
            _notes.get_run(self.request.dhara).stop_reasons |= {Stop.CANCELED}  # as a worker does on that command
            raise self.retry(kwargs={"page": 2}) if ending == "retry" else self.replace(echo.si(1))

    results = [(export.si() | echo.si(2)).delay(), ((export.si() | export.si()) | echo.si(2)).delay()]
    results += [(group([export.si()]) | echo.si(2)).delay(), export.apply_async(link=echo.si(2))]
    assert len(run_all(include_scheduled=True)) == len(results)
    assert [result.state for result in results] == [*["REVOKED"] * 3, "SUCCESS" if ending == "return" else "REVOKED"]


def test_revoking_an_eager_result_cancels_nothing(echo):
    waiting = echo.apply_async(task_id="mine")
    (eager := echo.apply(task_id="mine")).revoke()
    assert (waiting.state, eager.state) == ("PENDING", "REVOKED")
    with pytest.raises(exceptions.TaskRevokedError):
        eager.get()


def test_a_task_that_starts_while_it_is_being_revoked_is_not_canceled(echo, monkeypatch):
    result = echo.delay()

    def start_after_the_read(row):
        Row.objects.all().delete()
        a_task("RUNNING", id=row.id, attempted_at=ago(0))
        return False

    monkeypatch.setattr(_lookup, "has_started", start_after_the_read)
    result.revoke()
    assert Row.objects.values_list("state", "cancel_requested_at").get() == ("RUNNING", None)


def test_a_pruned_replacement_does_not_keep_other_tasks_from_being_revoked(app, echo):
    replaced = app.task(bind=True)(lambda self: self.replace(echo.s())).delay()
    run_all()
    Link.objects.all().delete()
    assert Row.objects.filter(function=echo.name).delete()[0]
    waiting = echo.delay()
    app.control.revoke([replaced.id, waiting.id])
    assert waiting.state == "REVOKED"


def test_forgetting_works_on_every_backend(echo, either_backend):
    result = echo.delay()
    run_all()
    result.forget()
    assert not Row.objects.exists()


def test_forgetting_an_eager_result_deletes_nothing(echo):
    echo.apply_async(task_id="mine")
    run_all()
    echo.apply(task_id="mine").forget()
    assert Row.objects.exists()


@pytest.mark.parametrize("items", [["a", "b", "c"], ["a", "a"]])
def test_each_retry_with_throw_false_adds_one_run(app, echo, either_backend, items):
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
    run_all(raise_errors=False)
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
    run_all(raise_errors=False)
    assert (Attempt.objects.count(), type(result.result)) == (3, KeyError)


def test_get_calls_callback_and_on_message(echo):
    heard, result = [], echo.delay(7)
    run_all()
    assert result.get(callback=lambda *pair: heard.append(pair), on_message=heard.append) == 7
    assert heard == [{"task_id": result.id, "status": "SUCCESS", "result": 7, "traceback": None}, (result.id, 7)]


@pytest.mark.parametrize(
    "error",
    [
        KeyError("k"),
        ValueError(),
        ValueError(""),
        ValueError(" padded "),
        OSError(2, "No such file"),
        LookupError("a", 1, {"zebra": 1, "b": datetime(2030, 1, 1)}),
        ValidationError({"name": ["required"]}),
    ],
    ids=repr,
)
def test_an_exception_keeps_its_arguments(app, error, either_backend):
    result = app.task(raising(error)).delay()
    run_all(raise_errors=False)
    assert (type(result.result), repr(result.result.args)) == (type(error), repr(error.args))


def test_the_arguments_of_an_earlier_exception_are_not_used_for_a_later_one(app):
    @app.task(bind=True, autoretry_for=[ValueError], max_retries=1, default_retry_delay=0)
    def twice(self):
        raise ValueError("second") if self.request.retries else ValueError(1, {2})

    result = twice.delay()
    run_one(raise_errors=False)
    assert result.result.args == (1, "{2}")
    run_all(raise_errors=False)
    assert result.result.args == ("second",)


@pytest.mark.parametrize("changes", [{}, {"queue": "other"}], ids=["same row", "new row"])
@pytest.mark.parametrize(("countdown", "state"), [(10, "SUCCESS"), (200, "REVOKED")])
def test_a_retry_expires_with_its_call(app, changes, countdown, state, travel):
    task = app.task(bind=True)(lambda self: self.request.retries or self.retry(countdown=countdown, **changes))
    result = task.apply_async(expires=100)
    run_all(raise_errors=False)
    travel(countdown)
    run_all()
    assert result.state == state


@pytest.fixture
def travel():
    def travel(seconds):
        for row in Row.objects.filter(finished_at=None):
            row.run_at -= timedelta(seconds=seconds)
            row.expires_at = row.expires_at and row.expires_at - timedelta(seconds=seconds)
            row.save()

    return travel


def test_a_revived_task_and_a_row_of_an_older_table_format_do_not_expire(app, travel):
    task = app.task(bind=True)(lambda self: self.request.retries or self.retry(countdown=200))
    revived, old = task.apply_async(expires=100), task.native.using(expires=100).enqueue()
    run_all(raise_errors=False)
    travel(200)
    run_all()
    assert (revived.state, AsyncResult(old.id).state) == ("REVOKED", "SUCCESS")
    revive(revived.native)
    run_all(include_scheduled=True)
    assert revived.get() == 1


def test_a_rejected_task_knows_that_it_was_delivered_before(app, echo):
    @app.task(bind=True, acks_late=True)
    def picky(self, seen=()):
        deliveries.append(self.request.delivery_info["redelivered"])
        if not deliveries[-1]:
            raise exceptions.Reject(requeue=True)

    deliveries = []
    picky.delay()
    run_all(include_scheduled=True)
    (echo.s() | picky.s().set(countdown=5)).delay()
    run_all(include_scheduled=True)
    assert deliveries == [False, True] * 2


@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_retry_of_a_redelivered_task_is_not_redelivered(app, either_backend, is_atomic):
    runs = []

    @app.task(bind=True, acks_late=True, dhara={"atomic": is_atomic})
    def charge(self):
        runs.append((self.request.retries, self.request.delivery_info["redelivered"]))
        if len(runs) < 5:
            raise exceptions.Reject(requeue=True) if len(runs) % 2 else self.retry(countdown=0)

    result = charge.delay()
    run_all(include_scheduled=True)
    assert (result.state, runs) == ("SUCCESS", [(0, False), (0, True), (1, False), (1, True), (2, False)])


def test_a_custom_state_is_kept_after_ignore(app, either_backend):
    @app.task(bind=True)
    def hand_off(self):
        self.update_state(state="WAITING", meta={"zebra": 1, "b": 2})
        raise exceptions.Ignore

    result = hand_off.delay()
    run_all()
    assert (result.state, list(result.info), result.ready()) == ("WAITING", ["zebra", "b"], False)
    with pytest.raises(exceptions.TaskRevokedError, match="Ignore"):
        result.get()


def test_revoking_an_ignored_task_ends_its_custom_state(app, either_backend):
    @app.task(bind=True)
    def hand_off(self):
        self.update_state(state="WAITING")
        raise exceptions.Ignore

    revoked, other = hand_off.delay(), hand_off.delay()
    run_all()
    revoked.revoke()
    assert (revoked.state, revoked.ready(), other.state) == ("REVOKED", True, "WAITING")


@pytest.mark.parametrize("use_tz", [True, False])
def test_an_eta_in_the_past_does_not_overtake_earlier_calls(app, either_backend, settings, use_tz):
    settings.USE_TZ, prices = use_tz, []
    set_price = app.task(name="set_price")(lambda price: prices.append(price))
    set_price.delay(10)
    set_price.apply_async([20], eta=datetime.now(UTC) - timedelta(minutes=5))
    set_price.apply_async([30], eta=datetime.now(UTC) + timedelta(minutes=5))
    run_all()
    assert prices == [10, 20]


def test_a_retry_in_a_new_row_keeps_its_shadow(app):
    @app.task(bind=True)
    def fetch(self, page):
        if page == 1:
            raise self.retry([2], countdown=0)
        return self.request.shadow

    result = fetch.apply_async([1], shadow="fetch:orders")
    run_all()
    assert result.get() == "fetch:orders"


def test_the_request_has_the_times_and_properties_of_the_call(app):
    names = ("eta", "expires", "time_limit", "soft_time_limit", "correlation_id", "ignore_result")
    look = app.task(bind=True, soft_time_limit=5)(lambda self: [*map(self.request.get, names), self.request.properties])
    eta, expires = datetime(2020, 1, 1, tzinfo=UTC), datetime(2090, 1, 1, tzinfo=UTC)
    plain, timed = look.delay(), look.apply_async(eta=eta, expires=expires, time_limit=9, app_id="shop")
    run_all()
    assert plain.get() == [None, None, None, 5, plain.id, False, {"correlation_id": plain.id, "priority": 0}]
    assert (timed.get()[:4], timed.get()[-1]["app_id"]) == ([eta.isoformat(), expires.isoformat(), 9, 5], "shop")


def test_reading_an_ignored_result_warns(echo):
    result = echo.apply_async([7], ignore_result=True)
    run_all()
    with pytest.warns(UserWarning, match="Celery returns None immediately"):
        assert (result.ignored, result.get()) == (True, 7)


def test_a_retry_does_not_show_the_state_that_the_failed_run_has_reported(app, either_backend):
    @app.task(bind=True, track_started=True)
    def upload(self):
        seen.append(result.state)
        self.update_state(state="PROGRESS", meta={"percent": 90})
        seen.append(result.state)
        if not self.request.retries:
            raise self.retry(countdown=0)

    seen, result = [], upload.delay()
    run_all(include_scheduled=True)
    assert seen == ["STARTED", "PROGRESS"] * 2


@pytest.mark.parametrize("shape", ["task", "chain", "group", "chord"])
def test_a_reported_state_lasts_while_the_replacement_runs(app, either_backend, shape):
    @app.task(bind=True)
    def export(self):
        self.update_state(state="PROGRESS", meta={"total": 2})
        flows = {"task": look.si(), "chain": look.si() | look.si(), "group": group(look.si(), look.si())}
        raise self.replace(flows.get(shape) or flows["group"] | look.si())

    look = app.task(name="look")(lambda: seen.append((result.state, result.info)))
    seen, result = [], export.delay()
    run_all()
    assert seen == [("PROGRESS", {"total": 2})] * {"task": 1, "chord": 3}.get(shape, 2)
    assert result.state == "SUCCESS"


def test_an_errback_sees_how_often_the_task_was_retried(app):
    seen = []
    errback = app.task(name="errback")(lambda request, error, traceback: seen.append(request.retries))
    app.task(autoretry_for=[OSError], max_retries=2)(raising(OSError())).apply_async(link_error=errback.s())
    run_all(include_scheduled=True, raise_errors=False)
    assert seen == [2]


def test_a_retry_warns_that_it_ignores_links(app, echo):
    task = app.task(autoretry_for=[OSError], retry_kwargs={"link_error": echo.s()})(raising(OSError()))
    with pytest.warns(UserWarning, match="ignores `link` and `link_error`"):
        task.apply()


@pytest.mark.parametrize("tracked", ["another task", "this task", "all"])
def test_reading_the_state_of_a_running_task_warns_without_track_started(app, tracked):
    def look():
        return running.ready(), warned.call_count, running.state

    app.conf.task_track_started, is_tracked = tracked == "all", tracked != "another task"
    app.task(name="another", track_started=True)(lambda: None)
    running = app.task(look, track_started=tracked == "this task").delay()
    with mock.patch.object(log_lines, "CELERY_STARTED_UNTRACKED") as line:
        warned = line.log_throttled
        run_all()
    assert (running.get(), warned.called) == ([False, 0, "STARTED"], not is_tracked)


@pytest.mark.parametrize(
    ("limit", "number", "seconds"), [("10/m", 10, 60), ("3/h", 3, 3600), (5, 5, 1), ("0.5/s", 1, 2), (" 7 / s", 7, 1)]
)
def test_rate_limit_is_added_to_the_tasks_own_limits(app, limit, number, seconds):
    own, rate = app.task(rate_limit=limit, dhara={"limits": Limit(2)})(lambda: None).native.limits
    assert (type(own), type(rate), rate.number, rate.seconds) == (Limit, Rate, number, seconds)


def test_a_task_can_opt_out_of_the_default_rate_limit(app, add, echo):
    app.conf.task_default_rate_limit, echo.rate_limit = "1/m", 0
    assert (len(add.native.limits), len(echo.native.limits)) == (1, 0)


def hide_all(function, payload):
    return {}


def test_the_arguments_of_an_exception_are_not_stored_if_arguments_are_redacted(app, settings):
    settings.DHARA = {"REDACT": f"{__name__}.hide_all"}
    login = app.task(lambda password: password.encode("ascii"))
    result = login.delay("hunter2é")
    run_all(raise_errors=False)
    assert "hunter2" not in f"{result.traceback} {result.native.progress}"
    assert "UnicodeEncodeError" in str(result.result)


def test_progress_that_looks_like_a_note_does_no_harm(app):
    @app.task(bind=True)
    def confuse(self):
        self.request.dhara.progress({"celery": {"attempt": 1, "error": "ValueError"}})
        raise ValueError("plain")

    result = confuse.delay()
    run_all(raise_errors=False)
    assert result.result.args == ("plain",)


@pytest.mark.parametrize(("throws", "is_expected"), [((LookupError,), True), (KeyError, True), ([OSError], False)])
def test_an_expected_error_is_a_failure_but_not_a_problem(app, caplog, admin_client, throws, is_expected):
    caplog.set_level("INFO")
    result = app.task(throws=throws)(lambda: {}["sold out"]).delay()
    run_all(raise_errors=False)
    assert (result.state, type(result.result)) == ("FAILURE", KeyError)
    events = [getattr(record, "dhara_event", "") for record in caplog.records]
    assert (events.count("run.failed"), "task.dead" in events) == (1, not is_expected)
    assert Row.objects.dead_letters().exists() != is_expected
    found = admin_client.get(reverse("admin:dhara_task_changelist"), {"q": "fingerprint:expected"})
    assert (result.id in found.text) == is_expected
    page = admin_client.get(page_of(Row.objects.get())).text
    assert ("as expected" in page, "A copy of this" in page) == (is_expected, False)
    assert revive_all(sql.on("default"), [UUID(result.id)]).resolved == 0
    assert ":" not in Row.objects.get().error_fingerprint


@pytest.mark.parametrize("max_retries", [0, 1])
@pytest.mark.parametrize("throws", [(), (KeyError,)])
def test_an_expected_error_is_not_sent_to_sentry_after_the_last_retry(app, settings, throws, max_retries):
    options = {"autoretry_for": [KeyError], "default_retry_delay": 0, "max_retries": max_retries}
    app.task(throws=throws, **options)(lambda: {}["sold out"]).delay()
    with contextmanager(listening)(settings) as events:
        run_all(raise_errors=False)
    assert len(events) == (not throws)


@pytest.mark.parametrize("throw", [False, True])
@pytest.mark.parametrize("throws", [(), (LookupError,)])
def test_an_unexpected_error_of_an_eager_run_is_sent_to_sentry_once(app, settings, throws, throw):
    fails = app.task(throws=throws)(lambda: {}["sold out"])
    with contextmanager(listening)(settings) as events, suppress(KeyError):
        fails.apply(throw=throw)
    assert len(events) == (not throws)


@pytest.mark.parametrize("may_send", [False, True])
def test_the_event_of_an_eager_run_has_its_own_scope_and_hides_the_arguments(app, settings, may_send):
    @app.task(name="inner")
    def inner(password):
        sentry_sdk.add_breadcrumb(message=password)
        sentry_sdk.set_tag(f"length {len(password)}", "yes")
        raise ValueError

    settings.DHARA = {"SENTRY_ARGUMENTS": may_send}
    app.task(name="outer")(lambda: [inner.apply([text.upper()]).state for text in ("a", "hunter2")]).delay()
    with contextmanager(listening)(settings) as events:
        run_all()
    _, event = events
    assert event["transaction"] == "inner"
    assert event["tags"] == {"dhara.function": "inner", "dhara.error": "builtins.ValueError", "length 7": "yes"}
    assert ("hunter2".upper() in str(event)) == may_send


def test_a_failing_errback_of_an_eager_run_reveals_no_arguments(app, settings):
    errback = app.task(name="errback")(lambda request, exc, traceback: (password := request.args[0]) + 1 + password)
    fails = app.task(name="fails")(lambda password: sentry_sdk.add_breadcrumb(message=password) or {}["sold out"])
    with contextmanager(listening)(settings) as events:
        fails.apply(["hunter2".upper()], link_error=errback.s())
    assert [event["exception"]["values"][-1]["type"] for event in events] == ["KeyError", "TypeError"]
    assert "hunter2".upper() not in str(events)


def test_an_eager_callback_does_not_inherit_the_scope_of_its_task(app, settings, fail):
    settings.CELERY_TASK_ALWAYS_EAGER = True
    with contextmanager(listening)(settings) as events:
        app.task(name="first")(lambda: sentry_sdk.set_tag("first", "yes")).apply(link=fail.s())
    assert [sorted(event["tags"]) for event in events] == [["dhara.error", "dhara.function"]]


def test_an_eager_run_raises_a_frozen_exception_although_sentry_is_imported(app):
    frozen = dataclass(frozen=True)(type("Frozen", (Exception,), {}))
    with pytest.raises(frozen):
        app.task(raising(frozen)).apply(throw=True)


def test_the_retries_of_an_eager_run_are_not_sent_to_sentry(app, settings):
    fails = app.task(autoretry_for=[KeyError], max_retries=2)(lambda: {}["sold out"])
    with contextmanager(listening)(settings) as events:
        fails.apply()
    assert len(events) == 1


def test_many_tasks_are_revoked_with_as_many_statements_as_a_few(app, echo):
    counts = []
    for size in (3, 60):
        members = group(echo.s(n) for n in range(size)).delay()
        named = [echo.apply_async(task_id=f"{size} {n}") for n in range(size)]
        with CaptureQueriesContext(connection) as queries:
            members.revoke()
            app.control.revoke([each.id for each in named])
        assert {each.state for each in (*members, *named)} == {"REVOKED"}
        counts.append(len(queries))
    assert counts[0] == counts[1]


def test_a_result_is_forgotten_despite_a_leftover_watch_link(echo):
    result = echo.delay("secret")
    run_all()
    Link.objects.create(upstream_id=result.id, owner_id=UUID(int=0), kind="WATCH")
    result.forget()
    assert not Row.objects.exists()


@pytest.mark.parametrize("failing", [1, 2, 3])
def test_a_task_that_calls_itself_retries_with_the_arguments_of_the_inner_call(app, failing):
    mailed = []

    @app.task(bind=True, default_retry_delay=0)
    def mail_pages(self, page):
        if page == failing and not self.request.retries:
            raise self.retry()
        mailed.append(page)
        if page < 3:
            mail_pages(page + 1)

    result = mail_pages.delay(1)
    run_all()
    assert (result.state, mailed) == ("SUCCESS", [1, 2, 3])


def test_a_retry_prefers_its_countdown_to_its_eta(frozen_clock, app):
    app.task(bind=True)(lambda self: self.retry(countdown=60, eta=datetime.now(UTC) + timedelta(days=1))).delay()
    run_one(raise_errors=False)
    assert Row.objects.get().run_at - frozen_clock.now == timedelta(seconds=60)


def test_the_default_priority_comes_before_a_route_but_only_for_known_tasks(app, echo):
    app.conf.update(task_default_priority=5, task_routes={echo.name: {"priority": 6}})
    results = echo.delay(), echo.apply_async(priority=None), echo.apply_async(priority=1), app.send_task("elsewhere")
    assert [Row.objects.get(id=each.id).priority for each in results] == [5, 6, 1, 0]


def test_a_time_limit_of_zero_does_not_turn_off_the_limit_of_the_app(app):
    app.conf.update(task_time_limit=9, task_soft_time_limit=7)
    native = app.task(time_limit=0, soft_time_limit=0)(lambda: None).native
    assert (native.timeout, native.soft_timeout) == (9, 7)


@pytest.mark.parametrize("kwargs", [None, {"is_new_row": True}])
def test_the_countdown_of_a_retry_includes_the_cleanup_after_it(app, kwargs):
    @app.task(bind=True)
    def clean_up_slowly(self, is_new_row=False):
        retry = self.retry(countdown=600, kwargs=kwargs, throw=False)
        retry.requested_at -= 500
        raise retry

    clean_up_slowly.delay()
    run_one(raise_errors=False)
    assert 50 < (Row.objects.get(state="PENDING").run_at - datetime.now(UTC)).total_seconds() <= 100


def test_a_date_as_eta_means_midnight_in_utc(echo):
    echo.apply_async(eta=datetime(2100, 1, 2, tzinfo=UTC).date())
    assert Row.objects.get().run_at == datetime(2100, 1, 2, tzinfo=UTC)


def test_a_retry_for_the_crash_of_another_task_counts_as_a_retry(app):
    options = {"acks_late": True, "reject_on_worker_lost": True, "max_retries": 2, "default_retry_delay": 0}
    seen = []

    @app.task(bind=True, autoretry_for=[ChildDied], **options)
    def pass_on(self):
        seen.append(self.request.retries)
        if len(seen) < 3:
            raise ChildDied("of a subtask")

    pass_on.delay()
    run_all(include_scheduled=True)
    assert seen == [0, 1, 2]


def test_an_open_transaction_does_not_fail_the_task(app):
    app.task(name="leave_open")(lambda: leave_open.func(True)).delay()
    [result] = run_all()
    assert (result.state, result.warnings[0].kind) == ("COMPLETED", "writes_lost")


@pytest.mark.parametrize("options", [{}, {"task_id": "chosen"}])
def test_a_retry_that_repeats_a_call_leaves_a_warning(app, add, either_backend, options):
    @app.task(name="notify", bind=True)
    def notify(self):
        add.apply_async((1, 2), **options)
        raise self.retry(countdown=60)

    result = notify.delay().enqueued
    run_all(raise_errors=False)
    result.refresh()
    assert [warning.kind for warning in result.warnings] == ["enqueued_before_failure"]


def test_a_task_has_one_span_in_sentry_for_its_enqueue_and_one_for_its_run(echo, settings):
    with tracing_to_memory(settings) as received:
        listener.install()  # as both the app and the worker do
        with a_request():
            echo.delay(1)
        run_all()
    [publish], [run] = received.spans("queue.publish"), received.spans("queue.process")
    assert run.parent == publish.id
