"""A project that tracks its tasks with signals sees each task that runs, once, and how it has ended."""

import sys
import time
from asyncio import CancelledError
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass
from traceback import format_exc
from unittest import mock
from uuid import UUID

import pytest
from django.db import OperationalError

from django_dhara import Snooze, task
from django_dhara.contrib.celery import _notes, _status, chord, signals
from django_dhara.contrib.celery._checks import check_celery
from django_dhara.contrib.celery.exceptions import Reject
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle.resolve import BY_HAND
from django_dhara.operate.tasks import change
from django_dhara.run import cutoff, execution
from django_dhara.run.stops import Stop
from django_dhara.testing import fire, run_all, run_one
from tests.app.models import Parcel

pytestmark = pytest.mark.thorough


@pytest.fixture
def heard(either_backend):
    """The names of the signals, by task id."""
    heard = {}

    def record(signal, task_id=None, headers=None, **named):
        heard.setdefault(task_id or headers["id"], []).append(signal.name.replace("task_", ""))

    for signal in signals.before_task_publish, signals.after_task_publish, signals.task_prerun, signals.task_failure:
        signal.connect(record)
    return heard


STARTED = ["before_publish", "after_publish", "prerun"]


def test_only_the_steps_that_run_are_published(heard, echo, fail):
    result = (echo.s() | fail.s().set(link=echo.s()) | echo.s()).delay()
    assert [*heard] == [result.parent.parent.id]
    run_all(raise_errors=False)
    assert heard == {result.parent.parent.id: STARTED, result.parent.id: [*STARTED, "failure"]}


def test_the_body_of_a_message_shows_how_many_tasks_follow(echo, either_backend):
    seen = []
    signals.after_task_publish.connect(
        lambda body, **named: seen.append({name: tasks and len(tasks) for name, tasks in body[2].items()})
    )
    (echo.s().set(link=echo.s()) | echo.s() | echo.s()).delay()
    run_all()
    nothing = dict.fromkeys(["chain", "callbacks", "errbacks", "chord"])
    assert seen == [nothing | {"chain": 2, "callbacks": 1}, mock.ANY, mock.ANY, nothing]
    assert nothing | {"chain": 1} in seen


def test_a_receiver_can_copy_the_body_but_cannot_drop_later_tasks(echo, either_backend):
    copies = []

    @signals.after_task_publish.connect
    def meddle(body, **named):
        copies.append(deepcopy(body))
        (body[2]["chain"] or []).clear()

    result = (echo.s() | echo.s() | echo.s()).delay()
    run_all()
    assert (result.state, [len(body[2]["chain"] or []) for body in copies]) == ("SUCCESS", [2, 1, 0])


def test_a_receiver_that_writes_to_the_message_sees_each_step_in_the_callers_context(app, echo, heard):
    context, senders = {"request": "r1", "lang": "de"}, []

    @signals.before_task_publish.connect
    def write(sender, headers, **named):
        senders.append(sender)
        headers.update(context, to=sender)

    look = app.task(bind=True, name="look")(lambda self, before: self.request.headers)
    result = (echo.s().set(headers={"own": 1}) | chord([echo.s(), echo.s()], look.s())).delay()
    assert len(heard) == 1
    context.update(request=None, lang="en")
    run_all()
    assert result.get() == {"request": "r1", "lang": "de", "to": "look"}
    assert (senders, [*heard.values()]) == (["echo"] * 3 + ["look"], [STARTED] * 4)


def test_a_retry_is_not_published_again(app, heard):
    again = app.task(bind=True)(lambda self: self.request.retries or self.retry(countdown=0))
    (again.si() | again.si()).delay()
    run_all()
    assert [*heard.values()] == [[*STARTED, "prerun"]] * 2


def test_a_retry_that_cannot_be_stored_is_a_failure(app, heard):
    result = app.task(bind=True)(lambda self, value: self.retry(args=[1j])).delay(1)
    run_all(raise_errors=False)
    assert heard[result.id].count("failure") == 1


def test_a_task_that_cannot_get_its_arguments_has_failed(app, heard):
    @app.task
    def ship(parcel: Parcel): ...

    result = ship.delay(parcel := Parcel.objects.create())
    parcel.delete()
    run_all(raise_errors=False)
    assert heard == {result.id: ["before_publish", "after_publish", "failure"]}


@pytest.mark.parametrize("error", _status.WORKER_ERRORS)
def test_a_workers_error_that_the_function_raises_is_reported_once(app, heard, error):
    @app.task
    def pass_on():
        raise error("of another task")

    result = pass_on.delay()
    run_all(raise_errors=False)
    assert heard == {result.id: [*STARTED, "failure"]}


def test_a_receiver_for_one_later_step_gets_the_callers_context(app, echo, db):
    context = {"tenant": "acme"}
    signals.before_task_publish.connect(lambda headers, **named: headers.update(context), sender="look")
    result = (echo.s() | app.task(bind=True, name="look")(lambda self: self.request.headers).si()).delay()
    context.clear()
    run_all()
    assert result.get() == {"tenant": "acme"}


@pytest.mark.parametrize("way", ["link", "chord", "eager"])
def test_an_errback_can_format_the_current_exception(app, db, echo, fail, way):
    texts = []
    errback = app.task(lambda request, error, traceback: texts.append(format_exc())).s()
    call = (chord([fail.s(), echo.s()], echo.s()) if way == "chord" else fail.s()).on_error(errback)
    call.apply() if way == "eager" else call.delay()
    run_all(raise_errors=False)
    [text] = texts
    assert 'raise ValueError("no stock")' in text


def test_a_receiver_sees_the_error_of_a_worker_as_the_current_exception(app, db):
    seen = []
    signals.task_failure.connect(lambda exception, **named: seen.append(sys.exception() is exception))
    app.task(lambda: sys.exit(1)).delay()
    run_all(raise_errors=False)
    assert seen == [True]


@dataclass(frozen=True)
class FrozenError(Exception):
    text: str


def test_an_errback_gets_a_frozen_exception(app, db):
    @app.task
    def freeze():
        raise FrozenError("cold")

    seen = []
    freeze.s().on_error(app.task(lambda request, error, traceback: seen.append(error)).s()).delay()
    run_all(raise_errors=False)
    assert seen == [FrozenError("cold")]


def test_a_later_step_of_another_project_is_published_at_the_call(app, db, echo):
    senders = []
    signals.after_task_publish.connect(lambda sender, **named: senders.append(sender))
    (echo.s() | app.signature("billing.charge")).delay()
    assert senders == ["echo", "billing.charge"]


def test_a_receiver_may_be_an_object_and_sees_short_texts_and_default_headers(app, db):
    @app.task
    def ship(parcel: Parcel, note): ...

    signals.before_task_publish.connect(receiver := mock.Mock())
    with mock.patch.object(Parcel, "__str__", side_effect=KeyError):
        ship.delay(Parcel.objects.create(), note="x" * 2000)
    headers = receiver.call_args.kwargs["headers"]
    assert (headers["argsrepr"], len(headers["kwargsrepr"]), headers["lang"]) == ("<unrepresentable>", 1024, "py")


@pytest.mark.parametrize("headers", [None, {"lang": "py"}, {"args": "mine"}])
def test_a_published_step_has_exactly_its_own_headers(app, heard, echo, headers):
    look = app.task(bind=True)(lambda self, value: [value, self.request.headers])
    result = (echo.s(1) | look.s().set(headers=headers)).delay()
    run_all()
    assert result.get() == [1, headers]


def test_a_receiver_in_the_worker_cannot_replace_the_callers_headers(app, heard, echo):
    look = app.task(bind=True, name="look")(lambda self: self.request.headers)
    result = (echo.s() | look.si().set(headers={"tenant": "acme"})).delay()
    signals.before_task_publish.connect(lambda headers, **named: headers.update(tenant=None, host="w1"))
    run_all()
    assert result.get() == {"tenant": "acme", "host": "w1"}


def test_a_receiver_that_writes_to_the_arguments_gets_the_callers_context(db, echo):
    context = {"value": "acme"}
    signals.before_task_publish.connect(lambda body, **named: body[1].update(context))
    result = (echo.si(value=None) | echo.si(value=None)).delay()
    context.clear()
    run_all()
    assert result.get() == "acme"


def test_a_snoozed_step_is_not_published_again(app, heard, echo):
    work = mock.Mock(side_effect=[Snooze(0), None])
    result = (echo.s() | app.task(name="work")(lambda before: work()).s()).delay()
    run_all()
    assert heard[result.id] == [*STARTED, "prerun"]


def test_an_entry_of_beat_and_a_run_by_hand_are_published(app, heard, echo):
    app.add_periodic_task(60, echo.s(), name="often")
    assert check_celery() == []
    fire("echo often")
    echo.native.using(idempotency_key=f"{BY_HAND}1").enqueue()
    run_all()
    assert [*heard.values()] == [STARTED] * 2


@pytest.mark.parametrize("task_id", [None, "order-1"])
def test_a_copy_is_published_only_if_it_has_a_new_id(db, fail, task_id):
    published = []
    signals.after_task_publish.connect(lambda headers, **named: published.append(headers["id"]))
    fail.apply_async(task_id=task_id)
    change("copy", [UUID(each.id) for each in run_all(raise_errors=False)], database="default")
    [copy] = run_all(raise_errors=False)
    assert published[1:] == ([] if task_id else [copy.id])


@task(max_attempts=1)
def leave():
    sys.exit(1)


def test_only_the_failure_of_a_celery_task_is_announced(app, db):
    seen = []
    signals.task_failure.connect(lambda exception, **named: seen.append(repr(exception)))
    app.task(lambda: sys.exit(1)).delay()
    leave.enqueue()
    run_all(raise_errors=False)
    assert seen == ["TaskError('SystemExit: 1')"]


@pytest.mark.parametrize("place", ["_read_results", "_execute_plain"])
def test_a_step_that_fails_before_its_function_is_called_has_failed(heard, echo, monkeypatch, place):
    result = (echo.s(1) | echo.s()).delay()
    original = getattr(execution, place)

    def lose_the_database(run):
        if run.inputs.form:
            raise OperationalError("the connection is lost")
        return original(run)

    monkeypatch.setattr(execution, place, lose_the_database)
    run_all(raise_errors=False)
    assert (result.state, heard[result.id]) == ("FAILURE", ["failure"])


def test_a_failure_is_sent_once_if_the_process_ends_in_a_later_hook(app, heard, fail):
    signals.task_postrun.connect(lambda **named: sys.exit(1))
    result = fail.delay()
    run_all(raise_errors=False)
    assert heard == {result.id: [*STARTED, "failure"]}


def test_a_state_that_a_receiver_reports_does_not_repeat_the_failure_or_lose_its_details(app, heard):
    signals.task_postrun.connect(lambda task, **named: task.update_state(state="DONE"))
    result = app.task(lambda: {}["key"]).delay()
    run_all(raise_errors=False)
    assert (heard[result.id], result.result.args) == ([*STARTED, "failure"], ("key",))


def test_a_failure_is_sent_once_if_the_progress_has_no_room_for_a_note(app, heard):
    result = app.task(bind=True)(lambda self: self.request.dhara.progress(0.5) or 1 / 0).delay()
    run_all(raise_errors=False)
    assert heard == {result.id: [*STARTED, "failure"]}


def test_progress_that_uses_the_key_of_the_note_does_not_fail_the_task(app, db):
    result = app.task(bind=True)(lambda self: self.request.dhara.progress({"celery": "x"}) or {"bb": 1, "a": 2}).delay()
    run_all()
    assert [*result.get()] == ["bb", "a"]


def test_a_rejected_task_has_failed(app, heard):
    @app.task
    def reject():
        raise Reject("spam")

    result = reject.delay()
    run_all(raise_errors=False)
    assert heard == {result.id: [*STARTED, "failure"]}


@pytest.mark.parametrize(
    ("routes", "options", "queue"),
    [
        (None, {}, "celery"),
        ({"echo": {"queue": "mail"}}, {}, "mail"),
        ([lambda *args, **kwargs: "mail"], {}, "mail"),
        ({"echo": {"queue": "mail"}}, {"queue": "urgent"}, "urgent"),
    ],
)
def test_a_receiver_sees_the_queue_that_a_call_is_routed_to(app, db, echo, settings, routes, options, queue):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": []}}
    app.conf.task_routes, seen = routes, []
    signals.after_task_publish.connect(lambda routing_key, **named: seen.append(routing_key))
    result = echo.apply_async(**options)
    assert (seen, result.native.task.queue_name) == ([queue], queue.replace("celery", "default"))


@pytest.mark.parametrize("retries", [False, True])
def test_a_function_that_outlives_its_time_limit_does_not_succeed_or_retry(app, db, retries):
    seen = []
    for signal in signals.task_success, signals.task_retry, signals.task_postrun:
        signal.connect(lambda signal, state=None, **named: seen.append((signal.name, state)))

    @app.task(bind=True)
    def overdue(self):
        _notes.get_run(self.request.dhara).stop_reasons |= {Stop.TIMED_OUT}
        return self.retry(queue="default", countdown=0) if retries else "late"

    overdue.delay()
    run_one(raise_errors=False)
    assert (seen, run_all()) == ([("task_postrun", "FAILURE")], [])


def test_a_run_that_has_lost_its_lease_reports_no_failure_and_its_hooks_may_query(app, db):
    seen = []
    for signal in signals.task_failure, signals.task_postrun:
        signal.connect(lambda signal, **named: cutoff.raise_if_cut_off() or seen.append(signal.name))

    @app.task(bind=True)
    def lost(self):
        cutoff.active_run.set(run := _notes.get_run(self.request.dhara))
        run.stop_reasons |= {Stop.LEASE_LOST}
        run.cutoff = LeaseLost()
        try:
            cutoff.raise_if_cut_off()
        finally:
            seen.append("refused" if sys.exception() else "allowed")

    lost.delay()
    copy_context().run(run_one, raise_errors=False)
    assert seen[:2] == ["refused", "task_postrun"]


@pytest.mark.parametrize(("reason", "expected"), [(Stop.TIMED_OUT, ["TaskTimeout"]), (Stop.INTERRUPTED, [])])
def test_a_function_that_is_stopped_at_its_time_limit_calls_its_hooks(app, db, monkeypatch, reason, expected):
    monkeypatch.setattr("django_dhara.run.interrupts._gets_signals", lambda thread: False)  # as on a worker's thread
    seen = []

    def after_return(self, state, value, *_):
        for _ in range(20):  # long enough for an alarm that is still set
            time.sleep(0.005)
        seen.append(type(value).__name__)

    @app.task(bind=True, after_return=after_return)
    def stopped(self):
        run = _notes.get_run(self.request.dhara)
        run.stop_reasons |= {reason}
        try:
            raise CancelledError  # as a refused query does
        finally:
            run.alarm.set(CancelledError)

    stopped.delay()
    run_one(raise_errors=False)
    assert seen == expected


def test_the_id_that_receivers_have_seen_is_the_key_of_the_row(heard, echo):
    result = echo.delay()
    assert result.native.id != result.id
    assert result.native.task.idempotency_key == f"celery:{result.id}"
