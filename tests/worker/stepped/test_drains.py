"""After a signal, running functions get 25 seconds by default. A second signal interrupts them at once."""

import signal
from asyncio import CancelledError

import pytest

from django_dhara import models
from tests.support.stepped.world import by_hand, history, row


def counters(task):
    stored = row(task)
    return stored.state, stored.interrupted, stored.failures, stored.lost


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_idle_worker_exits_at_once(world, number):
    worker = world.start()
    worker.signal(number)
    assert (worker.exit_code, worker.exited_at) == (0, 0)


def test_a_function_may_finish_until_the_drain_ends_and_nothing_new_starts(world):
    first = by_hand.enqueue()
    worker = world.start()
    worker.signal()
    second = by_hand.enqueue()
    world.run(24.9)
    worker.runs[0].finish()
    assert worker.exit_code == 0
    assert (row(first).state, row(second).state, row(second).lease) == ("COMPLETED", "PENDING", 0)


def test_a_run_is_interrupted_when_the_drain_ends_and_uses_no_attempt(world):
    task = by_hand.enqueue()
    worker = world.start()
    world.run(3)
    worker.signal()
    world.run(24.9)
    assert counters(task) == ("RUNNING", 0, 0, 0)
    world.run(0.3)
    assert isinstance(worker.runs[0].interruption, CancelledError)
    assert (counters(task), worker.exit_code) == (("PENDING", 1, 0, 0), 0)


def test_a_function_that_ignores_the_interruption_keeps_its_task_for_three_more_seconds(world):
    task = by_hand.enqueue(is_stuck=True)
    worker = world.start()
    worker.signal()
    world.run(27.9)
    assert counters(task) == ("RUNNING", 0, 0, 0)
    world.run(0.4)
    assert (counters(task), worker.exit_code) == (("PENDING", 1, 0, 0), 0)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_second_signal_interrupts_at_once(world, number):
    task = by_hand.enqueue()
    worker = world.start()
    worker.signal()
    world.run(1)
    worker.signal(number)
    assert (counters(task), worker.exit_code) == (("PENDING", 1, 0, 0), 0)


def test_after_a_second_signal_a_function_gets_one_second_to_clean_up(world):
    task = by_hand.enqueue(is_stuck=True)
    worker = world.start()
    worker.signal()
    world.run(2)
    worker.signal()
    world.run(0.9)
    assert counters(task) == ("RUNNING", 0, 0, 0)
    world.run(0.3)
    assert (counters(task), worker.exit_code) == (("PENDING", 1, 0, 0), 0)


def test_a_signal_that_is_repeated_within_a_second_counts_once(world):
    task = by_hand.enqueue()
    worker = world.start()
    worker.signal()
    world.run(0.9)
    worker.signal()
    world.run(24)
    assert counters(task) == ("RUNNING", 0, 0, 0)


def test_drain_commands_do_not_count_as_signals(world):
    task = by_hand.enqueue()
    worker = world.start()
    for _ in range(2):
        models.Command.objects.create(worker_id=worker.id, verb="DRAIN")
        world.run(2)
    assert worker.runs[0].context.stopping
    worker.signal()
    world.run(20)
    worker.runs[0].finish()
    assert (counters(task), worker.exit_code) == (("COMPLETED", 0, 0, 0), 0)


def test_deploys_use_no_attempts(world):
    task = by_hand.using(max_attempts=3).enqueue()
    for _ in range(5):
        world.start("--drain-timeout", "0").signal()
    world.start().runs[0].finish()
    assert (counters(task), history(task)) == (("COMPLETED", 5, 0, 0), [])


def test_a_task_is_dead_after_max_interrupted_interruptions(world):
    world.configure(MAX_INTERRUPTED=3)
    task = by_hand.enqueue()
    states = []
    for _ in range(3):
        world.start("--drain-timeout", "0").signal()
        states.append(row(task).state)
    assert (states, history(task)) == (["PENDING", "PENDING", "DEAD"], ["INTERRUPTED"])
    assert row(task).error_class == "django_dhara.errors.TaskInterrupted"


def test_a_task_with_max_lost_1_is_not_repeated_after_an_interruption(world):
    tasks = [by_hand.using(max_lost=most).enqueue() for most in (1, 2)]
    world.start("--drain-timeout", "0").signal()
    assert [row(task).state for task in tasks] == ["DEAD", "PENDING"]


def test_without_a_database_a_worker_gives_up_its_outcomes_four_seconds_after_the_drain(world):
    by_hand.enqueue()
    worker = world.start()
    with world.outage():
        worker.runs[0].finish()
        worker.signal()
        world.run(31)
    assert (worker.exit_code, int(worker.exited_at)) == (1, 29)


def test_a_burst_worker_exits_at_once_if_the_queue_is_empty(world):
    worker = world.start("--burst")
    world.run(1)
    assert worker.exit_code == 0
