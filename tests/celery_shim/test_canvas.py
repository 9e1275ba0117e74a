"""Chains, groups and chords as tasks that wait for each other."""

from datetime import timedelta
from decimal import Decimal
from unittest import mock

import pytest
from django.db import transaction

from django_dhara import Unique, revive
from django_dhara.contrib.celery import Task, chain, chord, group, signature
from django_dhara.contrib.celery.exceptions import NotSupported
from django_dhara.contrib.celery.result import AsyncResult, EagerResult
from django_dhara.models import Task as Row
from django_dhara.testing import run_all

pytestmark = pytest.mark.django_db

SHAPES = {
    "chain": (lambda add, echo: add.s(Decimal(1), 2) | add.s(3) | add.s(4), 10),
    "immutable": (lambda add, echo: chain([add.s(1, 2), echo.si(7)]), 7),
    "group": (lambda add, echo: group(add.s(n, n) for n in range(2)), [0, 2]),
    "chord": (lambda add, echo: chord([echo.s(1), echo.s(2) | add.s(1)], echo.s()), [1, 3]),
    "diamond": (lambda add, echo: echo.s(1) | group(add.s(1), add.s(2)) | echo.s(), [2, 3]),
    "empty chord": (lambda add, echo: echo.s(1) | chord([], echo.s()), []),
    "empty group": (lambda add, echo: group([]), []),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_shape_has_one_value_enqueued_as_a_replacement_and_eagerly(app, add, echo, shape):
    build, value = SHAPES[shape]
    swap = app.task(bind=True, name="swap")(lambda self, other: self.replace(signature(other)))
    direct, replaced = build(add, echo).delay(), (swap.s(build(add, echo)) | echo.s()).delay()
    run_all()
    assert direct.get() == replaced.get() == replaced.parent.get() == build(add, echo).apply().get() == value


def test_a_failed_step_is_the_failure_of_those_after_it(echo, fail, either_backend):
    result = (group(fail.s(), *[echo.s()] * 10) | echo.si() | echo.s()).delay()
    assert result.state == "PENDING"
    run_all()
    with pytest.raises(ValueError, match="no stock"):
        AsyncResult(result.id).get(timeout=5)
    members = result.parent.parent
    assert (members.completed_count(), members.failed(), len(result.as_list())) == (10, True, 13)


def test_a_chain_goes_on_when_its_dead_step_is_retried(echo, fail):
    result = (fail.s() | echo.s()).delay()
    run_all()
    revive(result.parent.native)
    with mock.patch.object(fail, "run", return_value=5):
        run_all()
    assert result.get() == 5


def test_the_countdown_of_a_step_begins_after_the_step_before_it(echo):
    result = (echo.s(1) | echo.s().set(countdown=100)).apply_async(countdown=100, task_id="whole")
    run_all(at=timedelta(seconds=150))
    assert (result.parent.state, result.state) == ("SUCCESS", "PENDING")
    run_all(include_scheduled=True)
    assert AsyncResult("whole").get() == 1


def test_a_frozen_chain_knows_its_result_before_the_enqueue(echo):
    steps = echo.s(1) | echo.s()
    result = steps.freeze()
    steps.delay()
    run_all()
    assert result.get(timeout=5) == 1


def test_all_steps_are_enqueued_or_none(add, echo):
    with pytest.raises(TypeError, match="too many"):
        (echo.s() | add.s(1, 2)).delay()
    with mock.patch.object(add, "apply_async", return_value=None), pytest.raises(NotSupported, match="returned None"):
        (echo.s() | add.s(1) | echo.s()).delay()
    assert not Row.objects.exists()


def test_a_step_that_a_lock_declines_ends_its_chain(add, echo):
    with mock.patch.object(add, "apply_async", return_value=EagerResult(None, None, "REJECTED")):
        assert (echo.s() | add.s(1) | echo.s()).delay().state == "REJECTED"
    assert Row.objects.count() == 1


def test_a_task_class_that_drops_options_cannot_break_the_order(app, echo):
    class Forgetful(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, kwargs)

    with pytest.raises(NotSupported, match="out of turn"):
        (echo.s() | app.task(base=Forgetful)(lambda: None).si()).delay()


def test_a_replacement_survives_the_rollback_that_it_causes(app, add):
    swap = app.task(bind=True, name="swap")(transaction.atomic(lambda self: self.replace(add.s(1, 2))))
    result = swap.delay()
    run_all()
    assert result.get(timeout=5) == 3


def test_a_unique_task_can_retry_with_other_arguments(app):
    @app.task(bind=True, dhara={"unique": Unique(until="ended")})
    def again(self, number):
        return number or self.retry(args=[7], countdown=0)

    result = again.delay(0)
    run_all()
    assert result.get(timeout=5) == 7


def test_a_result_that_could_not_be_stored_is_an_error_for_whoever_reads_it(app, echo, either_backend):
    odd = app.task(name="odd")(lambda: {1, 2})
    taker, ignorer = (odd.s() | echo.s()).delay(), (odd.s() | echo.si(7)).delay()
    run_all()
    assert (taker.parent.state, taker.state, ignorer.get()) == ("SUCCESS", "FAILURE", 7)
    for read in (taker.parent.get, lambda: taker.parent.result, taker.get):
        with pytest.raises(Exception, match=r"could not be stored.*set"):
            read()
