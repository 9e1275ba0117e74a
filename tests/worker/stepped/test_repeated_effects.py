"""The warnings about repeated effects, after each way in which a run can end, and when they need attention."""

from asyncio import CancelledError

import pytest

from django_dhara import cancel
from django_dhara import task as declare
from django_dhara.models import RunLog
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from tests.app.tasks import add, mark
from tests.support.rows import ago
from tests.support.stepped.world import by_hand, history, row


@declare(takes_context=True, atomic=True)
def atomic_by_hand(context):
    return by_hand.func(context, is_stuck=True)


def enqueue_in(run):
    run.call(lambda: add.using(run_after=86_400).enqueue(1))


def warnings(task):
    task.refresh()
    return [(warning.kind, " ".join(warning.message.split()[:2])) for warning in task.warnings]


def levels():
    return [
        item.level for item in overview_data.overview("default", None, RANGES["1h"]).attention if item.kind == "warned"
    ]


def test_one_failure_is_a_note_and_the_second_of_one_task_a_warning(world):
    task, _other = by_hand.enqueue(), by_hand.using(max_attempts=2).enqueue()
    world.start()
    for run in world.runs[:2]:
        enqueue_in(run)
        run.fail()
    world.run(2)
    assert levels() == ["notice"]
    RunLog.objects.update(claimed_at=ago(7200))
    for _ in range(2):
        run = [each for each in world.runs if each.context.task_result.id == task.id][-1]
        enqueue_in(run)
        run.fail()
        world.run(10)
        assert levels() == ["warning"]
    assert warnings(task) == [("enqueued_before_failure", "Run 1"), ("enqueued_before_failure", "Run 3")]


def test_a_query_is_refused_while_the_next_attempt_runs(world):
    task = by_hand.using(timeout=5).enqueue(is_stuck=True)
    world.start()
    enqueue_in(world.runs[0])
    world.run(7)
    assert (len(world.runs), warnings(task)) == (2, [("enqueued_before_failure", "Run 1")])
    for number, expected in (0, "notice"), (1, "warning"):
        for _ in range(2):
            with pytest.raises(CancelledError):
                world.runs[number].call(lambda: mark("too late"))
        world.run(5)
        assert max(levels()) == expected
    assert warnings(task)[1:] == [("query_refused", "Run 1"), ("query_refused", "Run 2")]


def test_the_refused_query_of_an_atomic_task(world):
    task = atomic_by_hand.using(timeout=5).enqueue()
    world.start()
    enqueue_in(world.runs[0])
    world.run(5.3)
    with pytest.raises(CancelledError):
        world.runs[0].call(lambda: mark("too late"))
    world.run(1)
    assert (history(task), warnings(task)) == (["TIMED_OUT"], [])


def test_a_canceled_task_is_not_retried(world):
    task = by_hand.enqueue()
    world.start()
    enqueue_in(world.runs[0])
    cancel(task.id)
    world.runs[0].fail()
    world.run(1)
    assert (row(task).state, warnings(task)) == ("CANCELED", [])


def test_a_deploy_leaves_no_warning(world):
    world.configure(DRAIN_SECONDS=1)
    task = by_hand.enqueue(is_stuck=True)
    worker = world.start()
    enqueue_in(run := world.runs[0])
    worker.signal()
    world.run(1.5)
    with pytest.raises(CancelledError):
        run.call(lambda: mark("too late"))
    run.fail()
    world.run(5)
    assert (row(task).interrupted, warnings(task)) == (1, [])
