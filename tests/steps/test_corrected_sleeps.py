"""A sleep that began before the arguments of its task were corrected."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_dhara import cancel, revive, task
from tests.support.durable_runs import outcome, pass_deadlines, work

pytestmark = pytest.mark.django_db


@task(takes_context=True, max_attempts=1)
def sleep_and_divide(context, seconds, number):
    context.sleep("pause", seconds)
    return 1 / number


@pytest.mark.parametrize(("seconds", "is_same"), [(3600, True), (3000, True), (3300, False), (0, False)])
def test_a_corrected_sleep_continues_if_it_has_the_same_length_or_the_same_end(monkeypatch, seconds, is_same):
    now = timezone.now()
    monkeypatch.setattr(timezone, "now", lambda: now)
    result = sleep_and_divide.enqueue(3600, 0)
    work(), cancel(result)
    now += timedelta(seconds=600)
    revive(result, arguments={"seconds": seconds, "number": 1})
    pass_deadlines(), work()
    assert outcome(result) == 1 if is_same else "that wait would have to begin again" in outcome(result)


def test_a_correction_cannot_change_a_sleep_that_is_over():
    result = sleep_and_divide.enqueue(3600, 0)
    work(), pass_deadlines(), work()
    revive(result, arguments={"seconds": 7200, "number": 1})
    work()
    assert "that sleep is over" in outcome(result)
