"""Steps, sleeps and messages do what the manual says, and bad use gets a clear error that loses nothing."""

from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import permutations
from typing import TypedDict
from unittest.mock import patch
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from django.db import transaction
from django.utils import timezone

from django_dhara import cancel, revive, run_now, send, task
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import Discard, PayloadError, PayloadTooLarge, WaitTimeout
from django_dhara.models import Step, Task
from django_dhara.results import describe_failure
from django_dhara.run.state import Run
from django_dhara.run.stops import Stop
from django_dhara.states import StepKind
from django_dhara.steps.records import MAX_STEPS
from django_dhara.steps.running import steps as steps_module
from tests.app.models import Note, Parcel, Seat
from tests.app.tasks import add, count
from tests.app.typed import Access, Basket, Color, Invoice, Level, Line, Point, Value, echo
from tests.support import durable_runs as runs
from tests.support.durable_runs import (
    call,
    claim,
    enqueue,
    fail,
    finish,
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

pytestmark = pytest.mark.usefixtures("db")
HOUR = 3600


def resume():
    pass_deadlines()
    return work()


def receive(context):
    return context.receive("paid")


# ------------------------------------------------------------------------------------------------------------ steps


@pytest.mark.parametrize("stored", [2, 20])
def test_a_replay_gives_only_its_first_step_and_new_work_the_full_checks(stored):
    def body(context):
        for number in range(stored):
            assert context.step(f"step {number}", partial(int, number)) == number
            context.sleep(f"sleep {number}", 0)
        context.sleep("pause", HOUR)

    result, begin = enqueue(body), steps_module.Steps._begin
    work()
    with patch.object(steps_module.Steps, "_begin", autospec=True, side_effect=begin) as spy:
        resume()
    assert (outcome(result), [each.args[2] for each in spy.call_args_list]) == (None, ["step 0", "pause"])


def test_a_replay_may_not_ask_for_a_stored_step_twice():
    result = enqueue(lambda context: [context.step("first", int), context.step("second", int), context.sleep("z", 9)])
    work()
    runs.deploy(result, lambda context: [context.step(name, int) for name in ("first", "second", "second")])
    resume()
    assert "'second' is used twice" in outcome(result)


def test_a_stored_step_returns_its_value_and_the_code_between_steps_repeats():
    def body(context):
        note("between")()
        first = context.step("first", note("first"))
        context.sleep("pause", HOUR)
        return [first, context.step("second", note("second"), atomic=True)]

    result = enqueue(body)
    work(), resume()
    assert (outcome(result), notes()) == (["first", "second"], ["between", "first", "between", "second"])


@pytest.mark.parametrize(("atomic", "written"), [(False, ["try", "try"]), (True, ["try"])])
def test_a_failed_step_that_nothing_follows_is_retried(atomic, written):
    def body(context):
        context.step("first", note("first"))
        context.step(
            "try", lambda: [note("try")(), count.enqueue("x").id, context.lease == 1 and fail()], atomic=atomic
        )

    result = enqueue(body)
    run_next()
    assert (steps(result), row(result).failures) == ({"first": "DONE"}, 1)
    resume()
    assert (outcome(result), notes(), Task.objects.count()) == (None, ["first", *written], 1 + len(written))


def test_a_step_that_raised_may_be_tried_again_in_the_same_run():
    def body(context):
        with suppress(ValueError):
            context.step("try", fail)
        return context.step("try", lambda: 1)

    assert finish(body) == 1


def test_a_token_is_the_same_in_each_run_and_differs_by_task_and_name():
    def body(context):
        tokens.append((context.token("a"), context.token("b")))
        context.sleep("pause", HOUR)

    tokens = []
    enqueue(body), enqueue(body), work(), resume()
    assert (len(tokens), len({token for pair in tokens for token in pair})) == (4, 4)


def test_the_statements_of_a_run(django_assert_num_queries):
    enqueue(lambda context: context.token("unused"))
    run = claim()
    with django_assert_num_queries(0):
        call(run)
    enqueue(lambda context: [context.step(str(number), int) for number in range(20)] and context.sleep("pause", HOUR))
    for statement_count in (1 + 20 + 1, 1 + 1):
        run = claim()
        with django_assert_num_queries(statement_count):
            call(run)
        settle(run), pass_deadlines()


@pytest.mark.parametrize(
    ("options", "counts"),
    [({}, (0, 0, 0)), ({"max_attempts": 1}, (0, 2, 3)), ({"max_lost": 1}, (0, 2, 3))],
    ids=["default", "max_attempts=1", "max_lost=1"],
)
def test_a_new_step_resets_the_budgets_unless_the_task_runs_at_most_once(options, counts):
    result = enqueue(lambda context: [context.attempt, context.step("one", int), context.attempt], **options)
    Task.objects.update(lost=2, interrupted=3)
    run = call(claim())
    assert Task.objects.values_list("failures", "lost", "interrupted").get() == counts  # even if the worker dies now
    settle(run)
    assert outcome(result) == [3, 0, counts[1] + 1]


def test_only_failures_in_a_row_without_progress_make_a_task_dead():
    def body(context):
        for number in range(min(context.lease, 4)):
            context.step(str(number), int)
        fail()

    result = enqueue(body, max_attempts=2)
    assert (len(work()), outcome(result)) == (5, "ValueError: it broke")


@pytest.mark.parametrize("reason", ["stopping", "timeout", "soft_timeout"])
def test_a_task_continues_in_a_new_run_at_a_shutdown_and_near_its_timeout(reason):
    def first():
        run.stop_reasons |= {Stop.DRAINING} if reason == "stopping" else set()
        run.started -= 0 if run.stopping else 76

    options = {} if reason == "stopping" else {reason: 100}
    result = enqueue(lambda context: [context.step("first", first), context.step("second", int)], **options)
    run = claim()
    settle(call(run))
    assert (steps(result), row(result).snoozed, row(result).failures) == ({"first": "DONE"}, 1, 0)
    work()
    assert outcome(result) == [None, 0]


@pytest.mark.parametrize(("seconds", "runs_needed"), [([3, 3, 3, 3], 4), ([1, 4.4], 2), ([0.1, 0.1, 4], 1)])
def test_the_timeout_only_has_to_cover_one_step(seconds, runs_needed):
    def take(duration):
        used[run] = run.seconds + duration
        assert run.seconds < 5

    used = {}
    result = enqueue(lambda c: [c.step(str(n), partial(take, s)) for n, s in enumerate(seconds)] and None, timeout=5)
    while run := claim():
        with patch.object(Run, "seconds", property(lambda run: used.get(run, 0))):
            settle(call(run))
    assert (outcome(result), row(result).lease, result.errors) == (None, runs_needed, [])


def test_a_slow_replay_still_makes_progress():
    def body(context):
        run.started -= 90
        return context.step("first", int)

    result = enqueue(body, timeout=100)
    settle(call(run := claim()))
    assert outcome(result) == 0


def test_a_canceled_task_starts_no_new_step_and_continues_when_it_is_revived():
    def first():
        run.stop_reasons |= {Stop.CANCELED} if cancel(result) == "requested" else set()

    result = enqueue(lambda context: [context.step("first", first), context.step("second", note("second"))])
    run = claim()
    settle(call(run))
    assert (outcome(result), steps(result), notes()) == ("CANCELED", {"first": "DONE"}, [])
    revive(result), work()
    assert outcome(result) == [None, "second"]


def test_an_operator_may_accept_added_removed_reordered_and_renamed_steps():
    def old(context):
        for name in ("a", "b", "removed", "old name"):
            context.step(name, note(name))
        context.sleep("pause", HOUR)

    def new(context):
        values = [context.step(name, note(f"new {name}")) for name in ("added", "b", "a", "new name")]
        context.sleep("pause", 0)
        return values

    result = enqueue(old)
    work(), runs.deploy(result, new)
    Task.objects.update(run_at=timezone.now())
    work()
    assert "This replay starts 'added' on another path" in outcome(result)
    revive(result, accept_changes=True)
    assert (len(work()), outcome(result)) == (1, "PENDING")  # the sleep keeps its deadline
    resume()
    assert outcome(result) == ["new added", "b", "a", "new new name"]


KINDS = {
    "step()": lambda context: context.step("charge", note("charged")),
    "each()": lambda context: context.each("charge", Task.objects, lambda task: note("charged")()),
    "sleep()": lambda context: context.sleep("charge", 0),
    "receive()": lambda context: context.receive("charge", timeout=HOUR),
    "run()": lambda context: context.run("charge", add.bind(1)),
}


@pytest.mark.thorough
@pytest.mark.parametrize(("old", "new"), [*permutations(KINDS, 2)])
def test_a_deploy_cannot_change_the_kind_of_a_stored_step(old, new):
    assert len(KINDS) == len(StepKind)
    result = enqueue(lambda context: [KINDS[old](context), context.sleep("pause", HOUR)])
    work(), runs.deploy(result, KINDS[new])
    before = notes(), Task.objects.count()
    resume()
    assert f"'charge' is {new} now, but this task has stored it as {old}" in outcome(result)
    assert (notes(), Task.objects.count()) == before


@task(takes_context=True)
def discard_parcel(context, parcel: Parcel):
    context.step("delete", lambda: parcel.delete()[0], atomic=True)
    context.sleep("pause", HOUR)


def test_a_task_that_deletes_its_own_argument_is_told_what_to_do():
    result = discard_parcel.enqueue(Parcel.objects.create())
    work(), resume()
    assert "If the task deletes the row in a step" in outcome(result)


def test_a_step_in_a_finally_block_waits_for_the_last_run():
    def body(context):
        try:
            with suppress(Exception):
                context.sleep("pause", HOUR)
            note("after")()
        finally:
            context.step("clean up", note("cleaned"))

    result = enqueue(body)
    work()
    assert (notes(), row(result).snoozed, row(result).failures) == ([], 1, 0)
    resume()
    assert notes() == ["after", "cleaned"]


# ----------------------------------------------------------------------------------------------------------- values


OWN_CLASSES = (Color, Access, Level, Point, Basket, Invoice, Parcel, Seat)


def all_values():
    plain = [None, True, 2**70, 0.1, "ü'%s\\", {"z": 1, "a": [{}]}, {1, 2}, {uuid4(): 1}]
    times = [datetime(2026, 7, 1, tzinfo=ZoneInfo("Europe/Paris")), time(1, 2), timedelta(days=1, microseconds=1)]
    own = [Color.GREY, Access.READ | Access.WRITE, Level.HIGH, Point(1, Color.RED), Basket([Line(Decimal("1.10"))])]
    rows = [Parcel.objects.create(), Seat.objects.create(day=times[0].date(), number=1)]
    return [*plain, *times, *own, *rows, uuid4(), Decimal("0.30"), Invoice(due=times[0])]


@pytest.mark.parametrize("kind", ["step", "message", "call"])
def test_values_keep_their_types_in_every_run(kind):
    def body(context):
        get = {
            "step": lambda name, value: context.step(name, lambda: value, returns=Value),
            "message": lambda name, value: context.receive(
                name, returns=Value if isinstance(value, OWN_CLASSES) else None
            ),
        }
        if kind == "call":
            seen.append(context.run("all", [echo.bind(value) for value in values]))
        else:
            seen.append([get[kind](str(number), value) for number, value in enumerate(values)])
        context.sleep("pause", HOUR)

    values, seen = all_values(), []
    result = enqueue(body)
    for number, value in enumerate(values if kind == "message" else ()):
        send(result, str(number), value)
    work(), resume()
    assert outcome(result) is None
    assert seen[0] == seen[1]
    assert [(got, sent) for got, sent in zip(seen[0], values, strict=True) if got != sent] == []
    assert [*map(type, seen[0])] == [*map(type, seen[1])] == [*map(type, values)]
    assert kind == "call" or [*seen[1][5]] == ["z", "a"]


def make_line(price=1) -> Line:
    return Line(Decimal(price))


@pytest.mark.parametrize("function", [make_line, partial(make_line, 1), partial(Line, Decimal(1))])
def test_the_class_of_a_value_is_taken_from_the_function(function):
    assert finish(lambda context: context.step("line", function) == make_line()) is True


def test_each_run_gets_a_copy_and_loads_instances_again():
    def body(context):
        value = context.step("load", lambda: original, returns=list[Parcel])
        seen.append((value is original, value[0].owner))
        context.sleep("pause", HOUR)

    original, seen = [Parcel.objects.create(owner="old")], []
    enqueue(body), work()
    Parcel.objects.update(owner="new")
    resume()
    assert seen == [(False, "old"), (False, "new")]


def test_a_deleted_instance_in_a_stored_value_is_explained():
    result = enqueue(
        lambda context: [context.step("load", lambda: Parcel.objects.create()), context.sleep("pause", HOUR)]
    )
    work(), Parcel.objects.all().delete(), resume()
    assert "StepError: The value of 'load' cannot be restored" in outcome(result)


# ------------------------------------------------------------------------------------------------ sleeps and messages


@pytest.mark.parametrize("form", [int, Decimal, timedelta, "aware", "naive"])
def test_a_sleep_takes_seconds_a_timedelta_or_a_datetime(form):
    at = timezone.now() + timedelta(hours=1)
    forms = {timedelta: timedelta(hours=1), "aware": at.astimezone(UTC), "naive": timezone.make_naive(at)}
    result = enqueue(lambda context: context.sleep("pause", forms.get(form) or form(HOUR)), timeout=1)
    assert len(work()) == 1
    assert abs(row(result).run_at - at) < timedelta(minutes=1)
    assert (row(result).state, row(result).worker_id, row(result).snoozed) == ("PENDING", None, 1)
    resume()
    assert outcome(result) is None


@pytest.mark.parametrize("until", [0, -5, datetime(2000, 1, 1, tzinfo=UTC)])
def test_a_sleep_that_is_over_does_not_end_the_run(until):
    result = enqueue(lambda context: context.sleep("pause", until))
    assert (len(work()), outcome(result)) == (1, None)


def test_an_early_message_is_received_without_a_wait_and_the_first_one_counts():
    result = enqueue(receive)
    assert [send(result, "paid", 1), send(result.id, "paid", 2), send(runs.id_of(result), "other")] == [
        "sent", "duplicate", "sent"
    ]  # fmt: skip
    assert (len(work()), outcome(result), send(result, "paid", 3)) == (1, 1, "finished")


def test_a_message_is_rolled_back_with_its_sender(commits):
    result = enqueue(receive)
    work()
    with transaction.atomic():
        assert send(result, "paid", 1) == "sent"
        transaction.set_rollback(True)
    assert (work(), send(result, "paid", 2), len(work()), outcome(result)) == ([], "sent", 1, 2)


def test_a_message_for_a_later_wait_does_not_shorten_a_sleep(commits):
    result = enqueue(lambda context: [context.sleep("pause", HOUR), receive(context)])
    work()
    assert (send(result, "paid"), work()) == ("sent", [])


def test_a_timeout_is_stored_and_differs_from_a_message_without_a_value():
    def body(context):
        with suppress(WaitTimeout):
            seen.append(context.receive("paid", timeout=timedelta(hours=1)))
        seen.append(context.receive("empty", timeout=0))
        context.sleep("pause", HOUR)

    result, seen = enqueue(body), []
    send(result, "empty"), work(), resume()
    assert send(result, "paid", 1) == "late"
    resume()
    assert (outcome(result), seen, steps(result)["paid"]) == (None, [None, None], "TIMED_OUT")


def test_a_message_counts_if_it_arrives_after_the_deadline_but_before_the_run():
    result = enqueue(lambda context: context.receive("paid", timeout=HOUR))
    work(), pass_deadlines()
    assert (send(result, "paid", 1), len(work()), outcome(result)) == ("sent", 1, 1)


@pytest.mark.parametrize("state", ["DEAD", "CANCELED"])
@pytest.mark.parametrize("is_waiting", [True, False])
def test_a_dead_or_canceled_task_keeps_a_message_for_its_retry(state, is_waiting):
    result = enqueue(receive)
    if is_waiting:
        work()
    Task.objects.update(state=state, finished_at=timezone.now())
    assert [send(result, "paid", 1), send(result, "paid", 2)] == ["finished", "duplicate"]
    revive(result), work()
    assert outcome(result) == 1


def test_a_completed_task_keeps_no_message():
    result = enqueue(lambda context: None)
    work()
    assert (send(result, "paid", 1), steps(result)) == ("finished", {})


@task(takes_context=True, aliases=["tests.steps.old_name"])
def renamed(context):
    return receive(context)


@pytest.mark.parametrize(
    "key", ["order-7", 7, uuid4(), "order\N{NO-BREAK SPACE}7"], ids=["text", "int", "uuid", "space"]
)
@pytest.mark.parametrize("function", [renamed.module_path, "tests.steps.old_name"])
def test_a_task_is_addressed_by_its_function_and_key(key, function):
    result = renamed.using(idempotency_key=key).enqueue()
    Task.objects.update(function=function)
    assert (send(renamed, "paid", 1, key=key), len(work()), outcome(result)) == ("sent", 1, 1)


def test_operators_address_a_task_by_its_function_and_key():
    result, other = (renamed.using(idempotency_key=key, run_after=HOUR).enqueue() for key in (7, 8))
    assert (run_now(renamed, key=7), cancel(renamed, key=7), outcome(result)) == (True, "canceled", "CANCELED")
    assert (revive(renamed, key=7), outcome(result), row(other).run_at > timezone.now()) == (True, "PENDING", True)


@pytest.mark.parametrize("change", [cancel, revive, run_now])
def test_an_operator_needs_both_a_function_and_a_key(change):
    result = renamed.using(idempotency_key=7).enqueue()
    for target, key in ((renamed, None), (result, 7), ([result], 7)):
        with pytest.raises(TypeError, match=rf"{change.__name__}\(\) takes .* function and an idempotency key="):
            change(target, key=key)
    with pytest.raises(TaskResultDoesNotExist, match="has the idempotency key '8'"):
        change(renamed, key=8)


@pytest.mark.parametrize(
    ("bad_send", "error"),
    [
        (lambda result: send(uuid4(), "paid"), TaskResultDoesNotExist),
        (lambda result: send("no id", "paid"), TaskResultDoesNotExist),
        (lambda result: send(scripted, "paid", key="other"), TaskResultDoesNotExist),
        (lambda result: send(scripted, "paid", key="\0"), TaskResultDoesNotExist),
        (lambda result: send(scripted, "paid"), TypeError),
        (lambda result: send(result, "paid", key="key"), TypeError),
        (lambda result: send(result, ""), ValueError),
        (lambda result: send(result, "paid", object()), PayloadError),
        (lambda result: send(result, "paid", "\0"), PayloadError),
        (lambda result: send(result, "paid", "x" * 2_000_000), PayloadTooLarge),
    ],
)
def test_a_refused_message_leaves_the_transaction_usable(bad_send, error):
    result = enqueue(receive, idempotency_key="key")
    with pytest.raises(error):
        bad_send(result)
    assert send(result, "paid") == "sent"


class Payment(TypedDict):
    fee: Decimal


@pytest.mark.parametrize(
    ("value", "returns", "expected"),
    [
        ({"price": "1"}, Line, make_line()),
        ({"price": Decimal(1)}, Line, make_line()),
        ({"fee": Decimal(1)}, Payment, {"fee": Decimal(1)}),
        (["1"], list[Decimal], [Decimal(1)]),
    ],
)
def test_a_message_is_converted_to_the_type_that_the_task_asks_for(value, returns, expected):
    result = enqueue(lambda context: context.receive("paid", returns=returns) == expected)
    send(result, "paid", value), work()
    assert outcome(result) is True


@pytest.mark.parametrize("value", [{"cost": 1}, uuid4()], ids=["json", "typed"])
def test_a_message_that_does_not_fit_raises_a_payload_error(value):
    def body(context):
        with pytest.raises(PayloadError):
            context.receive("paid", returns=Line)

    result = enqueue(body, max_attempts=1)
    send(result, "paid", value), work()
    assert outcome(result) is None


# ---------------------------------------------------------------------------------------------- mistakes and limits


def in_transaction(context):
    with transaction.atomic():
        context.sleep("pause", 1)


async def coroutine():
    pass


MISTAKES = {
    "'kept' is used twice": lambda context: context.step("kept", int),
    "'x' is used twice": lambda context: [context.sleep("x", 0), context.receive("x")],
    "printable text of 1 to 200 characters, not ''": lambda context: context.step("", int),
    "characters, not 7": lambda context: context.sleep(7, 1),
    r"characters, not 'a\x00'": lambda context: context.receive("a\0"),
    "characters, not 'xxx": lambda context: context.run("x" * 201, []),
    "'b' was started while 'a'": lambda context: context.step("a", lambda: context.step("b", int)),
    "'c' was started while 'a'": lambda context: context.step("a", lambda: context.receive("c"), atomic=True),
    "'d' was started while 'a'": lambda c: c.each("a", Task.objects, lambda _: c.each("d", Task.objects, id)),
    "'pause' is inside a transaction": in_transaction,
    "'a' cannot be stored": lambda context: context.step("a", lambda: [note("lost")(), object()], atomic=True),
    "'b' cannot be stored": lambda context: context.step("b", lambda: "x" * 2_000_000),
    "returns=": lambda context: context.step("c", lambda: make_line()),
    "use its id instead": lambda context: context.step("d", lambda: add.enqueue(1), atomic=True),
    "needs a function, not a value of type int": lambda context: context.step("a", 1),
    "was given a task": lambda context: context.step("a", add),
    "created with task.bind": lambda context: context.run("a", add),
    "has returned a coroutine": lambda context: context.step("a", coroutine),
    "cannot wait for '1h'": lambda context: context.sleep("a", "1h"),
    "cannot wait for 1800000000": lambda context: context.receive("a", timeout=1_800_000_000),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_makes_the_task_dead_at_once_and_keeps_its_steps(message):
    result = enqueue(lambda context: [context.step("kept", note("kept")), MISTAKES[message](context)])
    assert len(work()) == 1
    assert outcome(result).startswith("django_dhara.errors.StepError: ")
    assert message in outcome(result)
    runs.deploy(result, lambda context: context.step("kept", note("again")))
    revive(result), work()
    if len(steps(result)) > 1:  # the new code lacks a step that was stored before the mistake
        revive(result, accept_changes=True), work()
    assert (outcome(result), notes()) == ("kept", ["kept"])


@task(takes_context=True, atomic=True)
def atomic_task(context):
    context.step("a", note("a"))


def test_an_atomic_task_cannot_have_steps():
    result = atomic_task.enqueue()
    work()
    assert ("Remove atomic=True from the task" in outcome(result), notes()) == (True, [])


def test_a_task_has_a_maximum_number_of_steps_and_messages():
    def body(context):
        for number in range(1, MAX_STEPS):
            context.step(str(number), fail)
        context.step("last", int), context.step("more", fail)

    result = enqueue(body)
    fill = """INSERT INTO dhara_step (task_id, kind, name, state, started_at)
              SELECT %(id)s, 'STEP', generate_series(2, %(count)s) - 1, 'DONE', now()"""
    here(fill, {"id": runs.id_of(result), "count": MAX_STEPS})
    work()
    assert "'more' exceeds the maximum of 10,000 steps" in outcome(result)
    with pytest.raises(PayloadTooLarge, match="10,000 steps and messages"):
        send(result, "paid")


def test_the_values_of_all_runs_count_toward_the_maximum_size(monkeypatch):
    def body(context):
        context.step("a", lambda: "ü" * 300_000)
        context.sleep("pause", HOUR)
        context.step("b", lambda: Note.objects.create().text + "ü" * 300_000, atomic=True)

    monkeypatch.setattr(steps_module, "MAX_BYTES", 10**6)
    result = enqueue(body)
    work(), resume()
    assert ("With 'b', the values of this task's steps exceed 1 MB" in outcome(result), notes()) == (True, [])


def test_a_step_does_not_leave_a_timeout_in_the_transaction_of_a_test():
    finish(lambda context: context.step("a", int, atomic=True))
    assert here("SHOW idle_in_transaction_session_timeout", {}) == [("0",)]
    assert Step.objects.count() == 1


def test_an_exception_in_each_names_its_row():
    def refuse(parcel):
        raise Discard("no")

    parcel = Parcel.objects.create()
    result = enqueue(lambda context: context.each("rows", Parcel.objects, refuse))
    work(), result.refresh()
    assert f"the row with the primary key {parcel.pk!r}" in result.errors[0].traceback
    assert describe_failure(result).endswith("Discard: no")


def test_a_key_in_place_of_an_id_points_to_the_argument_for_keys():
    with pytest.raises(TaskResultDoesNotExist, match="key="):
        send("order-1", "paid")


def test_a_message_may_take_the_last_place_among_the_steps():
    result = enqueue(fail)
    fill = """INSERT INTO dhara_step (task_id, kind, name, state, started_at)
              SELECT %(id)s, 'STEP', generate_series(1, 9999), 'DONE', now()"""
    here(fill, {"id": runs.id_of(result)})
    assert [send(result, "last"), send(result, "last")] == ["sent", "duplicate"]
    with pytest.raises(PayloadTooLarge):
        send(result, "one more")
