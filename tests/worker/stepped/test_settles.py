"""A worker repeats a settle until the database has answered, and the outcome counts once."""

import pytest
from django.db import transaction

from django_dhara import models
from django_dhara.compat import task_finished
from tests.support.stepped.world import MINUTE, by_hand, history, row


@pytest.fixture
def finished():
    """The status in each `task_finished` signal."""
    statuses = []

    def receive(task_result, **_):
        statuses.append(task_result.status)

    task_finished.connect(receive)
    yield statuses
    task_finished.disconnect(receive)


@pytest.mark.parametrize("sqlstate", ["40P01", "40001", "55P03", "57014"])
def test_a_settle_is_repeated_after_a_transient_error(world, finished, caplog, sqlstate):
    task = by_hand.enqueue()
    world.start()
    world.database.refuse("settle", sqlstate, times=3)
    world.runs[0].finish()
    assert world.run_until(lambda: row(task).state == "COMPLETED") == pytest.approx(0.3, abs=0.01)
    assert (len(world.runs), finished) == (1, ["SUCCESSFUL"])
    assert "will try again: refused by the test" in caplog.text


def test_a_success_counts_once_if_the_answer_is_lost(world, finished, caplog):
    task = by_hand.enqueue()
    world.start()
    fault = world.database.lose_answer("settle")
    world.runs[0].finish()
    assert (fault.times_left, row(task).state, finished) == (0, "COMPLETED", [])
    world.run(1)
    assert (len(world.runs), finished) == (1, ["SUCCESSFUL"])
    assert "Lost lease" not in caplog.text


def test_a_failure_counts_once_if_the_answer_is_lost(world, caplog):
    task = by_hand.enqueue()
    world.start()
    fault = world.database.lose_answer("settle", times=2)
    world.runs[0].fail()
    world.run(3)
    world.runs[1].finish()
    assert fault.times_left == 0
    assert (row(task).state, row(task).failures, history(task)) == ("COMPLETED", 1, ["FAILED"])
    assert "Lost lease" not in caplog.text


def test_a_repeated_settle_does_not_end_the_next_run(world):
    task = by_hand.enqueue()
    first, second = world.start(), world.start()
    world.database.lose_answer("settle")
    first.runs[0].fail()
    first.freeze()
    world.run(3)
    first.resume()
    world.run(1)
    assert (row(task).state, row(task).worker_id, row(task).failures) == ("RUNNING", second.id, 1)


def test_a_settle_waits_for_a_locked_row(world):
    task = by_hand.enqueue()
    world.start()
    with transaction.atomic():
        models.Task.objects.select_for_update().get()
        world.runs[0].finish()
        world.run(5)
        assert row(task).state == "RUNNING"
    world.run(0.2)
    assert row(task).state == "COMPLETED"


def test_an_outcome_keeps_its_lease_while_its_settle_fails(world):
    task = by_hand.enqueue()
    world.start()
    world.start("--queues", "other")
    fault = world.database.refuse("settle", "55P03", times=1000)
    world.runs[0].finish()
    world.run(2 * MINUTE, step=5)
    assert row(task).state == "RUNNING"
    fault.times_left = 0
    world.run(0.2)
    assert (row(task).state, history(task)) == ("COMPLETED", [])


def test_an_outcome_outlasts_an_outage_of_several_leases(world):
    task = by_hand.enqueue()
    world.start()
    with world.outage():
        world.runs[0].finish()
        world.run(5 * MINUTE, step=10)
    assert row(task).state == "RUNNING"
    world.run(1)
    assert (row(task).state, history(task), len(world.runs)) == ("COMPLETED", [], 1)


def test_a_claim_whose_answer_is_lost_uses_no_attempt(world):
    world.start()
    task = by_hand.enqueue()
    world.database.lose_answer("claim")
    world.run(2)
    [run] = world.runs
    run.finish()
    stored = row(task)
    assert (stored.state, stored.lease, stored.failures + stored.lost + stored.interrupted) == ("COMPLETED", 2, 0)
