"""A worker starts the tasks of a spread at their times."""

from datetime import timedelta

import pytest

from django_dhara import Limit, limits, task
from django_dhara.models import Task
from django_dhara.operate.tasks import change
from tests.support.spreads import VERBS, begin, finish
from tests.support.stepped.world import HOUR, MINUTE, row


@task
def plain():
    pass


@task(limits=Limit(5))
def limited():
    pass


@task(limits=Limit(1, fifo=True))
def in_order():
    pass


@task(takes_context=True)
def sleepy(context):
    context.sleep("nap", HOUR)


@VERBS
@pytest.mark.parametrize("function", [plain, limited, in_order], ids=lambda function: function.name)
def test_a_worker_starts_each_task_at_its_time(world, verb, function):
    delay = timedelta(hours=1 if verb == "run_now" else 0)
    results = [function.using(run_after=world.time + delay).enqueue() for _ in range(4)]
    if verb == "revive":
        change("cancel", [*Task.objects.values_list("id", flat=True)], database="default")
    world.start()
    began = world.time
    finish(begin(verb, "2m"), 3)
    world.run(2 * MINUTE, step=0.5)
    assert [(row(each).started_at - began).total_seconds() // 10 for each in results] == [0, 3, 6, 9]


def test_a_sleeping_task_goes_on_sleeping(world):
    results = [sleepy.enqueue() for _ in range(2)]
    world.start()
    world.run(5, step=1)
    finish(begin("run_now", 20))
    world.run(30, step=1)
    assert [(row(each).state, row(each).lease) for each in results] == [("PENDING", 2)] * 2


@task(takes_context=True)
def charge(context):
    if not context.failures:
        raise ConnectionError


def test_the_steps_of_the_how_to_do_not_end_in_a_stampede(world):
    tasks = [charge.enqueue() for _ in range(4)]
    world.start()
    limits.pause(charge)
    world.run(10, step=1)
    assert {(row(each).state, row(each).failures) for each in tasks} == {("HELD", 1)}
    finish(begin("run_now", MINUTE, "function:charge state:pending,held"))
    limits.resume(charge)
    for count in range(1, 5):
        world.run(5, step=1)
        assert [row(each).state for each in tasks].count("COMPLETED") == count
        world.run(10, step=1)
