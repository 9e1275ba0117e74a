"""The task of a lost worker is rescued after its lease of 30 seconds, by the next sweep within 5 seconds."""

from asyncio import CancelledError

import pytest

from django_dhara import models
from tests.app.tasks import mark
from tests.support.stepped.world import MINUTE, by_hand, history, row


@pytest.fixture
def world(world):
    """Reapers rescue nothing during the first lease of a new queue, so that time has passed."""
    first = world.start()
    world.run(30, step=10)
    first.signal()
    return world


@pytest.mark.parametrize("delay", [0, 0.5, 4.5])
def test_a_task_is_rescued_within_one_sweep_after_its_lease_and_not_before(world, delay):
    task = by_hand.enqueue()
    world.start().freeze()
    world.run(delay)
    world.start("--queues", "other")
    world.run(30 - delay, step=1)
    assert row(task).state == "RUNNING"
    world.run(5)
    assert (row(task).state, row(task).lost, history(task)) == ("PENDING", 1, ["LOST"])


def test_a_rescued_task_runs_again_and_completes_without_using_an_attempt(world):
    task = by_hand.enqueue()
    world.start().freeze()
    other = world.start()
    world.run(37, step=1)
    assert row(task).state == "RUNNING"
    other.runs[0].finish()
    assert (row(task).state, row(task).lost, row(task).failures) == ("COMPLETED", 1, 0)


def test_a_task_is_dead_only_when_it_was_lost_max_lost_times(world):
    world.configure(MAX_LOST=3)
    task = by_hand.enqueue()
    world.start("--queues", "other")
    states = []
    for _ in range(3):
        world.start().freeze()
        world.run(35, step=1)
        states.append(row(task).state)
    assert states == ["PENDING", "PENDING", "DEAD"]
    assert (len(world.runs), history(task)) == (3, ["LOST"] * 3)


def test_a_task_is_rescued_although_the_row_of_its_worker_is_gone(world):
    task = by_hand.enqueue()
    lost = world.start()
    lost.freeze()
    assert models.Worker.objects.filter(id=lost.id).delete()[0] == 1
    other = world.start()
    world.run(37, step=1)
    assert (len(other.runs), history(task)) == (1, ["LOST"])


def test_a_worker_that_resumes_within_its_lease_keeps_its_task(world):
    task = by_hand.enqueue()
    owner, other = world.start(), world.start()
    owner.freeze()
    world.run(29, step=1)
    owner.resume()
    world.run(MINUTE, step=5)
    owner.runs[0].finish()
    assert (row(task).state, row(task).lost, other.runs) == ("COMPLETED", 0, [])


@pytest.mark.parametrize("ending", ["finish", "fail"])
def test_the_outcome_of_a_frozen_worker_is_rejected_after_a_rescue(world, ending):
    task = by_hand.enqueue()
    frozen, other = world.start(), world.start()
    # The outcome is ready before the freeze, so the worker writes it before it has noticed the loss.
    world.database.refuse("settle", "55P03")
    getattr(frozen.runs[0], ending)()
    frozen.freeze()
    world.run(37, step=1)
    frozen.resume()
    world.run(1)
    assert (row(task).state, row(task).worker_id, row(task).failures) == ("RUNNING", other.id, 0)
    other.runs[0].finish("second")
    task.refresh()
    assert (task.return_value, history(task)) == ("second", ["LOST"])


def test_a_resumed_worker_cuts_off_its_run_and_leaves_the_new_run_alone(world, caplog):
    task = by_hand.enqueue(is_stuck=True)
    frozen, other = world.start(), world.start()
    frozen.freeze()
    world.run(37, step=1)
    frozen.resume()
    assert "Lost lease" in caplog.text
    assert (type(frozen.runs[0].interruption), other.runs[0].interruption) == (CancelledError, None)
    with pytest.raises(CancelledError):
        frozen.runs[0].call(lambda: mark("late"))
    frozen.signal()
    world.run(30, step=5)
    assert frozen.exit_code == 0
    assert (row(task).state, row(task).worker_id, row(task).interrupted) == ("RUNNING", other.id, 0)


def test_a_live_worker_that_is_slow_to_return_from_an_outage_keeps_its_task(world):
    task = by_hand.enqueue()
    owner, other = world.start(), world.start()
    owner.freeze()
    with world.outage():
        world.run(2 * MINUTE, step=10)
    world.run(29, step=1)
    owner.resume()
    world.run(MINUTE, step=5)
    assert (row(task).state, row(task).lost, other.runs) == ("RUNNING", 0, [])


@pytest.mark.parametrize("reaper_starts", ["before", "after"])
def test_after_an_outage_a_task_is_rescued_one_lease_later(world, reaper_starts):
    task = by_hand.enqueue()
    world.start().freeze()
    if reaper_starts == "before":
        world.start("--queues", "other")
    with world.outage():
        world.run(2 * MINUTE, step=10)
    if reaper_starts == "after":
        world.start("--queues", "other")
    world.run(29.9)
    assert row(task).state == "RUNNING"
    world.run(1.1)  # reconnecting takes up to a second
    assert (row(task).state, history(task)) == ("PENDING", ["LOST"])
