"""By default, a failing task gets 20 attempts, which take about four hours."""

import pytest

from django_dhara import Retry
from django_dhara.durations import jitter
from tests.app.tasks import fail
from tests.support.stepped.world import DAY, HOUR, MINUTE, by_hand, history, row


def seconds_until_retry(world, task):
    return (row(task).run_at - world.time).total_seconds()


def skip_to_retry(world, task):
    """Check that the next run begins when it is due, and return the pause before it."""
    pause, count = seconds_until_retry(world, task), len(world.runs)
    world.run(pause - 0.001, step=HOUR)
    assert len(world.runs) == count
    world.run_until(lambda: len(world.runs) > count, within=0.1)
    return pause


def test_each_retry_starts_when_it_is_due_and_the_twentieth_failure_is_the_last(world):
    task = by_hand.enqueue()
    world.start()
    for number in range(19):
        world.runs[-1].fail()
        assert 0 < skip_to_retry(world, task) <= min(2**number, HOUR)
    world.runs[-1].fail()
    world.run(DAY, step=6 * HOUR)
    assert (row(task).state, len(world.runs), history(task)) == ("DEAD", 20, ["FAILED"] * 20)


def test_with_average_pauses_the_retries_last_for_four_hours(world, monkeypatch):
    monkeypatch.setattr(jitter, "random", lambda: 0.5)
    task = by_hand.enqueue()
    world.start()
    pauses = []
    for _ in range(19):
        world.runs[-1].fail()
        pauses.append(skip_to_retry(world, task))
    assert pauses == pytest.approx([2**number / 2 for number in range(12)] + [HOUR / 2] * 7, abs=0.001)
    assert round(world.now / HOUR, 1) == 4.1


def test_a_function_that_always_fails_is_dead_after_hours(world):
    task = fail.enqueue()
    world.start()
    seconds = world.run_until(lambda: row(task).state == "DEAD", within=DAY, step=5 * MINUTE)
    assert row(task).failures == 20
    assert HOUR < seconds < 9 * HOUR


def test_a_retry_keeps_its_time_when_the_worker_is_replaced(world):
    task = by_hand.enqueue()
    old = world.start()
    old.runs[0].fail(Retry(2 * HOUR))
    world.run(HOUR, step=HOUR)
    old.signal()
    new = world.start()
    assert skip_to_retry(world, task) == HOUR
    new.runs[0].finish()
    assert (row(task).state, row(task).failures) == ("COMPLETED", 1)
