"""After an exception, a replay takes the path that the function has taken, or the task is DEAD and says why."""

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack, aclosing, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, repeat
from threading import Event
from typing import ClassVar
from unittest.mock import Mock
from uuid import UUID, uuid4
from weakref import WeakSet

import pydantic
import pytest
from asgiref.sync import sync_to_async
from django.db import IntegrityError
from django.db.models import Value
from django.db.models.functions import Replace

from django_dhara import revive, send, task
from django_dhara.errors import (
    Cancel,
    Discard,
    IdempotencyConflict,
    PayloadError,
    Retry,
    Snooze,
    SoftTimeout,
    TaskFailed,
    WaitTimeout,
)
from django_dhara.models import Link, Step
from django_dhara.run.stops import Stop
from django_dhara.steps.running.steps import Steps
from django_dhara.testing import run_all, steps_of
from tests.app.models import Book, Parcel
from tests.app.tasks import add
from tests.support import durable_runs as runs
from tests.support.durable_runs import ascripted, bind, enqueue, outcome, pass_deadlines, row, steps, work
from tests.support.polling import TIMEOUT
from tests.support.step_effects import ALWAYS, Declined, Effects, last_error

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.usefixtures("db"),
    pytest.mark.versions,
]  # frames and asyncio differ between versions
REPLAY = pytest.mark.parametrize("replay", [False, True], ids=["plain", "replay"])


@pytest.fixture
def effects():
    return Effects()


def finish(body, function=runs.scripted, *, replay=False, **options):
    return resume(enqueue(body, function, **{"max_attempts": 3, **options}), replay=replay)


def resume(result, *, replay=False):
    run_all(replay=replay, include_scheduled=True, raise_errors=False)
    result.refresh()
    return result


def accept_changes(result):
    assert "accept_changes=True" in last_error(result)
    revive(result, accept_changes=True)
    return resume(result)


# -------------------------------------------------------------------------------------------------------- fallbacks


@REPLAY
@pytest.mark.parametrize("kind", ["step", "atomic", "each"])
def test_a_fallback_runs_at_once_and_the_failed_step_does_not_run_again(effects, kind, replay):
    def body(context):
        card = effects.do("card", fails=1)
        try:
            context.each("card", Book.objects, card) if kind == "each" else context.step("card", card, atomic=atomic)
        except Declined as error:
            codes.append(error.code)
            effects.fallback(context, "wallet")
        context.sleep("pause", 3600)

    Book.objects.create()
    codes, atomic = [], kind == "atomic"
    result = finish(body, replay=replay)
    assert (result.state, result.errors, effects, {*codes}) == ("COMPLETED", [], ["card!", "wallet"], {51})
    assert steps_of(result) == {"wallet": None, "pause": None}
    assert Step.objects.get(state="FAILED").value == '"Declined: declined with 51"'


@pytest.mark.quick
@REPLAY
def test_a_fallback_that_fails_has_its_own_attempts(effects, replay):
    def body(context):
        with suppress(Declined):
            return effects.step(context, "card", 1)
        return effects.step(context, "wallet", 2)

    assert (finish(body, replay=replay).state, effects) == ("COMPLETED", ["card!", "wallet!", "wallet!", "wallet"])


@REPLAY
@pytest.mark.parametrize("kind", ["step", "each"])
def test_each_try_of_one_name_is_replayed(effects, kind, replay):
    def body(context):
        for number in range(5):
            try:
                context.each("pay", Book.objects, pay) if kind == "each" else context.step("pay", pay)
                break
            except Declined:
                with context.fallback():
                    context.sleep(f"pause-{number}", 60)
        context.sleep("end", 60)
        return number

    Book.objects.create()
    pay = effects.do("pay", fails=2)
    result = finish(body, replay=replay)
    assert (outcome(result), effects) == (2, ["pay!", "pay!", "pay"])
    assert steps_of(result).keys() == {"pause-0", "pause-1", "pay", "end"}


def test_a_deferred_constraint_is_a_failure_of_its_step(effects, transactional_db):
    def body(context):
        try:
            context.step("book", lambda: Book.objects.create(shelf_id="missing").pk, atomic=True)
        except IntegrityError as error:
            effects.fallback(context, type(error.__cause__).__name__)
        context.sleep("pause", 3600)

    result = enqueue(body)
    work(), pass_deadlines(), work()
    assert (outcome(result), effects, steps(result)["book"]) == (None, ["ForeignKeyViolation"], "FAILED")


def test_a_refused_call_is_a_failure_of_its_step(effects):
    def body(context):
        with suppress(IdempotencyConflict):
            context.run("add", keyed.bind(2))
        context.sleep("pause", 3600)

    keyed = add.using(idempotency_key="once")
    other, result = keyed.enqueue(1), enqueue(body)
    work(), row(other).delete(), pass_deadlines(), work()
    assert (outcome(result), Link.objects.count()) == (None, 0)


@pytest.mark.parametrize("is_there_at_first", [True, False])
def test_a_message_does_not_change_its_mind_when_its_row_comes_or_goes(effects, is_there_at_first):
    def body(context):
        try:
            context.receive("parcel", returns=Parcel)
            effects.step(context, "ship")
        except PayloadError:
            effects.fallback(context, "refund")
        context.sleep("pause", 3600)

    parcel = Parcel.objects.create() if is_there_at_first else Parcel()
    result = enqueue(body)
    send(result, "parcel", str(parcel.pk)), work()
    parcel.delete() if is_there_at_first else parcel.save()
    pass_deadlines(), work()
    assert effects == ["ship" if is_there_at_first else "refund"]
    assert "cannot be restored" in outcome(result) if is_there_at_first else outcome(result) is None


@pytest.mark.parametrize("form", ["timeout", "wait_for", "after the handler"])
def test_a_step_that_a_timeout_has_canceled_does_not_run_again(effects, form):
    async def card():
        effects.append("card!")
        deadlines[0].reschedule(0)
        await asyncio.Event().wait()

    async def body(context):
        try:
            async with asyncio.timeout(0.2 if deadlines else None) as deadline:
                deadlines.append(deadline)
                step = context.astep("card", card)
                await (asyncio.wait_for(step, 60) if form == "wait_for" else step)
        except TimeoutError:
            if form != "after the handler":
                with context.fallback():
                    await context.astep("wallet", effects.do("wallet"))
        if form == "after the handler":
            await context.astep("wallet", effects.do("wallet"))
        await context.asleep("pause", 3600)

    deadlines = []
    assert (finish(body, ascripted).state, effects) == ("COMPLETED", ["card!", "wallet"])


def test_a_stored_failure_that_ends_the_run_makes_the_task_dead_at_once(effects):
    def body(context):
        try:
            effects.step(context, "card", 1)
        except Declined:
            if effects.fallback(context, "wallet"):
                return
            raise

    result = finish(body)
    assert ("retry the task from its failed step" in last_error(result), len(result.errors)) == (True, 1)
    revive(result), work(), result.refresh()
    assert (result.errors[-1].exception_class, len(result.errors), effects) == (Declined, 2, ["card!", "wallet"])


@pytest.mark.parametrize("form", ["timeout", "wait_for"])
@pytest.mark.parametrize("caught", [Exception, OSError])
def test_a_replayed_timeout_passes_the_handlers_inside_it(effects, form, caught):
    async def card():
        effects.append("card!")
        await asyncio.Event().wait()

    async def pay(context):
        try:
            return await context.astep("card", card)
        except caught:
            return "declined"

    async def body(context):
        await context.astep("start", int)
        try:
            async with asyncio.timeout(0.3 if form == "timeout" else None):
                answer = await (asyncio.wait_for(pay(context), 0.3) if form == "wait_for" else pay(context))
        except TimeoutError:
            answer = "unknown"
        await context.astep("record", effects.do(answer))
        await context.asleep("pause", 3600)
        return answer

    # On a busy machine, the timeout may come before the step has begun, which costs an attempt.
    assert finish(body, ascripted, max_attempts=20).return_value == "unknown"
    assert [effect for effect in effects if effect != "card!"] == ["unknown"]


@pytest.mark.parametrize("inner", ["timeout", "gather", "finally"])
def test_a_replayed_timeout_cancels_the_step_again(effects, inner):
    async def card():
        deadlines[-1].reschedule(0)
        await asyncio.Event().wait()

    async def pay(context):
        if inner == "gather":
            return await asyncio.gather(context.astep("card", card), return_exceptions=True)
        try:
            return await asyncio.wait_for(context.astep("card", card), 60)
        except TimeoutError:
            return "inner"
        finally:
            if inner == "finally":
                with context.fallback():
                    await context.astep("unlock", effects.do("unlock"))

    async def body(context):
        await context.astep("start", int)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.2 if deadlines else None) as deadline:
                deadlines.append(deadline)
                await pay(context)
        await context.asleep("pause", 3600)
        return deadline.expired()

    deadlines = []
    assert finish(body, ascripted).return_value is True
    assert effects == (["unlock"] if inner == "finally" else [])


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_replay_may_not_cancel_a_stored_step_before_it_starts(effects, goes_on):
    async def body(context):
        await context.astep("start", int)
        with suppress(TimeoutError):
            await asyncio.wait_for(context.astep("card", effects.do("card")), 60 if context.lease == 1 else 0)
        if goes_on or context.lease == 1:
            await context.asleep("pause", 3600)

    assert "'card' has run, but a replay has canceled it" in last_error(finish(body, ascripted))


def test_a_replay_does_not_wait_forever_for_a_timeout(effects):
    async def card():
        deadlines[0].reschedule(0)
        await asyncio.Event().wait()

    async def body(context):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                deadlines.append(deadline)
                with suppress(OSError):
                    await context.astep("card", card)
        await context.asleep("pause", 3600)

    deadlines = []
    assert "'card' was canceled in an earlier run, but not in this one" in last_error(finish(body, ascripted))


def test_replayed_timeouts_that_exceed_that_of_the_task_are_explained(effects):
    async def card():
        deadlines[0].reschedule(0)
        await asyncio.Event().wait()

    async def body(context):
        if deadlines:
            context._run.started -= 0.9 * context._run.timeout  # as if earlier timeouts had been replayed
        with suppress(TimeoutError):
            async with asyncio.timeout(0.9 if deadlines else None) as deadline:
                deadlines.append(deadline)
                await context.astep("card", card)
        await context.asleep("pause", 3600)

    deadlines = []
    assert "so put them inside the steps" in last_error(finish(body, ascripted))


def test_a_cancellation_during_a_replayed_timeout_is_not_taken_for_the_timeout(effects):
    async def card():
        deadlines[0].reschedule(0)
        await asyncio.Event().wait()

    async def cancel_like_a_worker(run, function):
        while run.steps.failures._latest is None:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.001)
        run.stop_reasons |= {Stop.CANCELED}
        function.cancel()

    async def body(context):
        await context.astep("start", int)
        if deadlines:
            tasks.append(asyncio.create_task(cancel_like_a_worker(context._run, asyncio.current_task())))
        with suppress(TimeoutError, asyncio.CancelledError):
            async with asyncio.timeout(None) as deadline:
                deadlines.append(deadline)
                await context.astep("card", card)
        await context.astep("wallet", effects.do("wallet"))
        effects.append("went on")
        await context.asleep("pause", 3600)

    deadlines, tasks = [], []
    finish(body, ascripted)
    assert effects == ["wallet", "went on"]


def test_a_mistake_on_a_path_that_a_replay_should_not_have_taken_names_both(effects):
    def body(context):
        with suppress(Declined):
            effects.step(context, "card", 1)
        if context.lease > 1:
            context.step("label", "not a function")
        effects.step(context, "wallet")
        context.sleep("pause", 3600)

    error = last_error(finish(body))
    assert "'label' needs a function" in error
    assert "the step 'wallet' followed. This run has failed on another path" in error


def test_a_loop_that_watches_the_clock_does_not_try_again_after_its_fallback(effects):
    def body(context):
        for _ in range(context.lease):  # a replay is quicker, so more tries fit into the time
            with suppress(Declined):
                return effects.step(context, "card", 1)
        effects.step(context, "wallet")
        return context.sleep("pause", 3600)

    assert "and the step 'wallet' followed. This run starts 'card' on another path" in last_error(finish(body))
    assert effects == ["card!", "wallet"]


def test_a_fallback_may_snooze(effects):
    def body(context):
        try:
            effects.step(context, "card", 1)
        except Declined:
            effects.fallback(context, "wallet", 1, Snooze)

    assert (finish(body).state, effects) == ("COMPLETED", ["card!", "wallet!", "wallet"])


@dataclass(frozen=True)
class Frozen(Exception):
    pass


@pytest.mark.parametrize("kind", ["step", "each"])
@pytest.mark.parametrize("error", [StopIteration, Frozen, SystemExit])
def test_unusual_exceptions_are_replayed(effects, error, kind):
    def body(context):
        card = effects.do("card", 1, error)
        try:
            context.step("card", card) if kind == "step" else context.each("card", Book.objects, card)
        except error:
            effects.fallback(context, "wallet")
        context.sleep("pause", 3600)

    Book.objects.create()
    assert (finish(body).state, effects) == ("COMPLETED", ["card!", "wallet"])


def test_a_replay_gets_the_exception_as_it_was_before_the_function_changed_it(effects):
    def body(context):
        try:
            effects.step(context, "all", 1, lambda: Declined(unpaid=["ann", "bob"]))
        except Declined as error:
            while error.unpaid:
                effects.fallback(context, error.unpaid.pop(0))

    assert (finish(body, replay=True).state, effects) == ("COMPLETED", ["all!", "ann", "bob"])


def test_many_large_exceptions_fit_and_are_not_kept_in_memory(effects, monkeypatch):
    def body(context):
        for number in range(100):
            with suppress(Declined):
                context.step(str(number), fail)
        gc.collect()
        return len(alive)

    def fail():
        alive.add(error := Declined(page="x" * 15_000))
        raise error

    alive = WeakSet()
    for module in ("steps", "step_failures"):
        monkeypatch.setattr(f"django_dhara.steps.running.{module}.MAX_BYTES", 10**6)
    assert outcome(finish(body)) < 20


def test_a_replay_that_needs_a_missing_attribute_is_stopped(effects):
    def body(context):
        try:
            effects.step(context, "card", 1, partial(Declined, response=object()))
        except Declined as error:
            with context.fallback():
                effects.step(context, "wallet")
                context.sleep("pause", 3600)
                with suppress(Exception):
                    effects.step(context, "has response" if getattr(error, "response", None) else "has none")

    assert "the attribute 'response' of a step's exception" in last_error(finish(body))
    assert effects == ["card!", "wallet"]


@pytest.mark.parametrize("other_path", ["step", "return", "raise"])
def test_a_replay_that_cannot_find_a_generated_class_does_not_take_another_path(effects, other_path):
    def body(context):
        generated = type(f"Generated{uuid4().hex}", (Declined,), {})
        try:
            effects.step(context, "card", 1, generated)
        except generated:
            plan = "ask"
        except Declined:
            plan = other_path
            if plan == "raise":
                raise
        effects.step(context, "audit")
        if plan != "return":
            effects.step(context, plan)
            context.sleep("pause", 3600)

    result = enqueue(body)
    work()
    Step.objects.update(types=Replace("types", Value("Generated"), Value("Gone")))
    pass_deadlines(), work(), result.refresh()
    assert "which cannot be replayed exactly" in last_error(result)
    assert effects == ["card!", "audit", "ask"]


def test_a_deploy_that_renames_an_exception_stops_the_task_until_the_old_name_is_back(effects, monkeypatch):
    def body(context):
        is_paid = True
        try:
            effects.step(context, "card", 1)
        except Declined:
            is_paid = False
        except Exception:
            pass
        context.sleep("pause", 3600)
        effects.step(context, "ship" if is_paid else "remind")

    result = enqueue(body)
    work()
    Step.objects.update(types=Replace("types", Value(":Declined"), Value(":Refused")))
    pass_deadlines(), work()
    assert ("keep its old name as an alias" in outcome(result), effects) == (True, ["card!"])
    monkeypatch.setattr(f"{Declined.__module__}.Refused", Declined, raising=False)
    revive(result), work()
    assert (outcome(result), effects) == (None, ["card!", "remind"])


def test_a_timeout_error_of_an_async_step_is_its_failure(effects):
    async def body(context):
        with suppress(OSError):
            await context.astep("card", effects.do("card", 1, TimeoutError))
        await context.astep("wallet", effects.do("wallet"))

    assert (finish(body, ascripted, replay=True).errors, effects) == ([], ["card!", "wallet"])


@REPLAY
@pytest.mark.parametrize("is_cleanup", [False, True])
def test_a_snooze_that_no_replay_could_get_past_ends_the_task(effects, replay, is_cleanup):
    def fall_back(context):
        try:
            effects.step(context, "ship", ALWAYS)
        except Declined as error:
            effects.fallback(context, "note")
            if error.code == 51:
                raise Snooze(3600) from None
            effects.fallback(context, "refund")

    def clean_up(context):
        try:
            try:
                effects.step(context, "ship", ALWAYS)
            finally:
                effects.cleanup(context, "note")
        except Declined as error:
            if error.code == 51:
                raise Snooze(3600) from None

    result = enqueue(clean_up if is_cleanup else fall_back, max_attempts=1)
    run_all(replay=replay, raise_errors=False), result.refresh()
    assert "This Snooze might be repeated forever" in last_error(result)
    assert effects == ["ship!", "note"]


@pytest.mark.parametrize("cause", ["a wait", "a call", "plain code", "other code", "a stopping worker"])
def test_a_handler_may_snooze_for_something_that_can_change(effects, cause):
    def body(context):
        try:
            if cause == "a call":
                context.run("add", add.using(max_attempts=1).bind(1, "2"))
            effects.do("check", ALWAYS * (cause == "plain code"))()
            context.receive("paid", timeout=0) if cause == "a wait" else effects.step(context, "card", 1)
        except (Declined, TaskFailed, WaitTimeout):
            effects.fallback(context, "wallet")
            context._run.stop_reasons |= {Stop.DRAINING} if cause == "a stopping worker" else set()
            try:
                effects.do("ask", cause == "other code", KeyError)()
            except KeyError:
                raise Snooze(3600) from None
            if effects:
                raise Snooze(3600) from None

    result = enqueue(body)
    run_all(replay=False, raise_errors=False), result.refresh()
    assert (result.state, result.errors, "wallet" in effects) == ("PENDING", [], True)


def test_a_failed_fallback_is_stored_too_and_skips_the_snooze_after_it(effects):
    def body(context):
        with suppress(KeyError):
            try:
                effects.step(context, "download", 1)
            except Declined:
                effects.fallback(context, "request", ALWAYS, KeyError)
                raise Snooze(60) from None
        effects.step(context, "give up")
        context.sleep("pause", 3600)

    assert (finish(body).state, effects) == ("COMPLETED", ["download!", "request!", "give up"])


def test_a_task_does_not_complete_without_the_value_of_a_step_that_has_succeeded(effects, monkeypatch):
    def committed(self, record, **options):
        original(self, record, **options)
        loop, deadline = deadlines[0]
        loop.call_soon_threadsafe(deadline.reschedule, 0)
        has_expired.wait(TIMEOUT)

    async def body(context):
        try:
            async with asyncio.timeout(None) as deadline:
                deadlines.append((asyncio.get_running_loop(), deadline))
                await context.astep("card", effects.do("card"))
        except TimeoutError:
            has_expired.set()
            return "unpaid"
        return "paid"

    deadlines, original, has_expired = [], Steps.committed, Event()
    monkeypatch.setattr(Steps, "committed", committed)
    result = finish(body, ascripted)
    assert has_expired.is_set()
    assert (result.return_value, effects, len(result.errors)) == ("paid", ["card"], 1)


def test_a_task_does_not_complete_if_a_soft_timeout_has_hidden_the_value_of_a_step(effects, monkeypatch):
    def body(context):
        try:
            effects.step(context, "book")
        except SoftTimeout:
            return "not booked"
        return "booked"

    monkeypatch.setattr(
        "django_dhara.run.state.Run.raise_if_due", Mock(side_effect=chain([SoftTimeout()], repeat(None)))
    )
    assert (finish(body).return_value, effects) == ("booked", ["book"])


# ---------------------------------------------------------------------------------------------------------- cleanup


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # a refusal in a discarded generator
@pytest.mark.parametrize(
    ("fails", "is_closed", "expected"),
    [
        (False, False, ("COMPLETED", ["use 0", "release"])),
        (True, True, ("COMPLETED", ["use 0", "release"])),
        (True, False, ("DEAD", ["release"])),
    ],
)
def test_nothing_is_used_after_a_generator_has_released_it(effects, fails, is_closed, expected):
    def pages(context):
        try:
            yield from range(2)
        finally:
            effects.cleanup(context, "release")

    def body(context):
        with ExitStack() as stack:
            for number in stack.enter_context(closing(pages(context))) if is_closed else pages(context):
                if fails and context.lease == 1:
                    raise ConnectionError
                effects.step(context, f"use {number}")
                break
        context.sleep("pause", 3600)

    assert (finish(body).state, effects) == expected


def test_a_failed_step_keeps_its_retries_in_a_loop_over_a_closed_generator(effects):
    def pages(context):
        try:
            yield 1
        finally:
            effects.cleanup(context, "release")

    def body(context):
        with closing(pages(context)) as numbers:
            for _ in numbers:
                effects.step(context, "use", 1)

    assert (finish(body).state, effects) == ("COMPLETED", ["use!", "use", "release"])


@pytest.mark.parametrize(
    ("is_closed", "failures", "expected"),
    [
        (True, 0, ("COMPLETED", ["use", "release"])),
        (True, 1, ("COMPLETED", ["use!", "use", "release"])),
        (True, ALWAYS, ("DEAD", ["use!", "use!", "use!", "release"])),
        (False, 0, ("DEAD", ["use"])),
        (False, 1, ("DEAD", ["use!", "use"])),
    ],
)
def test_the_cleanup_of_an_asynchronous_generator_runs_once_or_is_refused(effects, is_closed, failures, expected):
    async def pages(context):
        try:
            yield 1
        finally:
            with context.cleanup():
                await context.astep("release", effects.do("release"))

    async def body(context):
        async with AsyncExitStack() if not is_closed else aclosing(numbers := pages(context)):
            async for _ in numbers if is_closed else pages(context):
                return await context.astep("use", effects.do("use", failures))
        return None

    result = finish(body, ascripted)
    assert (result.state, effects) == expected
    assert is_closed or "aclosing()" in result.errors[-1].traceback


def test_a_failure_that_was_handled_is_not_retried_when_a_generator_is_closed(effects):
    async def pages(context):
        try:
            yield 1
        finally:
            with context.cleanup():
                await context.astep("release", effects.do("release"))

    async def body(context):
        async with aclosing(pages(context)) as numbers:
            async for _ in numbers:
                try:
                    await context.astep("card", effects.do("card", ALWAYS))
                except Declined:
                    break
        await context.astep("wallet", effects.do("wallet"))

    assert (finish(body, ascripted).state, effects) == ("COMPLETED", ["card!", "release", "wallet"])


def test_a_soft_timeout_does_not_leave_a_step_in_progress(effects, monkeypatch):
    def entered(self, kind, name):
        block = original(self, kind, name)
        if self.run.claim.lease == 1 and name == "work":
            raise SoftTimeout  # as if it struck just before the block was entered
        return block

    def body(context):
        with suppress(SoftTimeout):
            effects.step(context, "work")
        effects.step(context, "report")

    original = Steps.entered
    monkeypatch.setattr(Steps, "entered", entered)
    assert (finish(body).state, effects) == ("COMPLETED", ["work", "report"])


def test_cleanup_keeps_the_retries_of_an_exception_that_an_outer_handler_may_let_pass(effects):
    def body(context):
        try:
            in_finally(lambda: effects.step(context, "use", 1), lambda: effects.cleanup(context, "release"))
        except Declined as error:
            if error.code == 51:
                raise
            effects.fallback(context, "fallback")

    assert (finish(body).state, effects) == ("COMPLETED", ["use!", "use", "release"])


def in_finally(work, release):
    try:
        work()
    finally:
        release()


def in_generator(work, release):
    @contextmanager
    def rented():
        try:
            yield
        finally:
            release()

    with rented():
        work()


def in_exit(work, release):
    with ExitStack() as stack:
        stack.callback(release)
        work()


def in_except(work, release):
    try:
        work()
    except Declined:
        release()
        raise
    release()


def in_except_with_another_error(work, release):
    try:
        work()
    except Declined as error:
        if error.code:
            release()
            raise Retry(1) from error
        return
    release()


def in_except_star(work, release):
    try:
        work()
    except* Declined:
        release()
        raise
    release()


def below_handlers_that_do_not_recover(work, release):
    try:
        in_finally(work, release)
    except (KeyError, WaitTimeout):
        return
    except Exception as error:
        raise error


CLEANUPS = pytest.mark.parametrize(
    "cleanup",
    [
        in_finally,
        in_except_star,
        in_generator,
        in_exit,
        in_except,
        in_except_with_another_error,
        below_handlers_that_do_not_recover,
    ],
)


@CLEANUPS
@pytest.mark.parametrize("source", ["step", "plain code"])
@pytest.mark.parametrize("fails", [2, ALWAYS])
def test_cleanup_waits_for_the_last_attempt(effects, cleanup, source, fails):
    def body(context):
        def use():
            if source == "plain code" and effects.count("use!") < fails:
                effects.do("use", fails)()
            effects.step(context, "use", fails)

        effects.step(context, "rent")
        cleanup(use, lambda: effects.cleanup(context, "release"))

    result = finish(body)
    assert effects == ["rent", "use!", "use!", "use" if fails == 2 else "use!", "release"]
    assert result.state == ("COMPLETED" if fails == 2 else "DEAD")
    assert "declined with 51" in result.errors[0].traceback


@pytest.mark.parametrize("source", ["step", "plain code"])
@pytest.mark.parametrize("fails", [2, ALWAYS])
def test_cleanup_waits_although_it_handles_and_suppresses_other_exceptions(effects, source, fails):
    def body(context):
        try:
            effects.step(context, "use", fails) if source == "step" else effects.do("use", fails)()
        finally:
            with suppress(Exception), context.cleanup():
                try:
                    raise KeyError
                except KeyError:
                    effects.fallback(context, "release")

    assert finish(body).state == ("COMPLETED" if fails == 2 else "DEAD")
    assert effects == ["use!", "use!", "use" if fails == 2 else "use!", "release"]


@pytest.mark.parametrize("form", ["astep", "sync_to_async", "shield"])
def test_async_cleanup_waits_for_the_last_attempt(effects, form):
    async def body(context):
        step = sync_to_async(context.step) if form == "sync_to_async" else context.astep
        try:
            await step("use", effects.do("use", 1))
        finally:
            with context.cleanup():
                release = step("release", effects.do("release"))
                await (asyncio.shield(release) if form == "shield" else release)

    assert (finish(body, ascripted).state, effects) == ("COMPLETED", ["use!", "use", "release"])


def test_cleanup_after_a_timeout_of_plain_code_waits_for_the_last_attempt(effects):
    async def body(context):
        async with asyncio.timeout(0 if context.lease == 1 else None):
            try:
                await asyncio.sleep(0)
                await context.astep("use", effects.do("use"))
            finally:
                with context.cleanup():
                    await context.astep("release", effects.do("release"))

    assert (finish(body, ascripted).state, effects) == ("COMPLETED", ["use", "release"])


def test_a_class_in_an_attribute_of_an_exception_is_the_same_in_a_replay(effects):
    def body(context):
        try:
            effects.step(context, "card", 1, partial(Declined, gateway=Effects))
        except Declined as error:
            with context.fallback():
                context.sleep("pause", 3600)
            return error.gateway is Effects

    assert finish(body).return_value is True


@REPLAY
@pytest.mark.parametrize("cls", [ValueError, Discard, Retry])
def test_a_step_may_be_an_argument_of_the_raise_in_a_handler(effects, cls, replay):
    def body(context):
        try:
            effects.step(context, "charge", ALWAYS)
        except Declined as error:
            raise cls(effects.cleanup(context, "ticket") or 7) from error

    result = finish(body, max_attempts=2, replay=replay)
    assert effects == ["charge!", "charge!", "ticket"]
    assert (result.state, result.errors[-1].exception_class) == ("DEAD", cls)


def caught_further_out(work, release):
    try:
        in_generator(work, release)
    except Declined:
        return


def suppressed_further_out(work, release):
    with suppress(Declined):
        in_finally(work, release)


def given_up(work, release):
    try:
        work()
    except Declined as error:
        release()
        raise Discard from error


def fallback_with_its_own_finally(work, release):
    try:
        work()
    except Declined:
        try:
            pass
        finally:
            release()


@pytest.mark.parametrize(
    "cleanup", [caught_further_out, suppressed_further_out, given_up, fallback_with_its_own_finally]
)
def test_a_fallback_does_not_wait_wherever_it_is_declared(effects, cleanup):
    result = finish(lambda c: cleanup(lambda: effects.step(c, "use", 1), lambda: effects.fallback(c, "release")))
    assert (effects, result.state) == (["use!", "release"], "DEAD" if cleanup is given_up else "COMPLETED")


@pytest.mark.parametrize(
    ("error", "options", "expected"),
    [
        (Discard, {}, ["use!", "release"]),
        (Declined, {"backoff": lambda error, result: None}, ["use!", "release"]),
        (Snooze, {"max_attempts": 1}, ["use!", "use", "release"]),
    ],
    ids=["Discard", "backoff", "Snooze"],
)
def test_cleanup_runs_only_if_no_other_run_follows(effects, error, options, expected, monkeypatch):
    if "backoff" in options:
        monkeypatch.setattr("django_dhara.run.backoff.get_retry_delay", lambda *arguments: None)
        options = {}
    body = lambda c: in_finally(lambda: effects.step(c, "use", 1, error), lambda: effects.cleanup(c, "release"))  # noqa: E731
    finish(body, **options)
    assert effects == expected


def test_a_postponed_cleanup_does_not_appear_in_the_traceback_of_the_failure(effects):
    def use(context):
        effects.step(context, "use", 1)

    def release(context):
        effects.cleanup(context, "release")

    [error] = finish(lambda c: in_finally(partial(use, c), partial(release, c))).errors
    assert ", in use\n" in error.traceback
    assert ", in release\n" not in error.traceback


def test_a_dead_child_can_be_repaired_while_the_cleanup_of_its_caller_waits(effects):
    call = bind(lambda context: effects.do("ship", 1, Discard)())
    result = enqueue(lambda c: in_finally(lambda: c.run("ship", call), lambda: effects.cleanup(c, "release")))
    assert [runs.run_next().outcome.verb for _ in range(3)] == ["snooze", "discard", "fail"]
    result.flow.revive(), work()
    assert (outcome(result), effects) == (None, ["ship!", "ship", "release"])


@pytest.mark.parametrize("error", [Declined, SoftTimeout])
def test_no_step_runs_after_the_cleanup_for_an_exception_of_plain_code(effects, error):
    def use(context):
        effects.do("check", 1, error)()
        effects.step(context, "use")

    def body(context):
        if error is Declined:
            return in_finally(lambda: use(context), lambda: effects.cleanup(context, "release"))
        try:
            use(context)
        except SoftTimeout:
            effects.fallback(context, "release")
        return context.sleep("pause", 3600)

    result = finish(body, max_attempts=1)
    revive(result), work(), result.refresh()
    assert "the code between the steps raised" in last_error(result)
    assert [effect for effect in effects if effect != "check"] == ["check!", "release"]


def test_the_same_exception_at_an_earlier_step_is_not_taken_for_the_one_that_was_cleaned_up(effects):
    def use(context):
        if context.lease == 2:
            raise Declined
        effects.step(context, "use")
        raise Declined

    result = finish(lambda c: in_finally(lambda: use(c), lambda: effects.cleanup(c, "release")), max_attempts=1)
    revive(result), work(), result.refresh()
    assert "This run has failed on another path" in last_error(result)


def refund_after_lookup(context, effects):
    try:
        effects.do("lookup", 1)()
        effects.step(context, "ship")
    except Declined:
        effects.fallback(context, "refund")


def refund_and_return(context, effects):
    try:
        effects.do("lookup", 1)()
    except Declined:
        return effects.fallback(context, "refund")
    return effects.step(context, "ship")


def refund_after_helper(context, effects):
    def look_up_and_ship():
        effects.do("lookup", 1)()
        effects.step(context, "ship")

    try:
        look_up_and_ship()
    except Declined:
        effects.fallback(context, "refund")


@pytest.mark.parametrize("program", [refund_after_lookup, refund_and_return, refund_after_helper])
def test_a_fallback_for_an_exception_of_plain_code_is_not_contradicted(effects, program):
    result = finish(lambda context: [program(context, effects), context.sleep("pause", 3600)])
    assert ("the code between the steps raised" in last_error(result), "ship" in effects) == (True, False)


def test_an_exception_of_plain_code_in_a_replay_does_not_start_a_fallback(effects):
    def body(context):
        try:
            if context.lease == 2:
                raise Declined
            effects.step(context, "ship")
            context.sleep("pause", 3600)
        except Declined:
            effects.fallback(context, "refund")

    assert (finish(body).state, effects) == ("COMPLETED", ["ship"])


def refund_and_raise(work, refund):
    try:
        work()
    except Declined:
        refund()
        raise


def refund_and_discard(work, refund):
    try:
        work()
    except Declined as error:
        refund()
        raise Discard from error


def refund_in_an_exit_stack(work, refund):
    with ExitStack() as undo:
        undo.callback(refund)
        work()
        undo.pop_all()


@pytest.mark.parametrize(
    ("compensate", "form"),
    [(refund_and_raise, "cleanup"), (refund_and_discard, "fallback"), (refund_in_an_exit_stack, "cleanup")],
)
@pytest.mark.parametrize("fails", [1, ALWAYS])
def test_an_exception_of_plain_code_in_a_replay_does_not_start_a_compensation(effects, compensate, form, fails):
    def body(context):
        def ship():
            if 1 < context.lease <= 1 + fails:
                raise Declined
            effects.step(context, "ship")

        compensate(ship, lambda: getattr(effects, form)(context, "refund"))
        context.sleep("pause", 3600)

    result = finish(body)
    assert (result.state, effects) == ("COMPLETED" if fails == 1 else "DEAD", ["ship"])
    assert fails == 1 or "'refund' was not run, because an earlier run got past" in last_error(result)


@pytest.mark.parametrize("ending", ["raise", "Discard", "return"])
def test_a_handler_that_leaves_does_not_undo_the_steps_after_its_try(effects, ending):
    def check_stock(lease):
        if lease > 1:
            raise Declined

    def body(context):
        lease = context.lease
        try:
            check_stock(lease)
        except Declined as error:
            if ending == "return":
                return effects.fallback(context, "refund")
            (effects.fallback if ending == "Discard" else effects.cleanup)(context, "refund")
            raise Discard if ending == "Discard" else error from None
        effects.step(context, "ship")
        return context.sleep("pause", 3600)

    assert (finish(body).state, effects) == ("DEAD", ["ship"])


@REPLAY
@pytest.mark.parametrize("function", [runs.scripted, ascripted], ids=["plain", "async"])
@pytest.mark.parametrize("ship_fails", [0, ALWAYS])
def test_each_callback_of_an_exit_stack_has_attempts_of_its_own(effects, function, ship_fails, replay):
    def body(context):
        with ExitStack() as undo:
            undo.callback(effects.cleanup, context, "release")
            undo.callback(effects.cleanup, context, "refund", 2)
            effects.step(context, "ship", ship_fails)

    async def clean_up(context, name, fails=0):
        with context.cleanup():
            await context.astep(name, effects.do(name, fails))

    async def abody(context):
        async with AsyncExitStack() as undo:
            undo.push_async_callback(clean_up, context, "release")
            undo.push_async_callback(clean_up, context, "refund", 2)
            await context.astep("ship", effects.do("ship", ship_fails))

    result = finish(abody if function is ascripted else body, function, replay=replay)
    assert effects == [*(["ship!"] * 3 if ship_fails else ["ship"]), "refund!", "refund!", "refund", "release"]
    assert result.state == ("DEAD" if ship_fails else "COMPLETED")


def refund_or_alert(context, effects):
    try:
        effects.cleanup(context, "refund")
    except Exception:
        effects.append("alert")


def guarded_in_the_handler(context, effects):
    try:
        effects.step(context, "ship", ALWAYS)
    except Declined:
        try:
            effects.cleanup(context, "refund")
        except Exception:
            effects.append("alert")
        raise


def guarded_in_a_helper(context, effects):
    try:
        effects.step(context, "ship", ALWAYS)
    finally:
        refund_or_alert(context, effects)


def guarded_by_a_context_manager(context, effects):
    @contextmanager
    def alerting():
        try:
            yield
        except Exception:
            effects.append("alert")

    try:
        effects.step(context, "ship", ALWAYS)
    except Declined:
        with alerting():
            effects.cleanup(context, "refund")
        raise


def guarded_after_other_cleanup(context, effects):
    try:
        try:
            effects.step(context, "ship", ALWAYS)
        finally:
            with context.cleanup():
                context.step("release", lambda: None)
    except Declined:
        refund_or_alert(context, effects)
        raise


def guarded_in_an_exit_stack(context, effects):
    with ExitStack() as undo:
        undo.callback(refund_or_alert, context, effects)
        undo.callback(Effects().cleanup, context, "release")
        effects.step(context, "ship", ALWAYS)


def guarded_by_a_finally_that_raises(context, effects):
    try:
        effects.step(context, "ship", ALWAYS)
    except Declined as error:
        try:
            effects.cleanup(context, "refund")
        finally:
            raise error


async def guarded_in_a_coroutine(context, effects):
    try:
        await context.astep("ship", effects.do("ship", ALWAYS))
    except Declined:
        with context.cleanup():
            try:
                await asyncio.wait_for(context.astep("refund", effects.do("refund")), 60)
            except Exception:
                effects.append("alert")
        raise


@pytest.mark.parametrize("program", [value for name, value in globals().copy().items() if name.startswith("guarded_")])
def test_a_handler_around_a_cleanup_step_sees_nothing_while_the_step_waits_for_the_last_attempt(effects, program):
    function = ascripted if program is guarded_in_a_coroutine else runs.scripted
    result = finish(partial(program, effects=effects), function)
    assert (result.state, effects) == ("DEAD", ["ship!", "ship!", "ship!", "refund"])
    assert {error.exception_class for error in result.errors} == {Declined}


class Slot(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    hour: int
    checked: ClassVar[list] = []

    @pydantic.field_validator("hour")
    @classmethod
    def is_free(cls, hour):
        if hour in cls.checked:
            raise ValueError("taken")
        cls.checked.append(hour)
        return hour


@REPLAY
def test_a_message_is_converted_and_validated_only_once(effects, replay, monkeypatch):
    def body(context):
        try:
            slot = context.receive("slot", returns=Slot)
        except PayloadError:
            return effects.fallback(context, "refund")
        effects.step(context, f"ship {slot.id}")
        context.sleep("pause", 3600)
        return slot.hour

    monkeypatch.setattr(Slot, "checked", [])
    send(result := enqueue(body), "slot", {"hour": "9"})
    run_all(replay=replay, include_scheduled=True)
    assert (outcome(result), [effect.split()[0] for effect in effects]) == (9, ["ship"])


def added_in_the_try(context, effects, check):
    try:
        check()
        context.step("ship", effects.do("ship"))
    except (Declined, WaitTimeout):
        effects.fallback(context, "refund")


def added_before_a_return(context, effects, check):
    try:
        check()
    except (Declined, WaitTimeout):
        effects.fallback(context, "refund")
        return
    context.step("ship", effects.do("ship"))


def added_in_a_helper(context, effects, check):
    def deliver():
        check()
        context.step("ship", effects.do("ship"))

    try:
        deliver()
    except (Declined, WaitTimeout):
        effects.cleanup(context, "refund")
        raise


@pytest.mark.parametrize("program", [added_in_the_try, added_before_a_return, added_in_a_helper])
@pytest.mark.parametrize("added", ["step", "wait"])
def test_the_failure_of_a_step_that_a_deploy_has_added_does_not_undo_stored_steps(effects, program, added):
    def body(context):
        def check():
            if context.lease > 1 and added == "step":
                effects.step(context, "check", ALWAYS)
            elif context.lease > 1:
                context.receive("approved", timeout=0)

        program(context, effects, check)
        context.sleep("pause", 3600)

    assert "'refund' was not run, because an earlier run got past" in last_error(accept_changes(finish(body)))
    assert [effect for effect in effects if effect != "check!"] == ["ship"]


def test_an_added_step_is_retried_and_a_removed_one_hinders_no_later_fallback(effects):
    def body(context):
        if context.lease == 1:
            effects.step(context, "removed")
        else:
            try:
                effects.step(context, "sms", 1)
            except Declined:
                effects.fallback(context, "mail")
        effects.step(context, "ship")
        context.sleep("pause", 3600)
        refund_and_discard(lambda: effects.step(context, "bill", 1), lambda: effects.fallback(context, "refund"))

    accept_changes(finish(body))
    assert effects == ["removed", "ship", "sms!", "sms", "bill!", "refund"]


def test_a_task_does_not_complete_with_a_step_that_it_has_not_awaited():
    def body(context):
        coroutines.append(context.asleep("pause", 3600))

    coroutines = []
    result = finish(body)
    coroutines[0].close()
    assert "'pause' was never awaited" in last_error(result)


def test_a_message_that_has_arrived_early_does_not_prevent_a_compensation(effects):
    def body(context):
        def ship():
            effects.do("lookup", ALWAYS)()
            context.receive("paid")

        refund_and_discard(ship, lambda: effects.fallback(context, "refund"))

    send(result := enqueue(body), "paid", 1), work(), result.refresh()
    assert (result.state, effects) == ("DEAD", ["lookup!", "refund"])


@pytest.mark.parametrize("ending", ["return", "Cancel", "Cancel in except"])
def test_a_replay_that_finds_its_row_gone_does_not_clean_up_in_front_of_its_stored_steps(effects, ending):
    def body(context):
        if ending == "return":
            try:
                Book.objects.get()
            except Book.DoesNotExist:
                return effects.fallback(context, "release")
        elif ending == "Cancel in except":
            try:
                Book.objects.get()
            except Book.DoesNotExist as error:
                effects.fallback(context, "release")
                raise Cancel from error
        try:
            if not Book.objects.exists():
                raise Cancel
            return context.sleep("pause", 3600)
        finally:
            effects.cleanup(context, "release")

    book, result = Book.objects.create(), enqueue(body)
    work(), book.delete(), pass_deadlines(), work(), result.refresh()
    assert (result.state, effects) == ("DEAD", [])
    if ending == "Cancel":
        assert (accept_changes(result).state, effects) == ("CANCELED", ["release"])
    else:
        assert "'release' was not run, because an earlier run got past" in last_error(result)


def sets_a_flag(context, effects, look_up):
    is_paid = False
    try:
        look_up(ConnectionError)
    except ConnectionError:
        effects.fallback(context, "wallet")
        is_paid = True
    context.sleep("pause", 3600)
    if not is_paid:
        effects.step(context, "card")


def fails_in_the_handler(context, effects, look_up):
    try:
        look_up(KeyError)
    except KeyError:
        with context.fallback():
            effects.step(context, "wallet")
            context.step("welcome", partial(divmod, 1, context.lease - 1))
    effects.step(context, "end")


@pytest.mark.parametrize("program", [sets_a_flag, fails_in_the_handler])
def test_a_replay_does_not_skip_a_handler_that_is_unfinished_or_has_set_a_variable(effects, program):
    def look_up(error):
        if not effects:
            raise error

    result = finish(partial(program, effects=effects, look_up=look_up))
    assert (result.state, effects) == ("DEAD", ["wallet"])
    assert "the code between the steps raised" in result.errors[-1].traceback


@task(takes_context=True)
def waits_in_its_handler(context):
    try:
        divmod(1, context.lease - 1)
    except ZeroDivisionError:
        with context.fallback():
            context.step("hold", bool)
            context.sleep("pause", 3600)
            context.step("release", bool)


@task(takes_context=True)
async def awaits_in_its_handler(context):
    try:
        divmod(1, context.lease - 1)
    except ZeroDivisionError:
        with context.fallback():
            await context.astep("hold", bool, atomic=True)
            await context.asleep("pause", 3600)
            await context.astep("release", bool, atomic=True)


@pytest.mark.parametrize("function", [waits_in_its_handler, awaits_in_its_handler])
def test_a_replay_that_returns_before_any_step_does_not_skip_the_rest_of_a_handler(function):
    result = resume(function.enqueue())
    assert result.state == "DEAD"
    assert "This run returns on another path" in result.errors[-1].traceback


def test_a_replay_that_finds_the_row_which_its_fallback_has_created_is_dead(effects):
    def body(context):
        try:
            Book.objects.get()
        except Book.DoesNotExist:
            with context.fallback():
                context.step("create", lambda: Book.objects.create().pk)
        context.sleep("pause", 3600)
        effects.step(context, "read")

    result = finish(body)
    assert "retry the task from 'before create'" in last_error(result)
    revive(result, from_step="before create")
    assert (resume(result).state, effects, Book.objects.count()) == ("COMPLETED", ["read"], 1)


def test_an_exception_of_the_caller_of_run_all_is_not_the_tasks(effects):
    def run():
        results.append(finish(lambda context: effects.step(context, "pay")))

    results = []
    with pytest.raises(ValueError, match="it broke"):
        in_finally(runs.fail, run)
    assert (results[0].state, results[0].errors, steps(results[0])) == ("COMPLETED", [], {"pay": "DONE"})


# ------------------------------------------------------------------------------------------------- the last attempt


@REPLAY
@pytest.mark.parametrize("source", ["step", "run", "wait", "plain code", "no exception"])
def test_compensation_in_the_last_attempt_is_complete_and_final(effects, source, replay):
    def compensate(context):
        if context.is_last_attempt:
            effects.cleanup(context, "refund")
        if context.is_last_attempt:
            effects.cleanup(context, "apologize")

    def body(context):
        effects.step(context, "charge")
        if source == "no exception":
            compensate(context)
            raise Declined
        try:
            {
                "step": lambda: effects.step(context, "ship", 3),
                "run": lambda: context.run("ship", call),
                "wait": lambda: context.receive("shipped", timeout=60),
                "plain code": runs.fail,
            }[source]()
        except (Declined, TaskFailed, WaitTimeout, ValueError):
            compensate(context)
            raise

    call = bind(runs.fail, max_attempts=1)
    result = finish(body, replay=replay)
    assert (result.state, len(result.errors)) == ("DEAD", 1 if source == "wait" else 3)
    assert [effect for effect in effects if effect != "ship!"] == ["charge", "refund", "apologize"]


def test_a_compensation_that_fails_is_retried(effects):
    def body(context):
        try:
            effects.step(context, "ship", 3)
        except Declined:
            if context.is_last_attempt and context.attempt == 3:
                effects.cleanup(context, "refund", 2, ConnectionError)
            raise

    assert finish(body).errors[-1].exception_class is Declined
    assert effects == ["ship!"] * 3 + ["refund!", "refund!", "refund"]


def test_a_handler_whose_failure_is_stored_is_in_its_last_attempt(effects):
    def body(context):
        try:
            effects.step(context, "ship", 1)
        except Declined:
            if effects.fallback(context, "try a courier"):
                return
            if context.is_last_attempt:
                effects.fallback(context, "refund")
            raise

    assert (finish(body).state, effects) == ("DEAD", ["ship!", "try a courier", "refund"])


@REPLAY
def test_a_fallback_can_wait_for_the_last_attempt(effects, replay):
    def body(context):
        try:
            effects.step(context, "card", 3)
        except Declined:
            if not context.is_last_attempt:
                raise
            effects.fallback(context, "wallet")
        effects.step(context, "ship", 2)

    assert finish(body, replay=replay).state == "COMPLETED"
    assert effects == ["card!"] * 3 + ["wallet", "ship!", "ship!", "ship"]
