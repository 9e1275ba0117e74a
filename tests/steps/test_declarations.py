"""`context.cleanup()` and `context.fallback()`, and the steps that are refused without them."""

import asyncio
from contextlib import ExitStack, aclosing, closing, contextmanager, nullcontext, suppress
from functools import partial

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import revive, send
from django_dhara.errors import Discard, Snooze, StepError, Suspended, TaskFailed, WaitTimeout
from django_dhara.hooks import Hook
from django_dhara.models import Step
from django_dhara.steps.running import step_failures
from django_dhara.testing import make_context, run_all, simulate_cancel, simulate_shutdown
from tests.app.models import Book
from tests.support.durable_runs import ascripted, bind, deploy, enqueue, fail, scripted, steps
from tests.support.step_effects import ALWAYS, Declined, Effects, last_error

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.usefixtures("db"),
    pytest.mark.oldest,
]  # frames and asyncio differ between versions
REFUNDED = ["ship!", "ship!", "refund"]


@pytest.fixture
def effects():
    return Effects()


def finish(body, function=scripted):
    return resume(enqueue(body, function, max_attempts=2))


def resume(result):
    run_all(include_scheduled=True, raise_errors=False)
    result.refresh()
    return result


def deliver(effects, context, form="cleanup", fails=ALWAYS, error=Declined):
    try:
        effects.step(context, "ship", fails, error)
    except Exception:
        with getattr(context, form, nullcontext)():
            effects.step(context, "refund")
        raise


@pytest.mark.quick
@pytest.mark.parametrize(("fails", "expected"), [(1, ["ship!", "ship"]), (ALWAYS, [*REFUNDED, "apology"])])
def test_the_raise_after_a_cleanup_is_evaluated_once_and_only_at_the_end(effects, fails, expected):
    def give_up():
        effects.append("apology")
        return KeyError()

    def body(context):
        try:
            effects.step(context, "ship", fails)
        except Declined:
            with context.cleanup():
                effects.step(context, "refund")
            raise give_up() from None

    finish(body)
    assert effects == expected


@pytest.mark.quick
@pytest.mark.parametrize(("error", "expected"), [(Discard, ["ship!", "refund"]), (Snooze, ["ship!"] * 3 + ["ship"])])
def test_cleanup_waits_exactly_if_another_run_follows(effects, error, expected):
    finish(partial(deliver, effects, fails=3, error=error))
    assert effects == expected


def test_no_handler_sees_the_exception_of_a_waiting_cleanup_and_it_keeps_its_context(effects):
    def ship():
        try:
            raise KeyError("the reason")
        finally:
            effects.do("ship", ALWAYS)()

    def body(context):
        try:
            try:
                context.step("ship", ship)
            finally:
                with context.cleanup():
                    with suppress(Exception):
                        effects.step(context, "refund")
                    assert "refund" in effects
        except Declined:
            effects.append("seen")

    [error] = finish(body).errors
    assert effects == ["ship!", "ship!", "refund", "seen"]
    assert "KeyError: 'the reason'" in error.traceback
    assert "Suspended" not in error.traceback


@pytest.mark.parametrize("is_async", [False, True])
def test_a_hook_sees_the_exception_of_a_waiting_cleanup(effects, settings, monkeypatch, is_async):
    @contextmanager
    def around_run(self, context):
        try:
            yield
        except Declined:
            effects.append("seen")
            raise

    async def body(context):
        try:
            await context.astep("ship", effects.do("ship", 1))
        except Declined:
            with context.cleanup():
                await context.astep("refund", int)

    monkeypatch.setattr(Hook, "around_run", around_run)
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"HOOKS": ["django_dhara.hooks.Hook"]}}}
    finish(body, ascripted) if is_async else finish(partial(deliver, effects, fails=1))
    assert effects == ["ship!", "seen", "ship"]


@pytest.mark.parametrize("in_own_frame", [False, True])
def test_an_accident_between_two_cleanups_is_retried(effects, in_own_frame):
    divisors = [0]

    def body(context):
        try:
            effects.step(context, "ship", ALWAYS)
        except Declined:
            with context.cleanup():
                context.step("release", int)
            if divisors:
                1 / divisors.pop() if in_own_frame else fail(divisors.pop())
            with context.cleanup():
                effects.step(context, "refund")
            raise

    assert (finish(body).state, effects) == ("DEAD", REFUNDED)


@pytest.mark.parametrize(("error", "expected"), [(Discard, ["ship!", "refund"]), (Snooze, ["ship!"] * 3 + ["ship"])])
def test_a_cleanup_in_a_nested_handler_waits_for_the_failed_step(effects, error, expected):
    def body(context):
        try:
            effects.step(context, "ship", 3, error)
        except Exception:
            try:
                fail()
            except ValueError:
                with context.cleanup():
                    effects.step(context, "refund")
            raise

    finish(body)
    assert effects == expected


@pytest.mark.parametrize(("error", "tries"), [(Discard, ["ship!"]), (Snooze, ["ship!"] * 3 + ["ship"])])
def test_an_outer_cleanup_respects_what_a_handler_asks_for(effects, error, tries):
    def body(context):
        try:
            effects.step(context, "ship", 3)
        except Declined:
            raise error  # noqa: B904
        finally:
            with context.cleanup():
                effects.step(context, "release")

    finish(body)
    assert effects == [*tries, "release"]


def test_an_outer_cleanup_does_not_wait_after_a_handler_has_given_up(effects):
    def body(context):
        try:
            deliver(effects, context)
        except Declined:
            raise KeyError from None
        finally:
            with context.cleanup():
                effects.step(context, "release")

    assert [error.exception_class for error in finish(body).errors] == [Declined, KeyError]
    assert effects == [*REFUNDED, "release"]


def test_a_fallback_inside_a_cleanup_waits_too(effects):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS)
        finally:
            with context.cleanup():
                try:
                    fail()
                except ValueError:
                    with context.fallback():
                        effects.step(context, "refund")

    assert (finish(body).state, effects) == ("DEAD", REFUNDED)


def test_a_cleanup_may_handle_many_failures(effects):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS)
        finally:
            with context.cleanup():
                try:
                    context.step("restock", fail)
                except ValueError:
                    with context.fallback():
                        for number in range(step_failures.MAX_REMEMBERED + 1):
                            with suppress(ValueError):
                                context.step(f"try {number}", fail)
                effects.step(context, "refund")

    assert (len(finish(body).errors), effects) == (2, REFUNDED)


def test_each_callback_of_an_exit_stack_has_its_attempts(effects):
    def undo(context, *arguments):
        with context.cleanup():
            effects.step(context, *arguments)

    def body(context):
        with ExitStack() as stack:
            stack.callback(undo, context, "refund")
            stack.callback(undo, context, "restock", 1)

    assert (finish(body).state, effects) == ("COMPLETED", ["restock!", "restock", "refund"])


@pytest.mark.parametrize(("fails", "expected"), [(0, ["ship", "refund"]), (ALWAYS, REFUNDED)])
def test_cleanup_in_a_generator(effects, fails, expected):
    def items(context):
        try:
            yield
        finally:
            with context.cleanup():
                effects.step(context, "refund")

    def body(context):
        with closing(items(context)) as generator:
            next(generator)
            effects.step(context, "ship", fails)

    finish(body)
    assert effects == expected


def test_cleanup_in_an_asynchronous_generator_and_another_asyncio_task(effects):
    async def items(context):
        try:
            yield
        finally:
            async with context.cleanup():
                await asyncio.shield(context.astep("refund", effects.do("refund")))

    async def body(context):
        async with aclosing(items(context)) as generator:
            await anext(generator)
            await context.astep("ship", effects.do("ship", ALWAYS))

    assert (finish(body, ascripted).state, effects) == ("DEAD", REFUNDED)


@pytest.mark.parametrize(("form", "expected"), [("cleanup", REFUNDED), ("fallback", REFUNDED[1:]), ("", ["ship!"])])
@pytest.mark.parametrize("is_inside", [False, True])
def test_a_timeout_around_a_step_is_its_failure(effects, form, expected, is_inside):
    async def ship(limit):
        effects.append("ship!")
        limit.reschedule(0)
        await asyncio.Event().wait()

    async def body(context):
        async def refund_after(work):
            try:
                await work
            finally:
                with getattr(context, form, nullcontext)():
                    await context.astep("refund", effects.do("refund"))

        async def ship_in_time():
            async with asyncio.timeout(None) as timeout:
                step = context.astep("ship", partial(ship, timeout))
                await (refund_after(step) if is_inside else step)

        with suppress(TimeoutError):
            await (ship_in_time() if is_inside else refund_after(ship_in_time()))

    enqueue(body, ascripted, max_attempts=2)
    run_all(include_scheduled=True, raise_errors=False, replay=False)
    assert effects == expected


def test_the_failure_of_a_step_that_a_deploy_has_added_does_not_undo_stored_steps(effects):
    def body(context, *, is_new=False):
        try:
            is_new and context.step("check", fail)
            effects.step(context, "ship")
        except ValueError:
            with context.fallback():
                effects.step(context, "refund")
        context.receive("go")

    result = finish(body)
    deploy(result, partial(body, is_new=True)), send(result, "go")
    revive(resume(result), arguments={})
    assert (resume(result).state, effects) == ("DEAD", ["ship"])


def test_the_steps_from_before_a_repair_do_not_hinder_another_handler(effects):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS, KeyError if effects[1:] else Declined)
        except KeyError:
            with context.fallback():
                effects.step(context, "pick up")
        except Declined:
            with context.fallback():
                effects.step(context, "report")
            raise

    revive(result := finish(body), from_step="ship")
    assert (resume(result).state, effects) == ("COMPLETED", ["ship!", "report", "ship!", "pick up"])


# ------------------------------------------------------------------------------------------- without a declaration


def test_an_undeclared_step_stops_the_task_until_the_code_is_fixed(effects):
    result = finish(partial(deliver, effects, form="", fails=1))
    assert all(f"with context.{form}():" in last_error(result) for form in ("cleanup", "fallback"))
    assert (effects, steps(result)) == (["ship!"], {})
    deploy(result, partial(deliver, effects, fails=1)), revive(result)
    assert (resume(result).state, effects) == ("COMPLETED", ["ship!", "ship"])


@pytest.mark.parametrize(
    "start",
    [
        lambda context: context.each("next", Book.objects, str),
        lambda context: context.sleep("next", 1),
        lambda context: context.receive("next"),
        lambda context: context.run("next", bind(str)),
    ],
)
def test_each_kind_of_step_needs_the_declaration_even_behind_another_exception(start):
    def body(context):
        try:
            context.run("child", bind(fail, max_attempts=1))
        except TaskFailed:
            with context.fallback():
                context.step("first", int)
            try:
                fail()
            except ValueError:
                start(context)

    assert "'next' was not run, because it starts while ValueError" in last_error(finish(body))


def test_the_refusal_of_a_stored_step_does_not_deny_that_it_has_run(effects):
    def body(context, form):
        try:
            context.step("card", fail)
        except ValueError:
            with getattr(context, form, nullcontext)():
                effects.step(context, "wallet")
        context.receive("go")

    result = finish(partial(body, form="fallback"))
    deploy(result, partial(body, form=""))
    send(result, "go", None)
    assert "'wallet' is stored from an earlier run, but cannot be replayed" in last_error(resume(result))
    assert effects == ["wallet"]


def test_a_declaration_does_not_cover_a_later_failure(effects):
    def body(context):
        try:
            context.step("card", fail)
        except ValueError:
            with context.fallback():
                deliver(effects, context, form="")

    assert "'refund' was not run" in last_error(finish(body))


@pytest.mark.parametrize("error", [ConnectionError, Snooze, WaitTimeout])
def test_an_exception_of_plain_code_needs_the_declaration(effects, error):
    def body(context):
        try:
            raise error
        finally:
            effects.step(context, "unlock")

    assert f"while {error.__name__} is being handled" in last_error(finish(body))
    assert effects == []


def test_a_wait_that_times_out_needs_no_declaration(effects):
    def body(context):
        try:
            context.receive("paid", timeout=1)
        except* WaitTimeout:
            effects.step(context, "cancel"), effects.step(context, "mail")

    assert (finish(body).state, effects) == ("COMPLETED", ["cancel", "mail"])


def test_a_cancellation_is_not_reported_as_a_missing_declaration(effects):
    result = finish(partial(deliver, effects, form="", error=lambda: simulate_cancel() or Declined()))
    assert (result.state, [each for each in result.errors if each.exception_class is StepError]) == ("CANCELED", [])


@pytest.mark.parametrize(
    ("form", "attempt", "error", "expected"),
    [("cleanup", 1, Suspended, []), ("cleanup", 20, Declined, ["refund"]), ("", 1, StepError, [])],
)
def test_a_direct_call_follows_the_same_rules(effects, form, attempt, error, expected):
    context = make_context(attempt=attempt, messages={"later": WaitTimeout})
    with pytest.raises(error):
        deliver(effects, context, form)
    assert (effects, context.metadata) == (["ship!", *expected], {})


@pytest.mark.quick
def test_a_replay_that_returns_early_is_dead():
    result = finish(lambda context: context.receive("go"))
    deploy(result, lambda context: None), send(result, "go")
    assert "This replay returns on another path" in last_error(resume(result))


def test_the_retry_of_a_task_without_steps_does_not_look_for_any():
    with CaptureQueriesContext(connection) as queries:
        assert finish(lambda context: 1 / context.failures).state == "COMPLETED"
    assert [query for query in queries if "dhara:step_read" in query["sql"]] == []


# -------------------------------------------------------------------------------------------------------- from None

SECRET = "hunter2"


def test_from_none_in_a_step_keeps_the_cause_out_of_its_stored_failure(effects):
    def hide():
        try:
            int(SECRET)
        except ValueError:
            raise Declined from None

    finish(partial(deliver, effects, error=hide))
    assert SECRET not in Step.objects.get(name="ship").types


@pytest.mark.parametrize("is_step", [True, False])
@pytest.mark.parametrize(("fails", "expected"), [(1, ["ship!", "ship"]), (ALWAYS, REFUNDED)])
def test_the_plain_code_of_a_cleanup_waits_too(effects, is_step, fails, expected):
    def body(context):
        try:
            effects.step(context, "ship", fails) if is_step else effects.do("ship", fails)()
        except Declined:
            with context.cleanup():
                effects.append("refund")
            raise

    finish(body)
    assert effects == expected


@pytest.mark.parametrize("how", ["wait", "deploy"])
def test_a_cleanup_does_not_run_while_its_task_is_only_suspended(effects, how):
    def body(context):
        try:
            if how == "wait":
                context.sleep("pause", 60)
            elif context.lease == 1:
                simulate_shutdown(interrupt=True)
        finally:
            with context.cleanup():
                effects.append("release")

    assert (resume(finish(body)).state, effects) == ("COMPLETED", ["release"])


@pytest.mark.parametrize("is_async", [False, True])
def test_plain_cleanup_waits_if_a_replay_fails_before_its_first_step(effects, is_async):
    def connect(context):
        try:
            if context.lease == 2:
                raise Declined
        except Declined:
            with context.cleanup():
                effects.append("refund")
            raise

    def body(context):
        connect(context)
        context.sleep("pause", 60)

    async def abody(context):
        connect(context)
        await context.asleep("pause", 60)

    result = finish(abody, ascripted) if is_async else finish(body)
    assert (result.state, len(result.errors), effects) == ("COMPLETED", 1, [])


def test_a_cleanup_in_a_generator_does_not_run_while_its_task_is_only_suspended(effects):
    def rooms(context):
        try:
            yield "room"
        finally:
            with context.cleanup():
                effects.append("release")

    def body(context):
        with closing(rooms(context)) as each:
            for _ in each:
                context.sleep("pause", 60)

    assert (finish(body).state, effects) == ("COMPLETED", ["release"])


def test_an_error_that_replaces_a_discard_does_not_repeat_a_cleanup_without_steps(effects):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS, Discard)
        except Discard as error:
            with context.cleanup():
                effects.append("refund")
            raise KeyError from error

    assert (finish(body).state, effects) == ("DEAD", ["ship!", "refund"])


@pytest.mark.parametrize("timeout", [WaitTimeout, WaitTimeout("late")])
def test_a_supplied_timeout_of_a_call_needs_no_declaration(effects, timeout):
    context = make_context(calls={"quote": timeout})
    try:
        context.run("quote", bind(fail), timeout=1)
    except WaitTimeout:
        effects.step(context, "guess")
    assert effects == ["guess"]
