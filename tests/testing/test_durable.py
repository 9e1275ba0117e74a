"""Durable tasks in `django_dhara.testing`. Every backend passes the same scenarios."""

import asyncio
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial  # noqa: F401 - for the examples of the manual
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest
import time_machine
from asgiref.sync import async_to_sync, sync_to_async
from django.db import DatabaseError, connection, transaction
from django.utils import timezone

from django_dhara import Discard, Limit, send, task
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import ArgumentsError, Cancel, StepError, Suspended, TaskCanceled, TaskFailed, WaitTimeout
from django_dhara.testing import (
    arun_all,
    enqueued,
    make_context,
    run_all,
    run_one,
    simulate_cancel,
    simulate_shutdown,
    steps_of,
)
from example_project.localdb.place import PROJECT
from tests.app.models import Note

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
#: The code that the tasks below run, by name.
BODIES = {}


@task(takes_context=True, max_attempts=2)
def scripted(context, name):
    return BODIES[name](context)


@task(takes_context=True)
async def ascripted(context, name):
    return await BODIES[name](context)


@task(takes_context=True, limits=Limit(1, name="durable scenarios"))
def limited(context, name):
    return BODIES[name](context)


@task(takes_context=True, erase=True)
def erased(context, name):
    return BODIES[name](context)


@task
def double(number: Decimal) -> Decimal:
    if number < 0:
        raise Discard("negative")
    return 2 * number


def use(request, settings):
    if request.param == "committing":
        request.getfixturevalue("transactional_db")
    elif request.param == "real" or "db" in request.fixturenames:
        request.getfixturevalue("db")
    if request.param in ("Manual", "Inline"):
        settings.TASKS = {"default": {"BACKEND": f"django_dhara.testing.{request.param}Backend"}}
    return request.param


@pytest.fixture(params=["real", "Manual", "Inline"])
def backend(request, settings):
    """The in-memory backends have no access to the database, unless the test asks for `db`."""
    return use(request, settings)


def only(*names):
    return pytest.mark.parametrize("backend", names, indirect=True)


also_committing = only("real", "committing", "Manual", "Inline")
not_inline = only("real", "Manual")


def bind(body, function=scripted):
    BODIES[name := str(uuid4())] = body
    return function.bind(name)


def start(body, function=scripted):
    return function.enqueue(*bind(body).args)


def state(result):
    result.refresh()
    return result.state


def notes():
    return list(Note.objects.order_by("id").values_list("text", flat=True))


def receive_or_none(context, name, timeout=DAY):
    with suppress(WaitTimeout):
        return context.receive(name, timeout=timeout)


# ------------------------------------------------------------------------------------------------------------ messages


@also_committing
def test_a_task_waits_until_the_test_sends_its_message(backend):
    charge = Mock(return_value="ch_1")
    result = start(
        lambda context: [context.step("charge", lambda: charge()), str(context.receive("paid", timeout=DAY))]
    )
    run_all()
    assert (state(result), steps_of(result)) == ("PENDING", {"charge": "ch_1"})
    assert send(result, "paid", Decimal("0.30")) == "sent"
    run_all()
    assert (result.wait(), charge.call_count) == (["ch_1", "0.30"], 1)
    assert send(result, "other") == "finished"


def test_a_canceled_task_keeps_a_message(backend):
    result = start(lambda context: Mock(side_effect=Cancel)())
    run_all()
    assert (state(result), send(result, "paid"), send(result, "paid")) == ("CANCELED", "finished", "duplicate")


def test_a_result_says_what_its_task_waits_for(backend):
    result = start(lambda context: context.receive("paid"))
    run_all()
    assert result.waits_for() == "the message “paid”"


def test_a_message_may_come_early_late_or_twice(backend):
    body = bind(lambda context: [receive_or_none(context, "late"), context.receive("early"), context.receive("end")])
    result = scripted.using(idempotency_key="7").enqueue(*body.args)
    assert [send(scripted, "early", number, key="7") for number in (1, 2)] == ["sent", "duplicate"]
    run_all(at=2 * DAY)
    assert send(result, "late") == "late"
    assert steps_of(result) == {"late": WaitTimeout, "early": 1}
    with pytest.raises(TaskResultDoesNotExist):
        send(scripted, "early", key="8")


@pytest.mark.parametrize("function", [scripted, limited], ids=["plain", "limited"])
@only("real", "Manual")
def test_a_message_that_arrives_during_the_run_wakes_the_task(backend, function):
    def body(context):
        try:
            return context.receive("paid")
        finally:
            send(context.task_result.id, "paid", 1)

    result = start(body, function)
    run_all()
    assert result.wait() == 1


@also_committing
def test_run_all_delivers_messages_before_time_passes(backend):
    results = [start(lambda context: [receive_or_none(context, name) for name in "abc"]) for _ in range(2)]
    ran = run_all(messages={"a": 1, "c": 3, "unused": 4}, include_scheduled=True)
    assert [result.wait() for result in results] == [[1, None, 3]] * 2
    assert {result.id for result in ran} == {result.id for result in results}


def test_a_single_wait_can_be_timed_out(backend):
    result = start(lambda context: [receive_or_none(context, name) for name in "ab"] + [context.receive("c")])
    run_all(messages={"a": WaitTimeout})
    assert steps_of(result) == {"a": WaitTimeout}
    with pytest.raises(ValueError, match="'c' cannot time out"):
        run_all(messages={"b": 2, "c": WaitTimeout})


def test_other_queues_get_no_messages(backend):
    result = start(lambda context: context.receive("paid"))
    run_all()
    run_all(queues=["other"], messages={"paid": 1})
    assert send(result, "paid") == "sent"


@only("Manual")
def test_bad_options_are_refused(backend):
    with pytest.raises(TypeError, match="messages must map names to values"):
        run_all(messages=["paid"])
    with pytest.raises(ValueError, match="not 7"):
        run_one(messages={7: 1})
    with pytest.raises(TypeError, match="takes the result of a task"):
        steps_of(scripted)


# ---------------------------------------------------------------------------------------------------------------- time


def nap_twice(context):
    context.sleep("first", 2 * DAY)
    context.sleep("second", 2 * DAY)
    return receive_or_none(context, "paid", HOUR)


def test_skipping_sleeps_times_no_wait_out(backend):
    result = start(nap_twice)
    run_all(skip_sleeps=True)
    assert (state(result), steps_of(result)) == ("PENDING", {"first": None, "second": None})
    assert send(result, "paid") == "sent"


@not_inline
def test_sleeps_are_skipped_in_the_order_in_which_they_end(backend):
    woken = []
    for days in (3, 1, 2):
        start(lambda context, days=days: (context.sleep("nap", days * DAY), woken.append(days)))
    run_all(skip_sleeps=True)
    assert woken == [1, 2, 3]


@only("real", "committing", "Manual")
def test_at_moves_deadlines_and_restores_them(backend):
    result = start(nap_twice)
    run_all()
    assert steps_of(result) == {}
    for _ in range(2):
        run_all(at=3 * DAY)
        assert list(steps_of(result)) == ["first"]
    run_all(at=4 * DAY + HOUR / 2)
    assert list(steps_of(result)) == ["first", "second"]
    run_all(at=4 * DAY + 2 * HOUR)
    assert state(result) == "COMPLETED"


@not_inline
def test_a_restored_deadline_agrees_with_the_due_time(backend):
    result = start(lambda context: receive_or_none(context, "paid", 2 * DAY))
    double.using(run_after=DAY).enqueue(1)
    run_all(at=DAY + HOUR)
    double.using(run_after=DAY + HOUR).enqueue(1)
    assert result.id not in [ran.id for ran in run_all(at=DAY + 2 * HOUR)]
    assert result.waits_for().removeprefix("the message “paid”, for up to ") in ("2 d", "1 d 23 h")


def test_time_does_not_pass_for_a_wait_without_a_timeout(backend):
    body = Mock(side_effect=lambda context: context.receive("paid"))
    result = start(body)
    for _ in range(2):
        double.using(run_after=7 * 365 * DAY).enqueue(1)
        run_all(include_scheduled=True, skip_sleeps=True)
    assert (state(result), body.call_count) == ("PENDING", 1)


@not_inline
def test_leave_waiting_lets_no_wait_time_out_but_lets_messages_through(backend):
    result = start(lambda context: [receive_or_none(context, name) for name in "ab"])
    double.using(run_after=2 * DAY).enqueue(1)
    assert len(run_all(include_scheduled=True, leave_waiting=True, messages={"a": 1}, replay=True)) == 2
    assert run_all(at=HOUR) == []
    assert steps_of(result) == {"a": 1}


@only("Manual")
def test_a_moved_clock_ends_a_sleep(backend):
    with time_machine.travel(datetime(2030, 1, 1, tzinfo=UTC), tick=False) as clock:
        result = start(lambda context: (context.receive("go"), context.sleep("nap", DAY), context.sleep("more", DAY)))
        run_all(messages={"go": 1}, replay=True)
        clock.shift(DAY)
        run_all()
        assert list(steps_of(result)) == ["go", "nap"]
        run_all(at=DAY)
    assert state(result) == "COMPLETED"


@only("Manual")
def test_a_replayed_wait_times_out_under_a_frozen_clock(backend):
    endless = bind(lambda context: context.receive("never"))
    with time_machine.travel(datetime(2030, 1, 1, tzinfo=UTC), tick=False):
        result = start(lambda context: context.run("slow", endless, timeout=DAY))
        run_all(at=DAY, replay=True, max_runs=5, raise_errors=False)
    assert steps_of(result) == {"slow": WaitTimeout}


# --------------------------------------------------------------------------------------------------------------- calls


@also_committing
def test_called_tasks_run_once_and_belong_to_the_flow(backend):
    def body(context):
        first = context.run("one", double.bind(Decimal("1.5")))
        assert first == Decimal(3)
        return context.run("many", [double.bind(1), double.bind(2)]) + context.run("none", [])

    result = start(body)
    run_all()
    assert (result.wait(), len(enqueued(double)), result.flow.counts()["COMPLETED"]) == ([2, 4], 3, 4)


def test_a_caller_waits_for_the_subtasks_of_a_called_task(backend):
    part = bind(lambda context: context.receive("go"))
    child = bind(lambda context: len(context.add(part)))
    result = start(lambda context: context.run("child", child))
    run_all()
    assert state(result) == "PENDING"
    send(enqueued(scripted)[-1], "go")
    run_all()
    assert result.wait() == 1


def test_a_call_can_fail_or_time_out(backend):
    endless = bind(lambda context: context.receive("never"))

    def body(context):
        with pytest.raises(TaskFailed, match=r"DEAD: .*negative"):
            context.run("fails", [double.bind(1), double.bind(-1)])
        with pytest.raises(WaitTimeout):
            context.run("slow", endless, timeout=HOUR)

    result = start(body)
    run_all(include_scheduled=True, raise_errors=False)
    assert (state(result), steps_of(result)) == ("COMPLETED", {"fails": TaskFailed, "slow": WaitTimeout})


def test_a_task_cannot_call_a_task_that_waits_for_it(backend):
    result = start(lambda context: context.run("loop", double.using(after=context.task_result).bind(1)))
    run_all(raise_errors=False)
    assert (state(result), enqueued(double)) == ("DEAD", [])
    assert "neither could ever end" in result.errors[-1].traceback


@not_inline
def test_a_task_cannot_call_its_own_subtask(backend):
    call = double.using(idempotency_key="same").bind(1)
    result = start(lambda context: (context.add(call), context.run("again", call)))
    run_all(raise_errors=False)
    assert state(result) == "DEAD"
    assert "already a subtask" in result.errors[-1].traceback


def test_a_called_task_is_erased_only_after_its_result_is_stored(backend):
    child = bind(lambda context: context.step("secret", lambda: 7), erased)
    result = start(lambda context: context.run("child", child))
    run_all()
    assert (result.wait(), steps_of(enqueued(erased)[0])) == (7, {})


def test_async_functions_have_steps_and_waits(backend):
    async def body(context):
        first = await context.astep("first", lambda: asyncio.sleep(0, 1))
        await context.asleep("nap", DAY)
        return [first, await context.areceive("paid"), await context.arun("double", double.bind(2))]

    result = start(body, ascripted)
    async_to_sync(arun_all)(skip_sleeps=True, messages={"paid": 3}, replay=backend != "Inline")
    assert result.wait() == [1, 3, 4]


# -------------------------------------------------------------------------------------------------------- transactions


@also_committing
def test_a_failed_atomic_step_leaves_no_writes_tasks_or_messages(backend, db):
    receiver = start(lambda context: context.receive("paid"))

    def book(context):
        Note.objects.create(text=f"attempt {context.attempt}")
        double.enqueue(1)
        send(receiver, "paid", context.attempt)
        assert context.attempt > 1

    start(lambda context: context.step("book", lambda: book(context), atomic=True))
    run_all(include_scheduled=True)
    assert (notes(), len(enqueued(double)), receiver.wait()) == (["attempt 2"], 1, 2)


def test_an_atomic_step_is_kept_if_its_commit_callback_fails(backend, db):
    def book():
        Note.objects.create(text="booked")
        transaction.on_commit(lambda: 1 / 0)

    result = start(lambda context: context.step("book", book, atomic=True))
    run_all(include_scheduled=True)
    assert (state(result), len(result.errors), notes()) == ("COMPLETED", 1, ["booked"])


def test_a_failed_query_does_not_undo_earlier_steps(backend, db):
    book = Mock(side_effect=lambda: Note.objects.create(text="booked").text)

    def body(context):
        context.step("book", lambda: book())
        connection.cursor().execute("SELECT 1 / 0")

    result = start(body)
    run_all(include_scheduled=True, raise_errors=False)
    assert (state(result), book.call_count, notes()) == ("DEAD", 1, ["booked"])


def test_an_atomic_step_that_hides_a_failed_query_is_not_stored(backend, db):
    def book():
        with suppress(DatabaseError):
            Note.objects.create(text="x" * 201)

    result = start(lambda context: context.step("book", book, atomic=True))
    run_all(include_scheduled=True, raise_errors=False)
    assert (state(result), steps_of(result)) == ("DEAD", {})


@also_committing
def test_only_the_functions_own_transactions_forbid_steps(backend, db):
    with transaction.atomic():
        fine = start(lambda context: context.step("one", lambda: 1, atomic=True))
        wrong = start(transaction.atomic(lambda context: context.step("one", lambda: 1)))
        run_all(raise_errors=False)
    assert (state(fine), state(wrong)) == ("COMPLETED", "DEAD")


def test_each_stored_step_resets_the_attempts(backend):
    flaky = Mock(side_effect=[OSError, 1] * 3)
    result = start(lambda context: [context.step(name, lambda: flaky(), atomic=True) for name in "abc"])
    run_all(include_scheduled=True)
    assert result.wait() == [1, 1, 1]


# ------------------------------------------------------------------------------------------------------------- replays


@only("real", "committing", "Manual")
def test_a_replay_exposes_an_effect_outside_a_step(backend):
    def mails_sent(**options):
        unsafe, safe = Mock(), Mock(return_value=None)

        def body(context):
            context.step("a", lambda: safe())
            unsafe()
            context.step("b", int)

        start(body)
        run_all(**options)
        return safe.call_count, unsafe.call_count

    assert mails_sent(replay=False) == (1, 1)
    assert mails_sent() == mails_sent(replay=True) == (1, 2)


@not_inline
def test_a_replay_exposes_names_that_change(backend):
    start(lambda context: context.step(f"charge-{uuid4()}", int))
    with pytest.raises(StepError, match="on another path"):
        run_all()


@not_inline
def test_replays_are_neither_counted_nor_left_waiting(backend, db):
    Note.objects.bulk_create(Note(text="x") for _ in range(5))

    def body(context):
        rows = context.each("rows", Note.objects.all(), id, batch_size=1)
        return rows + sum(context.step(f"step-{number}", lambda: 1) for number in range(10))

    result = start(counted := Mock(side_effect=body))
    run_all(replay=True, max_runs=3, leave_waiting=True)
    assert (result.wait(), counted.call_count, steps_of(result)["rows"]) == (15, 17, 5)


@only("Inline")
def test_the_inline_backend_refuses_to_pretend_a_replay(backend):
    with pytest.raises(ValueError, match="use ManualBackend"):
        run_all(replay=True)


# ----------------------------------------------------------------------------------------------- shutdowns and cancels


def at_the_second(event, seen):
    def visit(text):
        seen.append(text)
        if len(seen) == 2:
            event()

    return visit


def interrupt():
    simulate_shutdown(interrupt=True)


@pytest.mark.parametrize(
    ("event", "first_state", "in_steps", "in_rows"),
    [
        (simulate_shutdown, "PENDING", "abc", "abc"),
        (interrupt, "PENDING", "abbc", "ababc"),
        (simulate_cancel, "CANCELED", "ab", "ab"),
    ],
    ids=["shutdown", "interrupt", "cancel"],
)
def test_a_stopped_task_continues_as_under_a_worker(backend, db, event, first_state, in_steps, in_rows):
    Note.objects.bulk_create(Note(text=text) for text in "abc")

    def visited(body, function=scripted):
        visit = at_the_second(event, seen := [])
        result = start(lambda context: body(context, visit), function)
        if backend != "Inline":
            run_all()
        assert (state(result), seen) == (first_state, ["a", "b"])
        run_all()
        return "".join(seen)

    async def asteps(context, visit):
        for text in "abc":
            await context.astep(text, lambda text=text: sync_to_async(visit)(text))

    assert visited(lambda context, visit: [context.step(x, lambda x=x: visit(x)) for x in "abc"]) == in_steps
    assert visited(lambda context, visit: context.each("rows", Note.objects, lambda row: visit(row.text))) == in_rows
    assert visited(asteps, ascripted) == in_steps


# -------------------------------------------------------------------------------------------------------- direct calls


def test_a_direct_call_gets_its_answers_from_the_test():
    context = make_context(messages={"paid": "0.30", "late": WaitTimeout}, calls={"one": [1], "many": [2, 4]})
    assert context.step("charge", lambda: (1, 2), atomic=True) == (1, 2)
    context.sleep("nap", HOUR)
    assert context.receive("paid", returns=Decimal) == Decimal("0.30")
    assert receive_or_none(context, "late") is None
    assert context.run("one", double.bind(1)) == [1]
    assert async_to_sync(context.arun)("many", [double.bind(1), double.bind(2)]) == [2, 4]
    assert list(context.steps.items()) == [("charge", [1, 2]), ("nap", None), ("paid", "0.30"), ("late", WaitTimeout)]
    assert (context.sleeps, context.called["one"]) == ({"nap": 3600}, [double.bind(1)])


def test_a_direct_call_ends_at_a_wait_without_an_answer():
    with pytest.raises(Suspended, match=r"pass messages=\{'paid'"):
        make_context().receive("paid", timeout=DAY)
    with pytest.raises(Suspended, match=r"pass calls=\{'ship'"):
        make_context().run("ship", double.bind(1))


def test_a_direct_call_checks_its_calls_and_obeys_a_cancel():
    context = make_context(calls={"ship": TaskFailed("no address")})
    with pytest.raises(ArgumentsError):
        context.run("wrong", double.bind(1, 2))
    with pytest.raises(TaskFailed, match="no address"):
        context.run("ship", double.bind(1))
    simulate_cancel(context)
    with pytest.raises(TaskCanceled):
        context.step("refund", int)


def test_a_direct_call_rolls_back_a_failed_batch(db):
    Note.objects.bulk_create(Note(text=text) for text in "abc")
    context = make_context()
    with pytest.raises(ZeroDivisionError):
        context.each("rows", Note.objects, lambda row: (row.delete(), 1 / (row.text != "c")), atomic=True, batch_size=2)
    assert (notes(), context.reported_progress) == (["c"], [{"done": 2, "of": 3}])


# ---------------------------------------------------------------------------------------------------------- the manual


def examples(page, heading):
    text = (PROJECT / "docs" / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n## ")[0]
    found = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    assert found
    return found


@task
def ship(order_id):
    pass


Order, bank, book = Note, SimpleNamespace(charge=lambda total, key: "ch_1", refund=lambda id_, key: None), str
exec(examples("topics/steps.md", "Steps and waits")[0])  # this defines `fulfill`


@not_inline
def test_the_examples_of_the_manual_run(backend, db, monkeypatch):
    monkeypatch.setattr(Note, "total", 5, raising=False)
    for example in examples("topics/testing.md", "Durable tasks") + examples("reference/testing.md", "Durable tasks"):
        exec(example, {**globals(), "order": Note.objects.create()})


class Declined(Exception):
    pass


carrier = wallet = is_subscribed = send_tips = None
for heading in ("When a step fails", "Sleep"):  # these define `pay`, `deliver` and `onboard`
    exec("\n".join(examples("topics/steps.md", heading)))


@not_inline
def test_the_manuals_fallback_compensation_and_check_are_right(backend, db, monkeypatch):
    services = Mock()
    services.bank.charge.side_effect = [Declined, "ch_1"]
    services.wallet.charge.return_value = services.bank.refund.return_value = services.send_tips.return_value = None
    services.carrier.ship.side_effect = ConnectionError
    services.is_subscribed.side_effect = [True, False]
    monkeypatch.setattr(Note, "total", 5, raising=False)
    for name in ("bank", "wallet", "carrier", "is_subscribed", "send_tips"):
        monkeypatch.setitem(globals(), name, getattr(services, name))
    states = []
    for name, argument in (("pay", order := Note.objects.create()), ("deliver", order), ("onboard", 7)):
        result = globals()[name].enqueue(argument)
        run_all(raise_errors=False, messages={"delivered": None}, include_scheduled=True)
        result.refresh(), states.append(result.state)
    assert states == ["COMPLETED", "DEAD", "COMPLETED"]
    assert [name for name, _, _ in services.mock_calls] == [
        *("bank.charge", "wallet.charge"),
        *("bank.charge", *["carrier.ship"] * 10, "bank.refund"),
        *("is_subscribed", "send_tips", "is_subscribed"),
    ]


# Waits until a datetime


def campaign(end_of):
    def body(context):
        for day in 3, 7, 14:
            context.sleep(f"day {day}", end_of(timedelta(days=day)))

    return start(body)


def fixed_campaign():
    now = timezone.now()
    return campaign(lambda delay: now + delay)


@pytest.mark.parametrize("replay", [None, False])
@pytest.mark.parametrize(("day", "before"), [(3, 0), (7, 1), (14, 2)])
@not_inline
def test_sleeps_until_fixed_times_end_at_those_times(backend, day, before, replay):
    for margin, ended in (-HOUR, before), (HOUR, before + 1):
        result = fixed_campaign()
        run_all(at=day * DAY + margin, replay=replay)
        assert len(steps_of(result)) == ended


@pytest.mark.parametrize("end_of", [lambda delay: delay, lambda delay: timezone.now() + delay], ids=["delay", "now"])
@not_inline
def test_sleeps_that_count_from_the_present_add_up(backend, end_of):
    for at, ended in (10 * DAY - HOUR, 1), (10 * DAY + HOUR, 2):
        result = campaign(end_of)
        run_all(at=at)
        assert len(steps_of(result)) == ended


@not_inline
def test_a_sleep_keeps_its_time_from_one_call_to_the_next(backend):
    result = fixed_campaign()
    run_one()
    for at, ended in (4, 1), (6, 1), (8, 2), (13, 2), (15, 3):
        run_one(at=at * DAY)
        assert len(steps_of(result)) == ended


@not_inline
def test_the_timeout_of_a_wait_is_a_fixed_time_too(backend):
    now = timezone.now()
    result = start(lambda context: [context.sleep("first", 3 * DAY), receive_or_none(context, "paid", now + 7 * DAY)])
    run_all(at=7 * DAY - HOUR)
    assert state(result) == "PENDING"
    run_all(at=7 * DAY + HOUR)
    assert state(result) == "COMPLETED"


@not_inline
def test_time_is_not_counted_twice_if_the_test_also_moves_the_clock(backend):
    result = fixed_campaign()
    run_all()
    with time_machine.travel(timezone.now() + 6 * DAY):
        run_all(at=6 * DAY if backend == "real" else None)
    assert list(steps_of(result)) == ["day 3"]
