"""Callbacks and errbacks."""

import json
from collections import Counter
from datetime import timedelta

import pytest
from django.db import transaction

from django_dhara import revive
from django_dhara.access import redaction
from django_dhara.contrib.celery import chain, chord, group, signals, signature
from django_dhara.contrib.celery._checks import check_celery
from django_dhara.contrib.celery.exceptions import ChordError
from django_dhara.models import Task as Row
from django_dhara.operate.handlers import failure_handlers
from django_dhara.tasks import registry
from django_dhara.tasks.celery_hints import BUILT_IN_TASKS
from django_dhara.testing import run_all, run_one

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]


@pytest.fixture
def heard():
    return []


@pytest.fixture
def tell(app, heard):
    """A task that takes one argument, so as an errback it receives the task id."""
    return app.task(name="tell")(lambda value: heard.append(value))


@pytest.fixture
def report(app, heard):
    return app.task(name="report")(lambda request, exc, traceback: heard.append((request, exc, traceback)))


def test_on_success_callbacks_get_the_result_and_errbacks_do_not_run(add, tell, heard, either_backend):
    add.apply_async((1, 2), link=[tell.s(), add.s(10) | tell.s()], link_error=tell.si("failed"))
    run_all()
    assert heard == [3, 13]


def test_an_errback_gets_the_id_or_the_exception(fail, tell, report, heard, either_backend):
    fail.apply_async((7,), task_id="mine", link=tell.si("done"), link_error=[tell.s(), report.s()])
    run_all(raise_errors=False)
    (request, error, traceback), id_ = heard
    assert (id_, request.id, request.task, request.args, repr(error)) == (
        "mine",
        "mine",
        "fail",
        [7],
        "ValueError('no stock')",
    )
    assert 'raise ValueError("no stock")' in traceback


@pytest.mark.parametrize("raises", [False, True])
def test_only_the_failed_task_signals_its_outcome(app, heard, raises):
    for signal in (signals.task_success, signals.task_failure):
        signal.connect(lambda sender, **named: heard.append(sender.name))
    errback = app.task(name="errback")(lambda request, exc, traceback: 1 / (not raises))
    app.task(name="fails")(lambda: 1 / 0).apply_async(link_error=errback.s())
    run_all(raise_errors=False)
    assert Row.objects.get(function="celery.errback").state == ("DEAD" if raises else "COMPLETED")
    assert heard == ["fails"]


def test_an_errback_counts_as_a_failure_handler(fail, tell):
    fail.apply_async((7,), link=tell.si("done"), link_error=tell.s())
    run_all(raise_errors=False)
    handlers = failure_handlers("default", [Row.objects.get(state="DEAD").id])
    assert [handler.function for handler in handlers.tasks] == ["celery.errback"]


def test_links_run_eagerly(app, add, fail, tell, report, heard):
    app.conf.task_always_eager = True
    add.s(1, 2).set(link=tell.s(), link_error=tell.si("never")).delay()
    result = fail.s().on_error(tell.s()).on_error(report.s()).delay()
    assert (heard[:2], heard[2][1], Row.objects.count()) == ([3, result.id], result.result, 0)


def test_links_commit_or_fail_with_their_task(add, echo):
    with pytest.raises(TypeError, match="too many"):
        echo.apply_async(link=add.s(1, 2))
    with pytest.raises(TypeError, match="Expected a signature"):
        echo.apply_async(link_error=print)
    with transaction.atomic():
        echo.apply_async(link=echo.s(), link_error=echo.s())
        transaction.set_rollback(True)
    assert not Row.objects.exists()


FLOWS = {
    "each failed member of a group": (lambda ok, bad: group(bad, ok, bad), 2),
    "the first failed step of a chain": (lambda ok, bad: chain(ok, bad, bad), 1),
    "a header, once": (lambda ok, bad: chord([bad] * 12 + [ok], ok), 1),
    "a header inside a chain": (lambda ok, bad: chain(ok, group(bad, bad), ok, ok), 1),
    "a chain inside a header": (lambda ok, bad: chord([ok, bad | ok], ok), 1),
    "a chord inside a header": (lambda ok, bad: chord([ok, chord([bad], ok)], ok), 1),
    "the first of two headers": (lambda ok, bad: group(bad, bad) | group(ok, ok) | ok, 1),
    "a step before a header": (lambda ok, bad: chain(bad, group(ok, ok), ok), 1),
    "a header, for each member of its body": (lambda ok, bad: chord([bad], group(ok, ok, ok)), 3),
    "a header, for the chain that is its body": (lambda ok, bad: chord([bad], ok | ok), 1),
    "nothing": (lambda ok, bad: chain(ok, group(ok, ok), ok), 0),
}


@pytest.mark.parametrize("flow", FLOWS)
def test_a_flows_errback_is_called_the_expected_number_of_times(echo, fail, tell, heard, either_backend, flow):
    build, count = FLOWS[flow]
    linked = build(echo.si(), fail.si()).on_error(tell.s())
    signature(json.loads(json.dumps(linked))).delay()
    run_all(raise_errors=False)
    assert (len(heard), len(set(heard))) == (count, count)


def test_a_setting_gives_the_errback_of_a_chord_to_its_header_too(app, echo, fail, tell, heard):
    app.conf.task_allow_error_cb_on_chord_header = True
    chord([fail.s(), fail.s()], echo.s()).on_error(tell.si("failed")).delay()
    run_all(raise_errors=False)
    assert heard == ["failed"] * 3


@pytest.mark.parametrize(("either_backend", "countdown"), [("rows", 60), ("memory", 3600)], indirect=["either_backend"])
def test_the_errback_of_a_body_waits_for_the_whole_header(echo, fail, report, heard, either_backend, countdown):
    """The errback snoozes again and again until the countdown is over, which is cheap only in memory."""
    result = chord(
        [fail.s(), echo.s() | echo.s().set(countdown=countdown), fail.s() | echo.s()], echo.s().on_error(report.s())
    )()
    run_all(at=timedelta(seconds=2), raise_errors=False)
    assert (result.state, heard) == ("PENDING", [])
    run_all(at=timedelta(hours=2))
    [(request, error, _)] = heard
    assert (request.id, type(error), type(error.__cause__)) == (result.id, ChordError, ValueError)
    assert result.parent[0].id in str(error)


def test_callbacks_run_for_chains_chords_and_groups(add, echo, tell, heard):
    (add.s(1, 1) | add.s(1)).apply_async(link=tell.s())
    chord([echo.s(1), echo.s(2)], echo.s()).apply_async(link=tell.s())
    members = group(echo.s(1), echo.s(2))
    members.link(tell.s("first"))
    members.delay()
    run_all()
    assert Counter(map(str, heard)) == Counter(["3", "[1, 2]", "first"])


def test_links_wait_for_retries_and_replacements(app, add, fail, tell, heard):
    @app.task(bind=True)
    def hop(self, to):
        return self.replace(signature(to)) if self.request.retries else self.retry(countdown=0, queue="other")

    hop.apply_async([add.s(1, 2) | add.s(3)], link=tell.s(), link_error=tell.si("never"))
    failed = hop.apply_async([fail.s()], link=tell.si("never"), link_error=tell.s())
    run_all(raise_errors=False)
    assert Counter(heard) == Counter([6, failed.id])


def test_the_links_of_a_call_are_added_to_those_of_a_chord(echo, fail, tell, heard):
    for member in (echo.s(), fail.s()):
        flow = chord([member], echo.s()).on_error(tell.si("own errback"))
        flow.link(tell.si("own callback"))
        flow.apply_async(link=tell.si("callback"), link_error=tell.si("errback"))
    run_all(raise_errors=False)
    assert sorted(heard) == ["callback", "errback", "own callback", "own errback"]


def test_a_task_that_a_group_has_replaced_fails_like_the_body_of_a_chord(app, echo, fail, report, heard):
    swap = app.task(name="swap", bind=True)(lambda self: self.replace(group(fail.s(), echo.s())))
    result = swap.apply_async(link_error=report.s())
    run_all(include_scheduled=True, raise_errors=False)
    [(request, error, _)] = heard
    assert (request.id, type(error), type(error.__cause__)) == (result.id, ChordError, ValueError)


def test_a_task_can_drop_its_links(app, tell, heard):
    @app.task(bind=True)
    def alone(self, number):
        self.request.callbacks = self.request.errbacks = None
        return 1 / number

    for number in (0, 1):
        alone.apply_async([number], link=tell.s(), link_error=tell.s())
    assert (len(run_all(raise_errors=False)), heard) == (2, [])


def test_an_errback_runs_although_its_task_was_revived_in_the_meantime(app, fail, report, heard):
    result = fail.apply_async(link_error=report.s())
    run_one(raise_errors=False)
    revive(result.native)
    Row.objects.filter(function="fail").update(run_at=result.native.enqueued_at + timedelta(days=1))
    run_all()
    [(request, error, _)] = heard
    assert (request.id, "retried or deleted" in str(error)) == (result.id, True)


def test_an_errback_is_called_in_the_queue_and_with_the_headers_of_its_task(app, fail, heard):
    signals.task_prerun.connect(lambda task, **named: heard.append((task.name, task.request.tenant)))
    fail.apply_async(queue="far", headers={"tenant": "acme"}, link_error=app.task(lambda *failure: None).s())
    run_all(queues=["far"], raise_errors=False)
    assert heard == [("fail", "acme"), ("celery.errback", "acme")]


def test_the_built_in_tasks_need_no_queue_of_their_own(app, settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": ["only"]}}
    app.task(queue="only")(lambda: None)
    assert check_celery() == []
    assert {registry.known(name).queue_name for name in BUILT_IN_TASKS} == {"only"}


def leave_as_it_is(function, payload):
    return payload


@pytest.mark.parametrize("name", BUILT_IN_TASKS)
def test_redaction_hides_the_calls_inside_built_in_tasks(settings, name):
    settings.DHARA = {"REDACT": f"{__name__}.leave_as_it_is"}
    shown = redaction.redact_arguments(name, '{"args": ["4111"], "kwargs": {"it": ["4111"]}}')
    assert (shown.is_redacted, "4111" in shown.text) == (True, False)


@pytest.mark.parametrize(
    "send",
    [
        lambda fail, ok, errback: chain(fail.on_error(errback()), ok).on_error(errback()).delay(),
        lambda fail, ok, errback: chain(ok, fail.on_error(errback())).apply_async(link_error=errback()),
        lambda fail, ok, errback: chain(chain(ok, fail).on_error(errback()), ok).on_error(errback()).delay(),
        lambda fail, ok, errback: chord([fail, ok], ok.clone().on_error(errback())).on_error(errback()).delay(),
        lambda fail, ok, errback: chord([ok, ok], fail.on_error(errback())).apply_async(link_error=errback()),
        lambda fail, ok, errback: chain(ok, group(fail.on_error(errback()), ok)).on_error(errback()).delay(),
    ],
)
def test_an_errback_that_is_attached_at_two_levels_runs_once(fail, add, tell, heard, send):
    send(fail.si(), add.si(1, 2), lambda: tell.si("refund"))
    run_all(include_scheduled=True, raise_errors=False)
    assert heard == ["refund"]


def test_a_chord_does_not_fail_before_its_whole_header_has_ended(fail, add, either_backend):
    result = chord([fail.si(), add.si(1, 2).set(countdown=60)], add.si(3, 4)).delay()
    run_all(raise_errors=False)
    assert (result.parent[0].state, result.state) == ("FAILURE", "PENDING")
    with pytest.raises(ValueError, match="no stock"):
        result.get(timeout=0)
    run_all(include_scheduled=True)
    assert result.state == "FAILURE"


def test_forget_deletes_the_earlier_steps_too(add, echo):
    result = (echo.s(1) | group(add.s(1), add.s(2)) | echo.s()).delay()
    run_all()
    result.forget()
    assert not Row.objects.exists()


@pytest.mark.parametrize("is_last", [False, True])
def test_forget_does_not_keep_an_errback_from_running(fail, echo, tell, heard, is_last):
    result = chain(fail.si(), *[echo.s()] * (not is_last)).apply_async(link_error=tell.si("refund"))
    run_one(raise_errors=False)
    result.forget()
    run_all()
    assert heard == ["refund"]


@pytest.fixture(params=["retry", "replace"])
def moves_on(app, fail, request):
    """A task that goes on in a new row, and fails there."""

    @app.task(bind=True)
    def moves_on(self, page=1):
        if page > 1:
            raise ValueError("no stock")
        raise self.retry(kwargs={"page": 2}) if request.param == "retry" else self.replace(fail.si())

    return moves_on


@pytest.mark.parametrize("flow", [chord, lambda header, body: header[0] | body], ids=["chord", "chain"])
def test_an_errback_runs_if_an_earlier_step_fails_in_a_new_row(moves_on, add, echo, tell, heard, flow, either_backend):
    result = flow([moves_on.s(), add.s(1, 2)], echo.s()).apply_async(link_error=tell.si("refund"))
    run_all(include_scheduled=True, raise_errors=False)
    assert (result.state, result.args, heard) == ("FAILURE", [], ["refund"])


def test_forget_keeps_a_task_that_goes_on_in_a_new_row(moves_on):
    result = moves_on.delay()
    run_one()
    result.forget()
    result.revoke()
    assert (run_all(include_scheduled=True), result.state) == ([], "REVOKED")
