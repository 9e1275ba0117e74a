"""By default, workers check for problems every 15 s, report one after 30 s, and its end after five minutes.

A check is expensive, so these tests take long steps while nothing should happen.
"""

import pytest

from django_dhara import signals
from tests.app.tasks import add, fail
from tests.support.stepped.world import HOUR, MINUTE, row


@pytest.fixture
def alerts(world):
    """The time at which each incident was announced, such as {"dead began": [30]}."""
    times = {}

    def receive(began, ended, **_):
        for name in [f"{each.kind} began" for each in began] + [f"{each.kind} ended" for each in ended]:
            times.setdefault(name, []).append(world.now)

    signals.attention_changed.connect(receive)
    yield times
    signals.attention_changed.disconnect(receive)


def test_two_workers_report_a_dead_task_once_and_give_the_all_clear_after_an_hour(world, alerts):
    fail.using(max_attempts=1).enqueue()
    world.start()
    world.start()
    world.run(30, step=5)
    assert alerts == {"dead began": [30]}
    world.run(HOUR - 45, step=HOUR / 2)
    world.run(30, step=15)  # the task stops counting here
    world.run(5 * MINUTE - 30, step=5 * MINUTE)
    assert "dead ended" not in alerts
    world.run(30, step=15)
    assert alerts == {"dead began": [30], "dead ended": [HOUR + 5 * MINUTE]}


def test_a_problem_that_lasts_for_hours_is_reported_once_although_workers_are_replaced(world, alerts):
    add.using(queue_name="mail").enqueue(1)
    worker = world.start("--queues", "other")
    world.run(MINUTE, step=15)
    for _ in range(2):
        world.run(3 * HOUR, step=HOUR)
        worker.signal()
        worker = world.start("--queues", "other")
    assert alerts == {"unserved began": [45]}
    world.start("--queues", "mail")
    world.run(15, step=15)  # this check finds the problem gone
    world.run(5 * MINUTE, step=150)
    assert alerts == {"unserved began": [45], "unserved ended": [MINUTE + 6 * HOUR + 15 + 5 * MINUTE]}


def test_a_problem_that_is_over_within_thirty_seconds_is_not_reported(world, alerts):
    add.using(queue_name="mail").enqueue(1)
    world.start("--queues", "other")
    world.run(30, step=15)
    world.start("--queues", "mail")
    world.run(10 * MINUTE, step=5 * MINUTE)
    assert alerts == {}


def test_a_failing_function_is_reported_within_a_minute_and_not_again_during_hours_of_retries(world, alerts):
    tasks = [fail.enqueue() for _ in range(5)]
    world.start()
    world.run(MINUTE, step=1)
    assert list(alerts) == ["failing began"]
    world.run(3 * HOUR, step=20 * MINUTE)
    assert {row(task).state for task in tasks} == {"PENDING"}
    assert {name: len(times) for name, times in alerts.items()} == {"failing began": 1}


def test_a_message_is_repeated_with_longer_pauses_until_its_receiver_accepts_it(world):
    calls = []

    def refuse_three_times(**_):
        calls.append(world.now)
        if len(calls) <= 3:
            raise ConnectionError

    signals.attention_changed.connect(refuse_three_times)
    try:
        fail.using(max_attempts=1).enqueue()
        world.start()
        world.run(135, step=15)
        world.run(20 * MINUTE, step=10 * MINUTE)
    finally:
        signals.attention_changed.disconnect(refuse_three_times)
    assert calls == [30, 45, 75, 135]
