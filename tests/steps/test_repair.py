"""An operator skips a sleep, or retries a task from a stored failure."""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_dhara import Discard, cancel, revive, run_now, send, skip_sleep
from django_dhara.errors import IdempotencyConflict, TaskFailed, WaitTimeout
from django_dhara.models import Step, Task
from django_dhara.pruning.retention import erase_all
from tests.app.models import Book
from tests.app.tasks import add
from tests.support.durable_runs import (
    after_statement,
    bind,
    call,
    claim,
    enqueue,
    here,
    note,
    notes,
    outcome,
    pass_deadlines,
    row,
    run_next,
    scripted,
    settle,
    steps,
    work,
)
from tests.support.flows import prune

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("db")]
HOUR = 3600


def fails(times, text):
    """Return a function that raises the first `times` times, and then writes a note."""
    errors = [Discard("no stock")] * times

    def function(*args):
        if errors:
            raise errors.pop()
        return note(text)()

    return function


def refunding(attempt):
    """Return a task's function that refunds if `attempt(context)` fails, and then gives up."""

    def body(context):
        try:
            return attempt(context)
        except (Discard, TaskFailed, WaitTimeout):
            with context.fallback():
                context.step("refund", note("refund"))
            raise

    return body


def called(result):
    return Task.objects.exclude(id=result.id).order_by("id")


@pytest.mark.quick
def test_only_the_named_sleep_is_skipped():
    result = enqueue(lambda context: [context.sleep(name, HOUR) for name in ("first", "second")], idempotency_key=7)
    other = enqueue(lambda context: context.sleep("first", HOUR))
    assert not skip_sleep(result, "first")
    work(), run_now(result), work()
    assert steps(result) == {"first": "OPEN"}
    assert [skip_sleep(scripted, name, key=7) for name in ("second", "first", "first")] == [False, True, False]
    assert (len(work()), steps(result), skip_sleep(result, "first")) == (1, {"first": "DONE", "second": "OPEN"}, False)
    assert (outcome(other), row(result).run_at > timezone.now()) == ("PENDING", True)


@pytest.mark.quick
def test_skipping_ends_no_other_wait_and_no_sleep_of_a_finished_task():
    receiver = enqueue(lambda context: context.receive("wait", timeout=HOUR))
    canceled = enqueue(lambda context: context.sleep("wait", HOUR))
    work(), cancel(canceled)
    assert (skip_sleep(receiver, "wait"), skip_sleep(canceled, "wait")) == (False, False)


@pytest.mark.parametrize("name", ["", "a\0b", "x" * 300, 3])
def test_a_bad_name_is_refused(name):
    result = add.enqueue(1)
    for change in (lambda: skip_sleep(result, name), lambda: revive(result, from_step=name)):
        with pytest.raises(ValueError, match="expected the name of a step"):
            change()


def test_a_retry_from_a_failure_repeats_only_that_step():
    ship = fails(1, "ship")
    result = enqueue(refunding(lambda context: [context.step("pay", note("pay")), context.step("ship", ship)]))
    work(), revive(result), work()
    assert (row(result).state, notes()) == ("DEAD", ["pay", "refund"])
    assert [revive(result, from_step="ship") for _ in range(2)] == [True, False]
    work()
    assert (outcome(result), notes(), steps(result)["refund"]) == (["pay", "ship"], ["pay", "refund", "ship"], "DONE")


def test_a_refused_retry_changes_nothing_and_leaves_the_transaction_usable():
    result = enqueue(refunding(lambda context: context.step("ship", fails(1, "ship"))))
    work()
    with transaction.atomic():
        with pytest.raises(ValueError, match=r"no stored failure named 'refund'. .* Its stored failures: 'ship'\.$"):
            revive(result, from_step="refund")
        assert (row(result).state, steps(result)) == ("DEAD", {"ship": "FAILED", "refund": "DONE"})


def test_a_task_that_is_still_going_keeps_its_failure():
    def body(context):
        with suppress(Discard):
            context.step("card", fails(1, "card"))
        context.sleep("pause", HOUR)

    result = enqueue(body)
    work()
    assert (revive(result, from_step="card"), steps(result)["card"]) == (False, "FAILED")
    assert (cancel(result), revive(result, from_step="card"), [*steps(result)]) == ("canceled", True, ["pause"])


@pytest.mark.parametrize(("times", "deeds"), [(1, ["use", "release"]), (2, ["release", "use"])])
def test_a_failure_can_be_forgotten_if_a_cancellation_has_prevented_its_cleanup(times, deeds):
    use = fails(times, "use")

    def body(context):
        try:
            context.step("use", use)
        finally:
            with context.cleanup():
                context.step("release", note("release"))

    result = enqueue(body)
    run = claim()
    with after_statement("step_insert", lambda: setattr(run, "canceled", cancel(result) == "requested")):
        settle(call(run))
    assert (outcome(result), steps(result), notes()) == ("CANCELED", {"use": "FAILED"}, [])
    for _ in range(times):
        assert revive(result, from_step="use")
        work()
    assert (row(result).state, notes()) == ("COMPLETED", deeds)


def trying(step, tries):
    def body(context):
        for _ in range(tries):
            with suppress(Discard, IdempotencyConflict):
                step(context)
                break
        context.step("end", note("end"))
        raise Discard

    return body


@pytest.mark.parametrize("name", ["card", "card (11)", "card\N{NO-BREAK SPACE}(11)"])
def test_of_several_tries_only_the_last_is_forgotten(name):
    card = fails(11, "card")
    result = enqueue(trying(lambda context: context.step("card", card), 11))
    work()
    with pytest.raises(ValueError, match=r"no stored failure named 'card \(9\)'"):
        revive(result, from_step="card (9)")
    revive(result, from_step=name), work()
    assert (notes(), [*steps(result).values()].count("FAILED")) == (["end", "card"], 10)


@pytest.mark.parametrize("method", ["step", "each", "run"])
def test_a_failure_cannot_be_forgotten_if_a_later_try_has_succeeded(method):
    Book.objects.create()
    add.using(idempotency_key="taken").enqueue(1)
    card, calls = fails(1, "card"), [bind(lambda context: note("card")()), add.using(idempotency_key="taken").bind(2)]
    tries = {
        "step": lambda context: context.step("card", card),
        "each": lambda context: context.each("card", Book.objects.all(), card),
        "run": lambda context: context.run("card", calls.pop() if len(calls) > 1 else calls[0]),
    }
    result = enqueue(trying(tries[method], 2))
    work()
    assert (notes(), Step.objects.filter(state="FAILED").count()) == (["card", "end"], 1)
    with pytest.raises(ValueError, match="Its stored failures: none"):
        revive(result, from_step="card")


def test_a_failed_each_continues_from_its_position():
    first, _ = Book.objects.create(), Book.objects.create()
    second = fails(1, "second")

    def mail(book):
        return note("first")() if book == first else second()

    result = enqueue(refunding(lambda context: context.each("mail", Book.objects.all(), mail)))
    work(), revive(result, from_step="mail"), work()
    assert (outcome(result), notes()) == (2, ["first", "refund", "second"])


def test_a_failure_between_the_steps_can_be_forgotten():
    check = fails(1, "check")
    result = enqueue(refunding(lambda context: check()))
    work(), revive(result, from_step="before refund"), work()
    assert (outcome(result), notes()) == ("check", ["refund", "check"])


def test_a_message_that_has_timed_out_is_awaited_again(commits):
    result = enqueue(refunding(lambda context: context.receive("paid", timeout=HOUR)), max_attempts=1)
    work(), pass_deadlines(), work(), revive(result, from_step="paid"), work()
    assert (outcome(result), send(result, "paid", 1), len(work()), outcome(result)) == ("PENDING", "sent", 1, 1)


@pytest.mark.parametrize("is_child_first", [True, False])
def test_retrying_the_called_task_and_then_the_call_repairs_the_flow(commits, is_child_first):
    calls = [bind(fails(1, "ship")), add.bind(1)]
    result = enqueue(refunding(lambda context: context.run("ship", calls)))
    work(), revive(called(result).get(state="DEAD"))
    if is_child_first:
        work()
    else:
        called(result).filter(state="PENDING").update(run_at=timezone.now() + timedelta(hours=1))
    revive(result, from_step="ship")
    if not is_child_first:
        assert len(work()) == 1
    prune(), pass_deadlines(), work()
    assert (outcome(result), called(result).count(), notes()) == (["ship", 3], 2, ["refund", "ship"])


def test_a_call_whose_task_is_still_dead_fails_again():
    call = bind(fails(1, "ship"))
    result = enqueue(refunding(lambda context: context.run("ship", call)))
    work(), revive(result, from_step="ship"), work()
    assert (row(result).state, called(result).count(), notes()) == ("DEAD", 1, ["refund"])


def test_a_call_that_has_timed_out_gets_its_whole_timeout_again():
    call = add.using(run_after=9 * HOUR).bind(1)
    result = enqueue(refunding(lambda context: context.run("add", call, timeout=HOUR)), max_attempts=1)
    run_next()
    step = Step.objects.filter(name="add")
    step.update(started_at=timezone.now() - timedelta(hours=3), deadline=timezone.now() - timedelta(hours=2))
    run_now(result), work(), revive(result, from_step="add"), work()
    assert (steps(result)["add"], round((step.get().deadline - timezone.now()) / timedelta(minutes=1))) == ("OPEN", 60)
    run_now(called(result).get()), work()
    assert outcome(result) == 3


@pytest.mark.parametrize("is_erased", [False, True])
def test_a_call_is_not_reopened_if_a_result_is_gone(is_erased):
    calls = [bind(fails(1, "ship")), add.using(erase=is_erased).bind(1)]
    result = enqueue(refunding(lambda context: context.run("ship", calls)))
    work()
    assert erase_all(here, "default") if is_erased else called(result).filter(state="COMPLETED").delete()
    with pytest.raises(ValueError, match="was deleted or erased"):
        revive(result, from_step="ship")
    assert (row(result).state, steps(result)["ship"]) == ("DEAD", "FAILED")


def test_a_call_does_not_take_its_task_from_a_later_step():
    call = add.using(run_after=HOUR, idempotency_key="same").bind(1)

    def body(context):
        with suppress(WaitTimeout):
            context.run("first", call, timeout=0)
        context.run("second", call)

    result = enqueue(body)
    work(), cancel(result)
    with pytest.raises(ValueError, match="A later step is waiting"):
        revive(result, from_step="first")
