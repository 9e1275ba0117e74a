"""Once Dhara has refused a step, that decides the run, whatever the function catches or returns."""

import asyncio
import inspect
from contextlib import suppress

import pytest
from asgiref.sync import iscoroutinefunction
from django.db import OperationalError, transaction

from django_dhara import cancel, revive, task
from django_dhara.errors import Discard, SoftTimeout
from django_dhara.run.stops import Stop
from django_dhara.steps.running.step_methods import StepMethods
from tests.app.models import Book
from tests.app.tasks import add
from tests.support.durable_runs import (
    after_statement,
    ascripted,
    call,
    claim,
    enqueue,
    fail,
    finish,
    note,
    notes,
    outcome,
    pass_deadlines,
    run_next,
    settle,
    steps,
    work,
)

pytestmark = pytest.mark.usefixtures("db")
METHODS = [
    name for name in vars(StepMethods) if not name.startswith("_") and name not in ("token", "cleanup", "fallback")
]


@pytest.mark.quick
@pytest.mark.parametrize("is_noticed", [False, True], ids=["step ends", "step raises"])
def test_a_canceled_task_does_not_complete_and_skips_nothing_when_it_is_revived(is_noticed):
    def first():
        if run.claim.lease == 1:
            run.stop_reasons |= {Stop.CANCELED} if cancel(result) == "requested" else set()
            assert not is_noticed
        return note("0")()

    def body(context):
        for number in range(3):
            with suppress(Exception):
                context.step(str(number), note(str(number)) if number else first)

    result = enqueue(body)
    follower = add.using(after=result).enqueue(1)
    settle(call(run := claim()))
    assert (outcome(result), outcome(follower), notes()) == ("CANCELED", "CANCELED", [] if is_noticed else ["0"])
    revive(result)
    settle(call(run := claim()))
    assert (outcome(result), notes()) == (None, ["0", "1", "2"])


@pytest.mark.parametrize("reaction", ["returns", "raises"])
def test_a_canceled_run_stores_nothing_about_how_it_has_ended(reaction):
    def body(context):
        try:
            run.stop_reasons |= {Stop.CANCELED} if cancel(result) == "requested" else set()
            return None if reaction == "returns" else fail()
        finally:
            context.sleep("cool down", 3600)

    result = enqueue(body, max_attempts=1)
    settle(call(run := claim()))
    assert (outcome(result), steps(result)) == ("CANCELED", {})


@pytest.mark.parametrize("name", METHODS)
def test_no_method_lets_the_function_swallow_a_mistake(name):
    method = getattr(StepMethods, name)
    required = [p for p in inspect.signature(method).parameters.values() if p.default is p.empty]
    arguments = ["", *[[] if name.endswith("run") else int] * (len(required) - 2)]

    def body(context):
        with suppress(BaseException):
            method(context, *arguments)

    async def abody(context):
        with suppress(BaseException):
            await method(context, *arguments)

    assert "StepError" in (finish(abody, ascripted) if iscoroutinefunction(method) else finish(body))


def test_a_function_that_swallows_a_refusal_cannot_loop_forever():
    def body(context):
        for tries[0] in range(100):
            with suppress(Exception):
                context.step("same", note("paid"))

    tries = [0]
    assert "'same' is used twice" in finish(body)
    assert (notes(), tries) == (["paid"], [2])


@pytest.mark.parametrize("ending", [list, fail, Discard], ids=["returns", "raises", "discards"])
def test_a_wait_stands_whatever_the_function_does_about_it(ending, caplog):
    def body(context):
        try:
            return context.sleep("pause", 3600)
        except BaseException:
            if isinstance(value := ending(), Exception):
                raise value from None
            return value

    result = enqueue(body)
    assert [(run.outcome.verb, run.warnings[0].kind) for run in work()] == [("snooze", "wait_caught")]
    assert "had to wait at 'pause'" in caplog.text
    pass_deadlines(), work()
    assert outcome(result) is None


@pytest.mark.parametrize("kind", ["step", "each"])
def test_a_step_whose_function_swallows_a_refusal_is_not_stored(kind):
    def outer(context):
        with suppress(Exception):
            context.step("inner", note("inner"))

    Book.objects.create()
    if kind == "step":
        result = enqueue(lambda context: context.step("outer", lambda: outer(context)))
    else:
        result = enqueue(lambda context: context.each("outer", Book.objects, lambda book: outer(context)))
    work()
    assert "'inner' was started while 'outer'" in outcome(result)
    assert steps(result).get("outer") != "DONE"


@task(takes_context=True, atomic=True)
def atomic_task(context):
    note("written")()
    with suppress(Exception):
        context.step("a", int)


def test_an_atomic_task_that_swallows_a_refusal_is_rolled_back():
    result = atomic_task.enqueue()
    work()
    assert ("Remove atomic=True from the task" in outcome(result), notes()) == (True, [])


def test_a_synchronous_form_in_an_async_function_cannot_be_swallowed():
    async def body(context):
        with suppress(Exception):
            context.step("pay", int)

    assert "await astep(...)" in finish(body, ascripted, max_attempts=1)


def test_a_function_cannot_return_while_a_step_is_in_progress():
    async def pay():
        has_begun[0].set()
        await may_end[0].wait()

    async def body(context):
        has_begun.append(asyncio.Event()), may_end.append(asyncio.Event())
        pending.append(asyncio.ensure_future(context.astep("pay", pay)))
        await has_begun[0].wait()

    has_begun, may_end, pending = [], [], []
    assert "returned while 'pay' was in progress" in finish(body, ascripted)


def pay_with_fallback(context, **options):
    try:
        context.step("card", note("card"), **options)
    except Exception:
        context.step("wallet", note("wallet"))


@pytest.mark.quick
def test_an_error_while_a_step_is_stored_does_not_start_the_fallback():
    def lose_reply():
        raise OperationalError("the server closed the connection")

    result = enqueue(pay_with_fallback)
    with after_statement("step_insert", lose_reply):
        assert run_next().outcome.verb == "fail"
    work()
    assert (outcome(result), notes()) == (None, ["card"])


def test_a_soft_timeout_after_a_step_is_stored_does_not_start_the_fallback(monkeypatch):
    def raise_once():
        monkeypatch.undo()
        raise SoftTimeout

    monkeypatch.setattr("django_dhara.run.state.Run.raise_if_due", staticmethod(raise_once))
    result = enqueue(pay_with_fallback)
    assert [run.outcome.verb for run in work()] == ["fail", "complete"]
    assert (outcome(result), notes()) == (None, ["card"])


def test_a_failing_callback_of_an_atomic_step_does_not_start_the_fallback(transactional_db):
    def body(context):
        try:
            context.step("card", lambda: [note("card")(), transaction.on_commit(fail)], atomic=True)
        except ValueError:
            context.step("wallet", note("wallet"))

    assert (finish(body), notes()) == (None, ["card"])
