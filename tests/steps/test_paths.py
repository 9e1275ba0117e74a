"""A replay that leaves the path of its stored steps is stopped."""

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import pytest
from asgiref.sync import sync_to_async
from django.db import connection

from django_dhara import Cancel, Discard, Limit, Unique, revive, send, task
from django_dhara.errors import WaitTimeout
from django_dhara.models import Step, Task
from django_dhara.run.state import Run
from django_dhara.states import EXPIRED
from django_dhara.steps import failures
from django_dhara.testing import run_all, steps_of
from tests.app.models import Note, Shelf
from tests.app.tasks import add
from tests.support.durable_runs import (
    ascripted,
    call,
    claim,
    deploy,
    enqueue,
    fail,
    here,
    note,
    notes,
    outcome,
    pass_deadlines,
    rescue,
    row,
    run_next,
    scripted,
    work,
)
from tests.support.effort import times

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]


def work_and_wait(result):
    work(), pass_deadlines(), work()
    return outcome(result)


def guarded_by_its_own_effect(context):
    context.step("first", bool)
    if not notes():
        context.step("card", note("card"))
        context.sleep("pause", 60)
        context.step("ship", note("ship"))


def chosen_by_the_attempt(context):
    context.step(name := "card" if context.attempt == 1 else "wallet", note(name))
    if name == "card":
        fail()


def skips_a_handler(context):
    paid = None
    try:
        notes()[0]
    except IndexError:
        with context.fallback():
            paid = context.step("card", note("card"))
            context.sleep("pause", 60)
    if not paid:
        context.step("wallet", note("wallet"))


@pytest.mark.parametrize(
    ("body", "action"),
    [
        (guarded_by_its_own_effect, "returns"),
        (chosen_by_the_attempt, "starts 'wallet'"),
    ],
)
def test_a_replay_stops_before_it_does_anything_new(body, action):
    error = work_and_wait(enqueue(body))
    assert f"StepError: This replay {action} on another path." in error
    assert ("not reached them: 'card'" in error, notes()) == (True, ["card"])


def test_a_replay_that_skips_a_handler_stops_before_it_does_anything_new():
    assert "This run starts 'wallet' on another path" in work_and_wait(enqueue(skips_a_handler))
    assert notes() == ["card"]


@pytest.mark.parametrize("backend", ["db", "dhara_manual"])
@pytest.mark.parametrize(
    "ending", [{"messages": {"paid": 1}}, {"messages": {"paid": WaitTimeout}}, {"skip_sleeps": True}]
)
def test_a_replay_must_come_back_to_the_wait_that_it_was_in(request, backend, ending):
    def body(context):
        if context.lease == 1:
            context.receive("paid", timeout=60) if "messages" in ending else context.sleep("paid", 60)
        context.step("ship", bool)

    request.getfixturevalue(backend)
    result = enqueue(body)
    run_all(**ending, raise_errors=False)
    assert "them: 'paid'." in outcome(result)


def test_a_message_that_the_task_never_asks_for_is_not_missed():
    send(result := enqueue(lambda context: context.step("ship", int)), "other")
    assert work_and_wait(result) == 0


def test_a_return_before_any_step_is_checked_wherever_the_steps_are():
    async def body(context):
        if context.lease == 1:
            await context.astep("card", bool)
            await context.asleep("pause", 60)

    assert "returns on another path" in work_and_wait(enqueue(body, ascripted))
    result = enqueue(lambda context: notes() or guarded_by_its_own_effect(context))
    assert "returns on another path" in work_and_wait(result)


@pytest.mark.parametrize("name", ["old", "it's", "'a', \"b\" and others.", "back\\"])
def test_an_operator_accepts_only_the_steps_that_the_error_names(name):
    def with_steps(*names):
        return lambda context: [*(context.step(each, note(each)) for each in names), context.receive("wait")][-1]

    result = enqueue(with_steps(name, "a"))
    work(), deploy(result, with_steps("a", "new"))
    assert f"them: {name!r}, 'wait'." in work_and_wait(result)
    revive(result), work()
    assert f"them: {name!r}, 'wait'." in outcome(result)
    revive(result, arguments={}), work()
    assert (outcome(result), notes()) == ("PENDING", [name, "a", "new"])
    deploy(result, with_steps("new"))
    assert work_and_wait(result) == "PENDING"
    send(result, "wait")
    assert "them: 'a'." in work_and_wait(result)


@pytest.mark.parametrize("count", [1, 60])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_steps_that_are_reached_again_after_an_acceptance_may_not_be_missed_later(count, is_waiting):
    def body(names, context):
        for name in names:
            context.step(name, bool)
        context.receive("go") if is_waiting else fail()

    names = [f"card {number}" for number in range(count)]
    result = enqueue(partial(body, names), max_attempts=1)
    work(), deploy(result, partial(body, ["audit", *names])), revive(result)
    assert "starts 'audit' on another path" in work_and_wait(result)
    revive(result, arguments={})
    assert "another path" not in work_and_wait(result)
    deploy(result, partial(body, ["audit", *names[1:], "wallet"])), revive(result)
    assert ("them: 'card 0', 'go'." if is_waiting else "them: 'card 0'.") in work_and_wait(result)


@pytest.mark.parametrize("waits", [False, True])
def test_one_step_is_required_again_although_many_stay_excused(waits):
    def body(names, context):
        for name in names:
            context.step(name, bool)
        context.receive("go") if waits else context.step("last", fail)

    result = enqueue(partial(body, ["card", *map(str, range(25))]), max_attempts=1)
    work(), deploy(result, partial(body, ["new", "card"])), revive(result), work_and_wait(result)
    revive(result, arguments={}), work()
    deploy(result, partial(body, ["new", "wallet"])), revive(result)
    assert ("them: 'card', 'go'." if waits else "them: 'card'.") in work_and_wait(result)


def test_accepting_another_order_does_not_accept_other_arguments():
    result = enqueue(adding([1, 2, 5], [2, 1, 100]))
    work(), revive(result, arguments={})
    assert "only change if you correct them" in work_and_wait(result)


def test_a_run_that_has_lost_its_task_does_not_change_the_note():
    result = enqueue(lambda context: [context.step("card", bool), context.receive("go")])
    work(), deploy(result, lambda context: None), work_and_wait(result), revive(result, arguments={})
    deploy(result, lambda context: [context.step("card", bool), context.receive("go")])
    run, before = claim(), row(result).payload
    rescue(here, run), call(run)
    assert row(result).payload == before


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("is_early", "ending"), [(True, "raises Cancel on another path"), (False, "CANCELED")])
def test_a_function_may_only_cancel_itself_after_its_stored_steps(is_async, is_early, ending):
    def body(context):
        if not (is_early and notes()):
            context.step("debit", note("debit"))
            context.sleep("pause", 60)
        raise Cancel

    assert ending in work_and_wait(enqueue(sync_to_async(body), ascripted) if is_async else enqueue(body))


def test_an_error_that_quotes_a_refusal_accepts_nothing():
    def quote(context):
        raise Discard(refusal)

    refusal = work_and_wait(result := enqueue(guarded_by_its_own_effect))
    deploy(result, quote), revive(result), work()
    deploy(result, guarded_by_its_own_effect), revive(result, arguments={}), work()
    assert outcome(result) == refusal


@pytest.mark.parametrize("misses_another", [False, True])
def test_a_retry_from_a_failure_may_miss_only_the_steps_that_followed_it(misses_another):
    def body(context):
        if not (notes() and misses_another):
            context.step("charge", bool)
        try:
            context.step("ship", note("ship") if notes() else fail)
        except ValueError:
            with context.fallback():
                context.receive("approved")
                context.step("refund", note("refund"))
            raise Discard from None
        context.sleep("pause", 60)
        return "done"

    send(result := enqueue(body), "approved")
    work(), revive(result, from_step="ship")
    assert ("them: 'charge'." if misses_another else "done") in work_and_wait(result)
    assert not result.corrected


def adding(*orders):
    """Return a function whose runs pass their calls in these orders."""

    def body(context):
        values = context.run("sums", [add.bind(number, 0) for number in orders[min(context.lease, len(orders)) - 1]])
        context.sleep("pause", 60)
        return values

    return body


@pytest.mark.parametrize(
    "orders", [([1, 2], [2, 1]), ([1, 2], [3, 4]), ([1, 2], [1, object()]), ([1, 2], [1, 2], [2, 1])]
)
def test_a_replay_does_not_pair_calls_with_the_values_of_others(orders):
    result = enqueue(adding(*orders))
    assert "The calls of 'sums' differ from the tasks" in work_and_wait(result)
    revive(result, arguments={})
    assert work_and_wait(result) == [1, 2]


def test_the_test_backends_compare_calls_too(dhara_manual):
    result = enqueue(adding([1, 2], [2, 1]))
    run_all(raise_errors=False)
    assert "differ from the tasks" in outcome(result)


@task
def name_of(row: Note | Shelf) -> str:
    return type(row).__name__


@pytest.mark.parametrize("is_swapped", [False, True])
def test_instances_of_two_models_differ_although_their_keys_are_equal(is_swapped):
    rows = [Note.objects.create(pk=90_001, text=""), Shelf.objects.create(pk=90_001)]

    def body(context):
        return context.run("all", map(name_of.bind, rows[::-1] if is_swapped and context.lease > 1 else rows))

    ended = work_and_wait(enqueue(body))
    assert "their order has changed" in ended if is_swapped else ended == ["Note", "Shelf"]


def test_called_tasks_may_be_gone():
    result = enqueue(adding([1, 2]))
    work(), Task.objects.exclude(id=result.id).delete()
    assert work_and_wait(result) == [1, 2]


@task(max_attempts=1)
def invert(number):
    return 1 / number


@task(unique=Unique("name"), max_attempts=1)
def once(name, number):
    return 1 / number


@task(takes_context=True, limits=Limit(1))
def limited(context, key):
    return scripted.func(context, key)


def test_a_unique_call_may_have_been_merged_with_another():
    assert work_and_wait(enqueue(lambda context: context.run("all", [once.bind("a", 1), once.bind("a", 2)]))) == [1, 1]


@pytest.mark.parametrize("calls", [[invert.bind(0)], [invert.bind(0), invert.bind(2)], [once.bind("a", 0)]])
def test_a_caller_does_not_go_on_with_a_value_that_was_corrected_in_its_called_task(calls):
    result = enqueue(lambda context: context.run("all", calls)[0])
    work(), revive(Task.objects.exclude(pk=result.id).get(state="DEAD").pk, arguments={"number": 2}), revive(result)
    assert "differ from the tasks" in work_and_wait(result)
    revive(result, arguments={})
    assert work_and_wait(result) == 0.5


@pytest.mark.parametrize("function", [limited, scripted.using(unique=Unique(compare="none", replace=True))])
@pytest.mark.parametrize(("seconds", "runs"), [([10, 10, 10], 1), ([30, 30, 30], 3), ([10] * 5, 2)])
def test_a_task_that_excludes_others_stays_in_its_run_while_its_steps_fit(monkeypatch, function, seconds, runs):
    def body(context):
        for number, duration in enumerate(seconds):
            context.step(str(number), partial(used.update, {context.lease: duration}))

    used = Counter()
    monkeypatch.setattr(Run, "seconds", property(lambda run: used[run.claim.lease]))
    result = enqueue(body, function, timeout=50)
    run_all(replay=False)
    assert (outcome(result), len(used)) == (None, runs)


@pytest.mark.parametrize(("seconds", "leases"), [(0.1, [1, 1]), (0.42, [1, 1]), (0.44, [1, 2])])
def test_a_task_that_excludes_others_keeps_time_for_its_longest_step_and_a_third_more(monkeypatch, seconds, leases):
    def take(lease):
        used[lease] += seconds
        return lease

    used = Counter()
    monkeypatch.setattr(Run, "seconds", property(lambda run: used[run.claim.lease]))
    function = scripted.using(unique=Unique(compare="none", replace=True), timeout=1)
    result = enqueue(lambda context: [context.step(name, partial(take, context.lease)) for name in "ab"], function)
    work()
    assert outcome(result) == leases


@task(takes_context=True, limits=Limit(1, fifo=True), timeout=50)
def in_line(context):
    context.step("first", lambda: setattr(context._run, "started", context._run.started - 10))
    return context.step("second", lambda: context.lease)


def test_a_task_that_keeps_its_place_in_line_makes_room_for_a_long_step():
    result = in_line.enqueue()
    run_all(replay=False)
    assert outcome(result) == 2


def test_accepting_a_corrected_task_does_not_accept_another_order():
    numbers = [0, 4]
    result = enqueue(lambda context: [context.run("all", map(invert.bind, numbers)), context.sleep("pause", 60)])
    work(), revive(Task.objects.exclude(pk=result.id).get(state="DEAD").pk, arguments={"number": 2}), revive(result)
    assert "Correct this task too" in work_and_wait(result)
    revive(result, arguments={}), work(), numbers.reverse()
    assert "their order has changed" in work_and_wait(result)


def test_an_expiry_of_the_celery_layer_is_not_another_path():
    def expire(context):
        raise Cancel(EXPIRED)

    result = enqueue(guarded_by_its_own_effect)
    work(), deploy(result, expire)
    assert work_and_wait(result) == "CANCELED"


def accept_with_an_old_mark(result, last):
    """Give the task the mark that table formats 4 to 6 have for "get the row, or else create it", and let it go on."""
    mark = Step.objects.filter(name=f"{failures.BEFORE}create")
    assert mark.update(types=failures.to_note({"class": "IndexError", "last": last})) == 1
    assert "on another path" in work_and_wait(result)
    revive(result, accept_changes=True)
    return work_and_wait(result)


@pytest.mark.parametrize(("number", "ending"), [(1, "shipped"), (0, "the code between the steps raised")])
def test_a_replay_does_not_skip_the_failure_of_a_task_that_a_handler_has_called(number, ending):
    def body(context):
        try:
            notes()[0]
        except IndexError:
            with context.fallback():
                context.step("create", note("create"))
                context.run("pay", invert.bind(number))
        return context.step("ship", note("shipped"))

    result = enqueue(body)
    run_next()
    assert ending in accept_with_an_old_mark(result, last="pay")


def test_an_early_message_does_not_let_a_replay_skip_the_rest_of_a_handler():
    def body(context):
        try:
            notes()[0]
        except IndexError:
            with context.fallback():
                context.step("create", note("create"))
                context.step("charge", fail)
                context.receive("approved")
        context.step("ship", bool)

    send(result := enqueue(body), "approved")
    run_next()
    assert "the code between the steps raised" in accept_with_an_old_mark(result, last="approved")


def test_unique_calls_may_not_swap_places():
    result = enqueue(lambda context: context.run("all", [once.bind(x, 1) for x in ("ab", "ba")[context.lease > 1]]))
    assert "differ from the tasks" in work_and_wait(result)


@pytest.mark.usefixtures("commits")
def test_a_connection_that_was_lost_does_not_fail_a_function_without_steps(other_session):
    def body(context):
        if context.lease == 1:
            fail()
        with other_session.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, 10000)", [connection.connection.info.backend_pid])
            return cursor.fetchone()[0]

    result = enqueue(body)
    send(result, "unused")  # without any row among the steps, the run would not look for them
    assert (len(work()), outcome(result)) == (2, True)


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_replay_does_not_skip_a_message_that_a_handler_is_waiting_for(is_sent):
    def body(context):
        try:
            notes()[0]
        except IndexError:
            with context.fallback():
                context.step("create", note("create"))
                context.receive("approved", timeout=60)
        return context.step("ship", note("shipped"))

    result = enqueue(body)
    work(), is_sent and send(result, "approved")
    assert ("shipped" if is_sent else "the code between the steps") in accept_with_an_old_mark(result, last="approved")


def wander(draw, context):
    """Go down a tree of steps. Each is named by the way to it, which a replay may not find again."""
    name = ""
    while len(name) < 5 and (choice := draw.choices("ab.", [30, 2, 1])[0]) != ".":
        name += choice
        with suppress(ValueError):
            context.step(name, fail if len(name) == 2 else bool)
    return name


def test_a_function_that_branches_at_random_keeps_to_one_path_or_dies(dhara_manual):
    endings = set()
    for seed in range(times(60)):
        result = enqueue(partial(wander, Random(seed)))
        run_all(replay=True, raise_errors=False)
        ending, names = outcome(result), list(steps_of(result))
        assert all(names[-1].startswith(name) for name in names), seed
        assert "on another path" in ending or all(map(ending.startswith, names)), seed
        endings.add(result.state)
    assert endings == {"COMPLETED", "DEAD"}
