"""`context.cleanup()` and `context.fallback()`, and the other rules of durable tasks that the new defaults change."""

import asyncio
from contextlib import ExitStack, aclosing, closing, contextmanager, nullcontext, suppress
from functools import partial

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django_dhara.steps.inference import unwinding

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


@pytest.fixture(params=["1.0", "1.2"])
def no_source(request, settings, monkeypatch):
    """Use each set of defaults, and fail if any source is read."""
    settings.DHARA = {"DEFAULTS": request.param}
    monkeypatch.setattr(unwinding, "_read_source", lambda frame: pytest.fail("the source was read"))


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
def test_the_raise_after_a_cleanup_is_evaluated_once_and_only_at_the_end(effects, no_source, fails, expected):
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
def test_cleanup_waits_exactly_if_another_run_follows(effects, no_source, error, expected):
    finish(partial(deliver, effects, fails=3, error=error))
    assert effects == expected


def test_no_handler_sees_the_exception_of_a_waiting_cleanup_and_it_keeps_its_context(effects, no_source):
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
def test_an_accident_between_two_cleanups_is_retried(effects, no_source, in_own_frame):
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
def test_a_cleanup_in_a_nested_handler_waits_for_the_failed_step(effects, no_source, error, expected):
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
def test_an_outer_cleanup_respects_what_a_handler_asks_for(effects, no_source, error, tries):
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


def test_an_outer_cleanup_does_not_wait_after_a_handler_has_given_up(effects, no_source):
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


def test_a_fallback_inside_a_cleanup_waits_too(effects, no_source):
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


def test_a_cleanup_may_handle_many_failures(effects, no_source):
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


def test_each_callback_of_an_exit_stack_has_its_attempts(effects, no_source):
    def undo(context, *arguments):
        with context.cleanup():
            effects.step(context, *arguments)

    def body(context):
        with ExitStack() as stack:
            stack.callback(undo, context, "refund")
            stack.callback(undo, context, "restock", 1)

    assert (finish(body).state, effects) == ("COMPLETED", ["restock!", "restock", "refund"])


@pytest.mark.parametrize(("fails", "expected"), [(0, ["ship", "refund"]), (ALWAYS, REFUNDED)])
def test_cleanup_in_a_generator(effects, no_source, fails, expected):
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


def test_cleanup_in_an_asynchronous_generator_and_another_asyncio_task(effects, no_source):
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
def test_a_timeout_around_a_step_is_its_failure(effects, new_defaults, form, expected, is_inside):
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


def test_the_failure_of_a_step_that_a_deploy_has_added_does_not_undo_stored_steps(effects, no_source):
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


def test_the_steps_from_before_a_repair_do_not_hinder_another_handler(effects, no_source):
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


def test_an_undeclared_step_stops_the_task_until_the_code_is_fixed(effects, new_defaults):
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
def test_each_kind_of_step_needs_the_declaration_even_behind_another_exception(new_defaults, start):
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


def test_a_declaration_does_not_cover_a_later_failure(effects, new_defaults):
    def body(context):
        try:
            context.step("card", fail)
        except ValueError:
            with context.fallback():
                deliver(effects, context, form="")

    assert "'refund' was not run" in last_error(finish(body))


@pytest.mark.parametrize("error", [ConnectionError, Snooze, WaitTimeout])
def test_an_exception_of_plain_code_needs_the_declaration(effects, new_defaults, error):
    def body(context):
        try:
            raise error
        finally:
            effects.step(context, "unlock")

    assert f"while {error.__name__} is being handled" in last_error(finish(body))
    assert effects == []


def test_a_wait_that_times_out_needs_no_declaration(effects, new_defaults):
    def body(context):
        try:
            context.receive("paid", timeout=1)
        except* WaitTimeout:
            effects.step(context, "cancel"), effects.step(context, "mail")

    assert (finish(body).state, effects) == ("COMPLETED", ["cancel", "mail"])


def test_a_cancellation_is_not_reported_as_a_missing_declaration(effects, new_defaults):
    result = finish(partial(deliver, effects, form="", error=lambda: simulate_cancel() or Declined()))
    assert (result.state, [each for each in result.errors if each.exception_class is StepError]) == ("CANCELED", [])


@pytest.mark.parametrize(
    ("form", "attempt", "error", "expected"),
    [("cleanup", 1, Suspended, []), ("cleanup", 20, Declined, ["refund"]), ("", 1, StepError, [])],
)
def test_a_direct_call_follows_the_same_rules(effects, new_defaults, form, attempt, error, expected):
    context = make_context(attempt=attempt, messages={"later": WaitTimeout})
    with pytest.raises(error):
        deliver(effects, context, form)
    assert (effects, context.metadata) == (["ship!", *expected], {})


def test_the_inference_is_logged_once_for_each_function(effects, caplog):
    step_failures._log_inference_once.cache_clear()
    finish(partial(deliver, effects))
    assert "source was read" not in caplog.text
    finish(partial(deliver, effects, form="")), finish(partial(deliver, effects, form=""))
    assert caplog.text.count("source was read") == 1


def test_a_handler_that_snoozes_is_not_told_to_declare(effects, caplog):
    def body(context):
        try:
            effects.step(context, "ship", 1)
        except Declined:
            effects.step(context, "note")
            raise Snooze(1) from None

    step_failures._log_inference_once.cache_clear()
    assert finish(body).state == "COMPLETED"
    assert "then snoozes" in caplog.text
    assert "Put such steps" not in caplog.text


# ------------------------------------------------------------------------------------- tasks from before the switch


@pytest.mark.parametrize("form", ["", "cleanup", "fallback"])
@pytest.mark.parametrize("cause", ["step", "plain code"])
def test_a_task_that_waits_in_its_handler_finishes_after_the_switch(effects, request, form, cause):
    def body(context, form=""):
        try:
            effects.step(context, "ship", ALWAYS) if cause == "step" else fail()
        except (Declined, ValueError):
            with getattr(context, form, nullcontext)():
                context.receive("go")
                effects.step(context, "refund")
            raise

    result = finish(body)
    request.getfixturevalue("new_defaults"), deploy(result, partial(body, form=form)), send(result, "go")
    assert "StepError" not in last_error(resume(result))
    assert (effects, len(result.errors)) == (REFUNDED if cause == "step" else ["refund"], 2)


def test_a_declaration_recognizes_the_mark_of_an_inferred_condition(request):
    def old(context):
        try:
            Book.objects.get()
        except Book.DoesNotExist:
            context.receive("go")
            context.step("report", int)

    def new(context):
        try:
            Book.objects.get()
        except Book.DoesNotExist:
            with context.fallback():
                context.receive("go")
                context.step("report", int)

    result = finish(old)
    request.getfixturevalue("new_defaults"), deploy(result, new), send(result, "go")
    assert resume(result).state == "COMPLETED"


@pytest.mark.quick
def test_a_replay_that_returns_early_is_dead(request):
    """A task from before the switch keeps its rules."""
    old = finish(lambda context: context.receive("go"))
    request.getfixturevalue("new_defaults")
    new = finish(lambda context: context.receive("go"))
    for result in old, new:
        deploy(result, lambda context: None), send(result, "go")
    assert (resume(old).state, resume(new).state) == ("COMPLETED", "DEAD")


def test_the_retry_of_a_task_without_steps_does_not_look_for_any(new_defaults):
    with CaptureQueriesContext(connection) as queries:
        assert finish(lambda context: 1 / context.failures).state == "COMPLETED"
    assert [query for query in queries if "dhara:step_read" in query["sql"]] == []


# -------------------------------------------------------------------------------------------------------- from None

SECRET = "hunter2"


@pytest.mark.parametrize("form", ["known", "incomplete", "uncertain", "other cause"])
def test_from_none_hides_the_cause_while_an_inferred_cleanup_waits(effects, form):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS, partial(Declined, SECRET))
        except Declined:
            if form == "known":
                effects.step(context, "refund")
                raise KeyError from None
            if form == "incomplete":
                value = effects.step(context, "refund")
                raise KeyError(value) from None
            if form == "other cause":
                effects.step(context, "refund")
                raise KeyError from OSError()
            if effects.step(context, "refund"):
                raise Discard from None
            raise partial(KeyError)("built") from None

    assert [error for error in finish(body).errors if SECRET in error.traceback] == []
    assert effects == REFUNDED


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
def test_the_plain_code_of_a_cleanup_waits_too(effects, no_source, is_step, fails, expected):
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
def test_a_cleanup_does_not_run_while_its_task_is_only_suspended(effects, no_source, how):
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
def test_plain_cleanup_waits_if_a_replay_fails_before_its_first_step(effects, no_source, is_async):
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


def test_a_cleanup_in_a_generator_does_not_run_while_its_task_is_only_suspended(effects, no_source):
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


def test_an_error_that_replaces_a_discard_does_not_repeat_a_cleanup_without_steps(effects, no_source):
    def body(context):
        try:
            effects.step(context, "ship", ALWAYS, Discard)
        except Discard as error:
            with context.cleanup():
                effects.append("refund")
            raise KeyError from error

    assert (finish(body).state, effects) == ("DEAD", ["ship!", "refund"])


@pytest.mark.parametrize("timeout", [WaitTimeout, WaitTimeout("late")])
def test_a_supplied_timeout_of_a_call_needs_no_declaration(effects, settings, timeout):
    settings.DHARA = {"DEFAULTS": "1.2"}
    context = make_context(calls={"quote": timeout})
    try:
        context.run("quote", bind(fail), timeout=1)
    except WaitTimeout:
        effects.step(context, "guess")
    assert effects == ["guess"]
