"""A run ends at its timeout. Its function gets CancelledError, and its queries are refused."""

from asyncio import CancelledError

import pytest

from django_dhara import models
from django_dhara.errors import SoftTimeout
from tests.app.models import Effect
from tests.app.tasks import mark
from tests.support.stepped.world import HOUR, MINUTE, by_hand, history, row


def test_a_run_times_out_at_its_timeout_and_is_retried(world):
    task = by_hand.using(timeout=20).enqueue()
    world.start()
    world.run(19.9)
    assert history(task) == []
    world.run(0.3)
    assert (history(task), row(task).failures) == (["TIMED_OUT"], 1)
    world.run(1.1)  # the first retry is due within a second
    world.runs[1].finish()
    assert row(task).state == "COMPLETED"


def test_by_default_a_run_times_out_after_an_hour(world):
    task = by_hand.enqueue()
    world.start()
    world.run(HOUR - 1, step=5 * MINUTE)
    assert history(task) == []
    world.run(1.2)
    assert history(task) == ["TIMED_OUT"]


def test_the_timeout_counts_from_the_start_of_the_run(world):
    task = by_hand.using(timeout=5).enqueue()
    world.run(HOUR)
    world.start()
    world.run(4.9)
    world.runs[0].finish()
    assert (row(task).state, history(task)) == ("COMPLETED", [])


def test_a_result_that_comes_after_the_timeout_is_ignored(world):
    task = by_hand.using(timeout=5, max_attempts=1).enqueue(is_stuck=True)
    world.start()
    world.run(6)
    world.runs[0].finish()
    assert (row(task).state, history(task), len(world.runs)) == ("DEAD", ["TIMED_OUT"], 1)
    attempt = models.Attempt.objects.get()
    assert attempt.error_class == "django_dhara.errors.TaskTimeout"
    assert attempt.message == "the task did not finish within 5 s"


def test_a_timeout_frees_the_slot_although_the_function_goes_on(world):
    by_hand.using(timeout=5, max_attempts=1, priority=1).enqueue(is_stuck=True)
    by_hand.enqueue()
    world.start("--concurrency", "1")
    world.run(7)
    assert [int(run.started_at) for run in world.runs] == [0, 5]


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_timed_out_run_is_cut_off(world, attempts):
    by_hand.using(timeout=5, max_attempts=attempts).enqueue(is_stuck=True)
    world.start()
    [run] = world.runs
    world.run(4.9)
    run.call(lambda: mark("in time"))
    world.run(0.3)
    with pytest.raises(CancelledError):
        run.call(lambda: mark("too late"))
    assert [effect.task for effect in Effect.objects.all()] == ["in time"]


def test_only_the_function_that_has_timed_out_is_stopped(world):
    world.configure(MAX_ABANDONED=1)
    for _ in range(3):
        by_hand.using(timeout=5, max_attempts=1, priority=1).enqueue()
    other = by_hand.enqueue()
    worker = world.start()
    world.run(4.9)
    assert [run.interruption for run in world.runs] == [None] * 4
    world.run(MINUTE)
    stopped = [run.context.task_result.id for run in world.runs if isinstance(run.interruption, CancelledError)]
    assert (len(stopped), other.id in stopped, worker.exit_code) == (3, False, None)


def test_a_function_gets_one_cancellation_after_its_soft_timeout(world):
    by_hand.using(soft_timeout=3, timeout=5, max_attempts=1).enqueue(is_stuck=True)
    world.start()
    [run] = world.runs
    world.run(6)
    assert (type(run.interruption), run.context.canceled) == (CancelledError, True)
    run.interruption = None
    world.run(MINUTE)
    assert run.interruption is None


def test_a_soft_timeout_is_raised_in_the_function(world):
    by_hand.using(soft_timeout=3, timeout=10).enqueue()
    world.start()
    [run] = world.runs
    world.run(2.9)
    assert run.interruption is None
    world.run(0.2)
    assert isinstance(run.interruption, SoftTimeout)


def test_a_worker_exits_when_more_than_max_abandoned_functions_have_timed_out(world, caplog):
    world.configure(MAX_ABANDONED=1)
    tasks = [by_hand.using(timeout=timeout, max_attempts=1).enqueue(is_stuck=True) for timeout in (2, 5)]
    worker = world.start()
    world.run(8)
    assert (worker.exit_code, int(worker.exited_at)) == (1, 7)
    assert "2 timed-out functions could not be stopped" in caplog.text
    assert [row(task).state for task in tasks] == ["DEAD", "DEAD"]
