"""`make_context()`. These tests have no database access, unless they use a transaction."""

from asyncio import CancelledError
from contextlib import suppress
from datetime import UTC, datetime
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_dhara import Limit, task
from django_dhara.errors import ArgumentsError, LeaseLost, PayloadError, TaskCanceled
from django_dhara.run.context import Context
from django_dhara.testing import assert_throttles, make_context, simulate_cancel, simulate_shutdown
from tests.app.steps import echo

pytestmark = pytest.mark.oldest

TODAY, YESTERDAY = datetime(2027, 3, 2, tzinfo=UTC), datetime(2027, 3, 1, tzinfo=UTC)


@task(takes_context=True, max_attempts=3, limits=Limit(2, per="account"))
async def export(context, account):
    await context.asave_checkpoint((1, 2))
    context.progress(0.5)
    [part] = await context.aadd(echo.bind(account))
    await context.aadd([echo.using(after=part).bind()])
    await context.athrottle("30")
    return context.checkpoint


def attributes(context):
    return {
        name: getattr(context, name)
        for name, value in vars(Context).items()
        if isinstance(value, property) and not name.startswith("_")
    }


def test_every_attribute_has_the_value_of_a_first_run():
    assert attributes(make_context()) == {
        "attempt": 1,
        "failures": 0,
        "lease": 1,
        "metadata": {},
        **dict.fromkeys(("is_last_attempt", "canceled", "stopping", "lease_at_risk"), False),
        **dict.fromkeys(("slot", "previous_slot", "checkpoint")),
    }


def test_every_attribute_can_be_set():
    given = {"attempt": 3, "lease": 7, "metadata": {"a": 1}, "checkpoint": 0, "lease_at_risk": True}
    given |= {"slot": TODAY, "previous_slot": YESTERDAY}
    context = make_context(export, **given)
    simulate_cancel(context), simulate_shutdown(context)
    assert attributes(context) == given | {"failures": 2, "is_last_attempt": True, "canceled": True, "stopping": True}


def test_a_call_supplies_its_arguments_and_options():
    account = uuid4()
    context = make_context(export.using(metadata={"a": 1}, priority=5).bind(account))
    assert (context.task_result.args, context.task_result.task.priority, context.metadata) == ([account], 5, {"a": 1})
    with assert_throttles(key=account, seconds=9):
        context.throttle(9)


def test_everything_that_a_function_reports_is_recorded():
    context = make_context(export)
    assert async_to_sync(export.acall)(context, 7) == [1, 2]
    assert (context.saved_checkpoints, context.reported_progress, context.throttles) == ([[1, 2]], [0.5], [30])
    assert (context.added_parts[0], len(context.added_parts)) == (echo.bind(7), 2)


def test_a_function_gets_the_errors_of_a_real_context():
    context = make_context(echo)
    with pytest.raises(PayloadError):
        context.save_checkpoint(object())
    with pytest.raises(ArgumentsError):
        context.add([echo.bind(), export.bind()])
    with pytest.raises(ValueError, match="has no limits"):
        context.throttle(1)
    simulate_cancel(context)
    with pytest.raises(TaskCanceled):
        context.add(echo.bind())
    with pytest.raises(CancelledError):
        simulate_shutdown(context, interrupt=True)
    with pytest.raises(LeaseLost):
        context.save_checkpoint(1)
    assert context.saved_checkpoints == context.added_parts == context.throttles == []


@pytest.mark.parametrize("fixture", ["db", "transactional_db"])
def test_a_checkpoint_rolls_back_with_its_transaction(request, fixture):
    request.getfixturevalue(fixture)
    context = make_context(checkpoint=0)
    with transaction.atomic():
        context.save_checkpoint(1)
        with suppress(KeyError), transaction.atomic():
            context.save_checkpoint(2)
            assert context.checkpoint == 2
            raise KeyError
    assert context.checkpoint == 1
    context.save_checkpoint(3)
    assert context.saved_checkpoints == [1, 3]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"attempt": 0}, "attempt must be an integer of 1 or more, not 0"),
        ({"lease": "2"}, "lease must be an integer"),
        ({"slot": TODAY.date()}, "slot must be a datetime"),
        ({"previous_slot": TODAY}, "requires a slot"),
        ({"metadata": [1]}, "must be a mapping"),
    ],
)
def test_impossible_values_are_refused(given, message):
    with pytest.raises((TypeError, ValueError), match=message):
        make_context(**given)


def test_a_plain_function_is_refused():
    with pytest.raises(TypeError, match="takes a task"):
        make_context(export.func)
