"""Correcting the arguments of a task in Python."""

import re
import threading
from asyncio import CancelledError
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from functools import partial
from uuid import UUID, uuid4

import pytest
from django.db import connections, transaction
from django.db.models import Prefetch

from django_dhara import Cancel, cancel, on, revive, run_now, send, task
from django_dhara.access.corrections import read_corrections
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.errors import (
    ArgumentsError,
    Discard,
    IdempotencyConflict,
    PayloadError,
    SoftTimeout,
    TaskCanceled,
    UnknownFunction,
)
from django_dhara.models import Attempt, Link, Step, Task
from django_dhara.operate.tasks import change
from django_dhara.pruning.retention import erase_all
from django_dhara.states import ERASED, State
from django_dhara.tasks import registry
from django_dhara.testing import run_all, run_one
from tests.app.by_hand import variadic
from tests.app.corrected import (
    check_out,
    export,
    fetch_rate,
    fulfill,
    pay,
    price,
    rent,
    ship_or_refund,
    weigh,
    weigh_by_id,
)
from tests.app.models import Book, Effect, Parcel, Shelf
from tests.app.typed import untyped
from tests.support.rows import a_task, ago, row

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

REDACT = {"REDACT": "tests.app.corrected.hide_card"}


def value_of(result):
    run_all()
    result.refresh()
    return result.return_value


def history(task_id):
    options = (Task.objects.get(pk=task_id).metadata or {}).get("dhara.options")
    return [(each.by, each.changes, each.removed) for each in read_corrections("default", task_id, options)]


def test_the_same_task_continues_with_its_steps_messages_key_and_flow():
    result = fulfill.using(idempotency_key="26").enqueue(26, "DLH")
    follower = untyped.using(after=result).enqueue()
    send(result, "paid", "yes")
    run_all(raise_errors=False)
    assert revive(result, arguments={"carrier": "DHL", "order_id": 26}, by="ann")
    send(fulfill, "packed", "box", key="26")
    assert value_of(result) == [True, "yes", "box"]
    assert (Effect.objects.count(), fulfill.get_result(result.id).args) == (1, [26, "DHL"])
    assert history(result.id) == [("ann", {"carrier": ['"DLH"', '"DHL"']}, 0)]
    assert not revive(result, arguments={"carrier": "UPS"})
    assert Task.objects.get(pk=follower.id).state != State.CANCELED


def test_refresh_loads_the_corrected_arguments():
    result = pay.enqueue(Decimal(1), currency="EUD")
    run_all(raise_errors=False)
    result.refresh()
    assert not result.corrected
    revive(result, arguments={"amount": Decimal(2), "currency": "EUR"})
    result.refresh()
    assert (result.corrected, result.args, result.kwargs) == (True, [Decimal(2)], {"currency": "EUR"})


@task(takes_context=True, max_attempts=1)
def knows_if_corrected(context, number):
    return 1 / number, context.task_result.corrected


def test_a_running_task_knows_that_it_was_corrected():
    right, wrong = knows_if_corrected.enqueue(1), knows_if_corrected.enqueue(0)
    run_all(raise_errors=False), revive(wrong, arguments={"number": 1}), run_all(raise_errors=False)
    assert (right.wait(), wrong.wait()) == ((1, False), (1, True))


def test_a_correction_and_a_retry_from_a_failure_are_one_change():
    result = rent.enqueue(0)
    run_all(raise_errors=False)
    with pytest.raises(ValueError, match="multiply"):
        revive(result, arguments={"days": 5}, from_step="multiply")
    assert history(result.id) == []
    assert revive(result, arguments={"days": 3}, from_step="divide")
    assert value_of(result) == 10


def effects_after_run(result, *, replay=False):
    run_all(replay=replay, raise_errors=False)
    return Task.objects.get(pk=result.id).state, list(Effect.objects.order_by("pk").values_list("task", flat=True))


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize(("answer", "paid"), [({}, ["card", "wallet"]), ({"method": "card"}, ["card"])])
def test_a_correction_that_leads_past_a_stored_step_must_be_confirmed_or_taken_back(answer, paid, replay):
    result = check_out.enqueue("card", "DLH")
    run_all(raise_errors=False)
    change_method = partial(revive, result, arguments={"method": "wallet", "carrier": "DHL"})
    for retry in change_method, partial(revive, result), change_method:
        assert retry()
        assert effects_after_run(result, replay=replay) == (State.DEAD, ["reserve", "card"])
        result.refresh()
        assert re.search("starts 'wallet' on another path.*: 'card'. Put the old", result.errors[-1].traceback)
    assert revive(result, arguments=answer)
    assert effects_after_run(result, replay=replay) == (State.COMPLETED, ["reserve", *paid, "ship"])


def test_a_correction_that_leads_past_all_steps_must_be_confirmed():
    result = check_out.enqueue("card", "DLH")
    run_all(raise_errors=False), revive(result, arguments={"method": "gift"})
    assert effects_after_run(result) == (State.DEAD, ["reserve", "card"])
    [copy] = change("copy", [UUID(result.id)], database="default").copies.values()
    revive(result, arguments={}, by="ann")
    assert effects_after_run(result) == (State.COMPLETED, ["reserve", "card"])
    assert history(result.id)[1:] == [("ann", {}, 0)]
    assert Task.objects.get(pk=copy).state == State.COMPLETED  # it has no stored steps


@task(takes_context=True, max_attempts=1)
def scripted(context, value):
    return scripted.func.body(context, value)


def die_and_correct(body, value, *, first=0, **options):
    scripted.func.body = body
    result = scripted.enqueue(first)
    run_all(raise_errors=False)
    revive(result, arguments={"value": value}, **options)
    run_all(replay=True, raise_errors=False)
    result.refresh()
    return result


def pay_by(ending, **options):
    """Return a function whose step "card" takes effect, and then ends in this way the first time."""

    def charge(method):
        Effect.objects.create(task=method)
        return ending() if Effect.objects.count() == 1 and method == "card" else None

    return lambda context, value: context.step(method := value or "card", lambda: charge(method), **options)


def fail(error):
    raise error


@pytest.mark.parametrize(
    "ending", [object, *(partial(fail, error) for error in (SoftTimeout, CancelledError, TaskCanceled, SystemExit))]
)
@pytest.mark.parametrize(("answer", "effects"), [({}, ["card", "wallet"]), ({"value": "card"}, ["card", "card"])])
def test_a_correction_must_reach_a_step_that_has_begun_and_was_not_stored(ending, answer, effects):
    result = die_and_correct(pay_by(ending), "wallet")
    assert re.search("starts 'wallet' on another path.*: 'card'. Put", result.errors[-1].traceback)
    revive(result, arguments={"value": "cash"})
    run_all(raise_errors=False)
    revive(result, arguments={"value": "wallet"})
    assert effects_after_run(result) == (State.DEAD, ["card"])
    revive(result, arguments=answer)
    assert effects_after_run(result) == (State.COMPLETED, effects)


def test_a_correction_must_reach_an_interrupted_step_after_the_function_has_canceled_itself():
    def body(context, value):
        try:
            pay_by(partial(fail, SoftTimeout))(context, value)
        except SoftTimeout:
            raise Cancel from None

    assert "has undone them: 'card'" in die_and_correct(body, "wallet").errors[-1].traceback


def test_a_return_must_not_miss_a_step_that_was_not_stored():
    body = pay_by(object)
    result = die_and_correct(lambda context, value: value or body(context, value), "gift")
    assert re.search("returns on another path.*: 'card'. Put", result.errors[-1].traceback)


@pytest.mark.parametrize(("ending", "atomic"), [(partial(fail, ValueError), False), (object, True)])
def test_a_correction_may_avoid_a_step_that_has_failed_by_itself_or_was_rolled_back(ending, atomic):
    assert die_and_correct(pay_by(ending, atomic=atomic), "wallet").state == State.COMPLETED


@pytest.mark.parametrize("error", ["WorkerLost", "ChildDied", "TaskTimeout", "TaskInterrupted", None])
@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_correction_after_a_run_that_was_cut_off_must_be_confirmed(error, has_gone_on):
    result = check_out.enqueue("card", "DLH")
    Task.objects.update(lease=1)
    if error:
        times = {"started_at": ago(0), "number": 1, "worker_id": uuid4()}
        Attempt.objects.create(task_id=result.id, lease=1, error_class=f"django_dhara.errors.{error}", **times)
    else:
        Task.objects.update(interrupted=1)
    run_all(raise_errors=False) if has_gone_on else cancel(result)
    Task.objects.filter(state=State.DEAD).update(interrupted=0)  # as steps do for a task with several attempts
    for carrier in () if has_gone_on else ("UPS", "DHL"):
        revive(result, arguments={"carrier": carrier})
        assert effects_after_run(result) == (State.DEAD, [])
        assert "An earlier run was cut off" in Attempt.objects.latest("pk").message
    revive(result, arguments={"carrier": "DHL"} if has_gone_on else {})
    assert effects_after_run(result) == (State.COMPLETED, ["reserve", "card", "ship"])


def test_a_refused_fallback_stores_nothing_that_would_let_a_retry_run_it():
    charges = []

    def body(context, value):
        try:
            Task.objects.get(lease__gt=value)
        except Task.DoesNotExist:
            with context.fallback():
                context.step("wallet", lambda: charges.append("wallet"))
            return
        context.step("card", lambda: charges.append("card"))
        context.step("ship", lambda: 1 / (len(charges) - 1))

    result = die_and_correct(body, 1000)
    revive(result), run_all(raise_errors=False), result.refresh()
    assert (result.state, charges) == (State.DEAD, ["card"])
    revive(result, arguments={"value": 0}), charges.append("in stock"), run_all(), result.refresh()
    assert (result.state, charges) == (State.COMPLETED, ["card", "in stock"])


def test_the_next_try_of_a_stored_failure_does_not_run_on_another_path():
    charges = []

    def body(context, value):
        if not value:
            context.step("card", lambda: charges.append("card"))
        with suppress(ZeroDivisionError):
            return context.step("rest", lambda: charges.append(1 / value))
        return context.step("rest", lambda: charges.append(1 / value))

    assert (die_and_correct(body, 1).state, charges) == (State.DEAD, ["card"])


@pytest.mark.parametrize("first", ["card", "card and others"])
def test_accepting_an_error_does_not_accept_missing_a_step_that_it_only_mentions(first):
    is_deployed = False

    def body(context, value):
        if not value:
            context.step(first, bool)
        if not is_deployed:
            context.each("all", Task.objects.all(), lambda row: 1 / value)
        context.step("new", bool)

    result = die_and_correct(body, 1)
    is_deployed = True
    revive(result, arguments={}), run_all(raise_errors=False), result.refresh()
    assert result.state == State.DEAD
    assert "nothing has undone them: 'all'." in result.errors[-1].traceback


@pytest.mark.parametrize("deploy", ["a new step", "an early return", "another query"])
def test_a_correction_no_longer_binds_a_task_that_has_gone_on(deploy):
    def body(context, value):
        if deployed == "an early return":
            return
        if deployed == "a new step":
            context.step("audit", bool)
        context.each("all", Effect.objects.filter(task=str(deployed == "another query")), id)
        context.step("divide", lambda: 1 / value)
        context.receive("delivered")

    deployed = None
    result, deployed = die_and_correct(body, 1), deploy
    send(result, "delivered")
    if deploy != "another query":  # this stops any task
        assert re.search("This replay .* on another path", error := last_error(result))
        assert "corrected" not in error
        revive(result, accept_changes=True)
    assert effects_after_run(result) == (State.COMPLETED, [])


def test_a_wait_that_ends_does_not_release_a_corrected_task():
    def body(context, value):
        if not value:
            context.step("card", bool)
        context.receive("paid")
        context.step("wallet", bool)

    scripted.func.body = body
    result = scripted.enqueue(0)
    run_all(), cancel(result), revive(result, arguments={"value": 1}), run_all(), send(result, "paid")
    assert effects_after_run(result, replay=True) == (State.DEAD, [])


def test_the_error_lists_all_that_a_confirmation_would_accept():
    def body(context, value):
        context.each("all", Effect.objects.filter(pk=value), id)
        context.step(f"pay {value}", bool)
        context.step("divide", lambda: 1 / value)

    assert re.search("'pay 0'. The query of 'all' has changed", die_and_correct(body, 1).errors[-1].traceback)


def test_only_differences_that_an_error_has_listed_are_accepted():
    def body(context, value):
        if value and is_down:
            raise ConnectionError
        context.step(f"pay {value}", bool)
        context.each("all", Effect.objects.filter(pk__gte=value), lambda _: 1 / value)

    Effect.objects.create()
    is_down = True
    result, is_down = die_and_correct(body, 1), False
    for problem in "undone them: 'all', 'pay 0'", "The query of 'all' has changed":
        revive(result, arguments={}), run_all(raise_errors=False), result.refresh()
        assert result.state == State.DEAD
        assert problem in result.errors[-1].traceback
    revive(result, arguments={})
    assert effects_after_run(result)[0] == State.COMPLETED


def test_the_query_of_a_step_after_a_forgotten_failure_is_compared():
    def body(context, value):
        with suppress(ZeroDivisionError):
            context.step("coupon", lambda: 1 / value)
        context.each("all", Effect.objects.filter(pk__gte=value), lambda _: 1 / value)

    Effect.objects.create()
    assert "The query of 'all' has changed" in die_and_correct(body, 1, from_step="coupon").errors[-1].traceback


@pytest.mark.parametrize("is_changed", [False, True])
def test_the_prefetches_of_a_query_are_compared_too(is_changed):
    def body(context, value):
        books = Prefetch("books", Book.objects.filter(pk__gte=value * is_changed))
        context.each("all", Shelf.objects.prefetch_related(books), id)
        context.step("divide", lambda: 1 / value)

    assert ("The query of 'all' has changed" in die_and_correct(body, 1).errors[-1].traceback) is is_changed


def test_an_unfinished_each_does_not_continue_on_another_path():
    def body(context, value):
        if not value:
            context.step("card", bool)
        context.each("all", Effect.objects.all(), lambda row: 1 / value and row.delete())

    Effect.objects.create()
    assert re.search("continues 'all' on another path.*'card'", die_and_correct(body, 1).errors[-1].traceback)
    assert Effect.objects.exists()


def test_an_early_message_does_not_let_a_step_of_its_name_start():
    def body(context, value):
        if value:
            context.run("wallet", price.bind())
        context.step("card", bool)
        send(context.task_result, "wallet")
        raise Discard

    assert "starts 'wallet' on another path" in die_and_correct(body, 1).errors[-1].traceback
    assert Task.objects.count() == 1


def test_a_corrected_task_must_reach_the_tasks_that_it_has_called():
    scripted.func.body = lambda context, value: context.run(f"call {value}", price.using(run_after=3600).bind())
    result = scripted.enqueue(0)
    run_all(raise_errors=False)
    cancel(result)
    revive(result, arguments={"value": 1})
    run_all(raise_errors=False)
    result.refresh()
    assert "undone them: 'call 0'." in result.errors[-1].traceback


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(("count", "listed"), [(2, "'a', 'b'. Put"), (11, "'i', 'j' and others. Put")])
def test_the_error_names_the_steps_that_a_return_has_missed(count, listed, is_loaded):
    def body(context, value):
        if is_loaded:
            context.step("z", bool)
        if not value:
            for name in "kjihgfedcba"[-count:]:
                context.step(name, bool)
            raise Discard

    result = die_and_correct(body, 1)
    assert listed in result.errors[-1].traceback
    revive(result, arguments={})
    assert effects_after_run(result)[0] == State.COMPLETED


def test_accepting_one_missed_step_does_not_accept_another():
    def body(context, value):
        for name in names:
            context.step(name, bool)
        context.step("divide", lambda: 1 / value)

    scripted.func.body, names = body, "ab"
    result = scripted.enqueue(0)
    run_all(raise_errors=False)
    for names, arguments in ("a", {"value": 1}), ("", {}):  # noqa: B007 - the function reads `names`
        revive(result, arguments=arguments), run_all(raise_errors=False), result.refresh()
    assert "undone them: 'a'." in result.errors[-1].traceback
    revive(result, arguments={})
    assert effects_after_run(result)[0] == State.COMPLETED


@pytest.mark.parametrize("case", ["same value", "no value", "position without a query", "begun later"])
def test_a_query_that_differs_in_each_run_is_only_compared_across_a_correction(case):
    def body(context, value):
        context.step("divide", lambda: 1 / (value + (case != "begun later")))
        context.each("all", Effect.objects.exclude(task=str(uuid4())), lambda _: 1 / len(fixes))

    Effect.objects.create()
    scripted.func.body, fixes = body, []
    result = scripted.enqueue(0)
    run_all(raise_errors=False)
    if case == "position without a query":  # as an older table format has it
        sql.on("default")("UPDATE dhara_step SET value = (value::jsonb - 'query')::text WHERE kind = 'EACH'", {})
    if case == "begun later":
        revive(result, arguments={"value": 1}), run_all(raise_errors=False)
    fixes.append(True)
    revive(result, arguments={"same value": {"value": 0}, "position without a query": {"value": 1}}.get(case, {}))
    assert effects_after_run(result)[0] == State.COMPLETED
    assert len(history(result.id)) == (case in ("position without a query", "begun later"))


def test_an_error_from_before_a_correction_cannot_be_accepted():
    result = check_out.enqueue("card", "DLH")
    run_all(raise_errors=False), revive(result, arguments={"method": "wallet"}), run_all(raise_errors=False)
    revive(result, arguments={"carrier": "DHL"}), cancel(result), revive(result, arguments={})
    assert effects_after_run(result) == (State.DEAD, ["reserve", "card"])


def test_an_ordinary_error_does_not_offer_to_accept_anything():
    def body(context, value):
        if not value:
            context.step("card", bool)
        raise Discard

    assert "arguments={}" not in die_and_correct(body, 1).errors[-1].traceback


def test_a_corrected_task_need_not_come_to_a_wait_that_has_not_ended():
    result = check_out.enqueue("card", "snail")
    send(result, "unexpected")
    run_all(), cancel(result), revive(result, arguments={"carrier": "DHL"})
    assert effects_after_run(result) == (State.COMPLETED, ["reserve", "card", "ship"])


@pytest.mark.parametrize("is_one_change", [False, True])
@pytest.mark.parametrize("method", ["card", "wallet"])
def test_a_retry_from_a_failure_lets_only_that_step_run_unchecked(method, is_one_change):
    result, arguments = ship_or_refund.enqueue("card", "DLH"), {"method": method, "carrier": "DHL"}
    run_all(raise_errors=False)
    if is_one_change:
        revive(result, arguments=arguments, from_step="ship")
    else:
        revive(result, arguments=arguments), run_all(raise_errors=False), revive(result, from_step="ship")
    shipped = ["ship"] if method == "card" else []
    assert effects_after_run(result, replay=True) == (State.DEAD, ["card", "refund", *shipped])
    result.refresh()
    assert re.search("undone them: .*'refund'", result.errors[-1].traceback)
    revive(result, arguments={})
    assert effects_after_run(result)[0] == State.COMPLETED


@task(max_attempts=1)
def invert(number, unit=None):
    return 1 / number


def last_error(result):
    run_all(raise_errors=False), result.refresh()
    assert result.state == State.DEAD
    return result.errors[-1].traceback


def test_a_called_task_must_be_corrected_too():
    result = die_and_correct(lambda context, value: context.run("call", invert.bind(value, Decimal(1))), 2)
    assert "The calls of 'call' differ from the tasks" in last_error(result)
    revive(Task.objects.get(function=invert.module_path).pk, arguments={"number": 2}), revive(result)
    assert value_of(result) == 0.5


@pytest.mark.parametrize("numbers", [[1, 4], [2, 1]])
@pytest.mark.parametrize("has_ended", [False, True])
def test_the_values_of_other_calls_must_be_accepted(numbers, has_ended):
    scripted.func.body = lambda context, value: [context.run("call", map(invert.bind, value)), context.receive("go")][0]
    result = scripted.enqueue([1, 2])
    (run_all if has_ended else run_one)(), cancel(result)
    for arguments in {"value": numbers}, None:
        revive(result, arguments=arguments)
        assert "The calls of 'call' differ from the tasks" in last_error(result)
    revive(result, arguments={}), send(result, "go")
    assert value_of(result) == [1, 0.5]


@pytest.mark.parametrize(("is_answered", "state"), [(False, State.COMPLETED), (True, State.DEAD)])
def test_a_correction_does_not_lead_past_an_answer_unnoticed(is_answered, state):
    scripted.func.body = lambda context, value: (value < 1000 or context.receive("ok")) and context.step("pay", bool)
    result = scripted.enqueue(2000)
    run_all(), cancel(result), is_answered and send(result, "ok", False), revive(result, arguments={"value": 900})
    assert effects_after_run(result)[0] == state
    assert not is_answered or "The arguments were corrected" in last_error(result)


def test_an_erased_task_is_not_compared():
    scripted.func.body = lambda context, value: context.run("call", invert.bind(1)) / value
    result = scripted.enqueue(0)
    run_all(raise_errors=False)
    Task.objects.exclude(pk=result.id).update(payload={"args": [], "kwargs": {}}, reason=ERASED)
    revive(result, arguments={"value": 2})
    assert value_of(result) == 0.5


WAITS = {
    "length": lambda context, hours: context.sleep("wait", timedelta(hours=hours)),
    "date": lambda context, hours: context.sleep("wait", context.task_result.enqueued_at + timedelta(hours=hours)),
    "timeout": lambda context, hours: context.receive("wait", timeout=3600 * hours),
    "no timeout": lambda context, hours: context.receive("wait", timeout=None if hours == 1 else 3600 * hours),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_begins_again_once_its_new_time_is_accepted(wait):
    scripted.func.body = WAITS[wait]
    result = scripted.enqueue(1)
    run_all(), cancel(result), revive(result, arguments={"value": 5})
    assert "The time of 'wait' has changed, so that wait would have to begin again." in last_error(result)
    revive(result, arguments={}), run_all(), result.refresh()
    assert (result.state, round((Step.objects.get().deadline - result.enqueued_at) / timedelta(hours=1))) == (
        "PENDING",
        5,
    )


@pytest.mark.parametrize("wait", [*WAITS, "of an earlier release"])
def test_a_wait_whose_time_is_the_same_keeps_its_deadline(frozen_clock, wait):
    scripted.func.body = lambda context, value: WAITS.get(wait, WAITS["length"])(context, 1)
    result = scripted.enqueue(1)
    run_all(), cancel(result), revive(result, arguments={"value": 5})
    if wait not in WAITS:
        Step.objects.update(types=None)
    deadline = Step.objects.get().deadline
    frozen_clock.advance(600)
    run_one(), run_now(result)
    scripted.func.body = WAITS.get(wait, WAITS["length"])  # a later deploy may change the time
    run_one(), result.refresh()
    assert (result.state, Step.objects.get().deadline) == (State.PENDING, deadline)


@pytest.mark.parametrize("count", [1, 25])
def test_new_times_of_sleeps_that_are_over_are_accepted_at_once(count):
    def body(context, value):
        context.sleep("skipped", 60)
        for number in range(count):
            context.sleep(f"wait {number}", value)
        return 60 / value

    scripted.func.body = body
    result = scripted.enqueue(0)
    run_all(skip_sleeps=True, raise_errors=False), revive(result, arguments={"value": 60})
    assert "has changed, but that sleep is over" in last_error(result)
    assert "skipped" not in last_error(result)
    revive(result, arguments={})
    assert value_of(result) == 1


def test_the_original_and_the_corrected_call_are_both_duplicates():
    keyed = pay.using(idempotency_key="1")
    result = keyed.enqueue(Decimal(1), "EUD")
    run_all(raise_errors=False)
    revive(result, arguments={"currency": "EUR"})
    assert {keyed.enqueue(Decimal(1), currency).id for currency in ("EUD", "EUR")} == {result.id}
    with pytest.raises(IdempotencyConflict):
        keyed.enqueue(Decimal(1), "USD")


def test_a_conflict_does_not_show_the_history():
    cancel(result := pay.using(idempotency_key="1").enqueue(1, "EUD"))
    revive(result, arguments={"currency": "EUR"})
    with pytest.raises(IdempotencyConflict, match="EUR") as conflict:
        pay.using(idempotency_key="1").enqueue(1, "USD")
    assert "EUD" not in str(conflict.value)


def test_limit_keys_and_unique_keys_follow_the_arguments():
    cancel(result := export.enqueue("acme"))
    revive(result, arguments={"note": "again"})
    assert export.enqueue("acme").id == result.id
    cancel(result)
    revive(result, arguments={"tenant": "bolt"})
    assert Task.objects.values_list("state", "line").get() == ("HELD", "corrected\tbolt\n")
    assert not export.enqueue("acme").duplicate


def test_a_newer_call_with_the_old_arguments_does_not_replace_a_corrected_task():
    result = fetch_rate.enqueue("EUD")
    run_all(raise_errors=False)
    fetch_rate.enqueue("EUD")
    run_all(raise_errors=False)
    revive(result, arguments={"currency": "EUR"})
    assert value_of(result) is None


@pytest.mark.django_db(transaction=True)
def test_the_result_of_another_task_is_kept_or_replaced():
    upstream = price.enqueue()
    kept, replaced = (pay.enqueue(upstream.as_argument(), "EUD") for _ in range(2))
    run_all(raise_errors=False)
    revive(kept, arguments={"currency": "EUR"})
    assert value_of(kept) == "Decimal('9.90') "
    with pytest.raises(ArgumentsError, match="cannot make a task wait"):
        revive(replaced, arguments={"amount": upstream.as_argument()})
    revive(replaced, arguments={"currency": "EUR", "amount": Decimal(2)})
    assert Link.objects.get(owner_id=replaced.id).argument is None
    assert value_of(replaced) == "Decimal('2') "


def test_arguments_that_no_longer_fit_the_function_are_repaired():
    stale = a_task(State.DEAD, function=fulfill.module_path, payload={"args": [26], "kwargs": {"gift": True}})
    with pytest.raises(ArgumentsError, match="carrier: The task has no value"):
        revive(stale, arguments={})
    revive(stale, arguments={"carrier": "DHL"})
    assert history(stale.id) == [("code", {"carrier": [None, '"DHL"']}, 1)]
    gone, other = Parcel.objects.create(), Parcel.objects.create()
    deleted, changed = weigh.enqueue(gone), weigh.enqueue(gone)
    gone.delete()
    Task.objects.filter(pk=changed.id).update(function=weigh_by_id.module_path, max_attempts=1)
    run_all(raise_errors=False)
    with pytest.raises(ArgumentsError, match="parcel: The current value no longer fits"):
        revive(changed, arguments={})
    revive(deleted, arguments={"parcel": other})
    revive(changed, arguments={"parcel": "7"})
    assert (value_of(deleted), Task.objects.get(pk=changed.id).result) == (True, "7")
    broken = a_task(State.DEAD, function=weigh_by_id.module_path, payload=[1])
    assert revive(broken, arguments={"parcel": "8"})


@pytest.mark.parametrize(
    ("stored", "missing"),
    [
        ({"args": [26, "a fee", "DHL"], "kwargs": {}}, {"carrier": "DHL"}),
        ({"args": [26, "a fee"], "kwargs": {"carrier": "DHL"}}, {}),
    ],
)
def test_positional_arguments_are_not_guessed_after_a_parameter_was_removed(stored, missing):
    stale = a_task(State.DEAD, function=fulfill.module_path, payload=stored)
    with pytest.raises(
        ArgumentsError, match=f"no longer match the parameters. Give {', '.join(['order_id', *missing])} "
    ):
        revive(stale, arguments={})
    assert revive(stale, arguments={"order_id": 26, **missing})
    corrected = fulfill.get_result(stale.id)
    assert ([*corrected.args, *corrected.kwargs.values()], corrected.kwargs) == ([26, "DHL"], stored["kwargs"])
    assert history(stale.id)[0][2] == 1


def test_a_kept_keyword_does_not_get_the_type_of_a_removed_argument():
    cancel(result := untyped.enqueue(26, Decimal("1.5"), carrier="4111"))
    Task.objects.update(function=fulfill.module_path)
    revive(result.id, arguments={"order_id": 26})
    assert fulfill.get_result(result.id).kwargs == {"carrier": "4111"}


def test_parameters_of_every_kind_are_corrected():
    cancel(result := variadic.enqueue(1, 2, 3, 4))
    revive(result, arguments={"first": True, "more": (5, 6), "named": {"a": None}})
    result = variadic.get_result(result.id)
    assert (repr(result.args), result.kwargs) == ("[True, 2, 3, 5, 6]", {"a": None})
    assert [*history(result.id)[0][1]] == ["first", "more", "named"]


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"named": {"third": 2}}, ArgumentsError, "is a parameter of its own"),
        ({"frist": 1}, ArgumentsError, r"\(first, second, third, \*more, \*\*named\) has no parameter 'frist'"),
        ({"more": "ab"}, ArgumentsError, "must be a list"),
        ({"first": object()}, PayloadError, "args"),
        ([1], TypeError, "arguments must map"),
    ],
)
def test_an_invalid_correction_changes_nothing(arguments, error, text):
    dead = a_task(State.DEAD, function=variadic.module_path)
    before = row(dead)
    with pytest.raises(error, match=text):
        revive(dead, arguments=arguments)
    assert row(dead) == before


def test_tasks_without_a_caller_or_a_function_cannot_be_corrected(monkeypatch):
    monkeypatch.setattr(registry, "internal", {pay.module_path})
    monkeypatch.setattr(registry, "followers", {})
    on(price)(untyped)
    follower = a_task(State.DEAD, function=untyped.module_path, payload={"args": [], "kwargs": {}, "ended": "1"})
    for dead in follower, a_task(State.DEAD, function=pay.module_path):
        with pytest.raises(ArgumentsError, match="Dhara supplies the arguments"):
            revive(dead, arguments={})
    with pytest.raises(UnknownFunction):
        revive(a_task(State.DEAD, function="tests.app.explosive.run"), arguments={})
    with pytest.raises(TaskResultDoesNotExist):
        revive(Task(), arguments={})


def test_the_history_keeps_no_redacted_or_erased_value(settings):
    result = pay.using(erase=True).enqueue(Decimal(1), currency="EUD", card="first")
    run_all(raise_errors=False)
    revive(result, arguments={"card": "second", "currency": "EUT"})
    run_all(raise_errors=False)
    settings.DHARA = REDACT
    revive(result, arguments={"card": "third", "currency": "EUR"})
    assert [changes for _, changes, _ in history(result.id)] == [
        {"card": None, "currency": None},  # stored before REDACT was set
        {"card": None, "currency": ['"EUT"', '"EUR"']},
    ]
    assert "third" not in Task.objects.get().payload["private"]
    run_all()
    Task.objects.update(finished_at=ago(60))
    erase_all(sql.on("default"), "default")
    assert [changes for _, changes, _ in history(result.id)] == [{"card": None, "currency": None}] * 2
    assert not any(text in str(Task.objects.values().get()) for text in ("EU", "first", "second", "third"))


@pytest.mark.parametrize("is_redacting_before", [False, True])
def test_the_history_hides_an_old_value_even_if_the_new_one_is_shown(settings, is_redacting_before):
    settings.DHARA = REDACT if is_redacting_before else {}
    cancel(result := pay.enqueue(Decimal(1), card="4111"))
    revive(result, arguments={"card": ""})
    settings.DHARA = REDACT
    assert [changes for _, changes, _ in history(result.id)] == [{"card": None}]


def test_a_copy_does_not_show_the_corrections_of_its_original():
    dead = a_task(State.DEAD)
    revive(dead, arguments={"a": 2})
    cancel(dead)
    [copy] = change("copy", [dead.id], database="default").copies.values()
    assert (len(history(dead.id)), history(copy)) == (1, [])


@pytest.mark.django_db(transaction=True)
def test_only_one_of_two_concurrent_corrections_counts():
    dead, answers = a_task(State.DEAD), []

    def second():
        answers.append(revive(dead, arguments={"a": 3}))
        connections.close_all()

    thread = threading.Thread(target=second)
    with transaction.atomic():
        revive(dead, arguments={"a": 2})
        thread.start()
        while thread.is_alive() and not sql.on("default")("SELECT 1 FROM pg_locks WHERE NOT granted", {}):
            thread.join(0.01)
    thread.join()
    assert (answers, row(dead)["payload"]["args"]) == ([False], [2])
