"""When a worker releases dependent tasks, and when it starts to look for tasks that have limits."""

from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.lifecycle import QueueSelection
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.worker.settle.held_tasks import Releaser
from tests.app.limited import render
from tests.app.tasks import add
from tests.support.flows import claim, here, settle, states
from tests.support.polling import until
from tests.support.rows import WORKER


@pytest.fixture
def coordinator():
    return Mock(wanted=QueueSelection("default"), claims_without_links=0, scope=Mock(has_old_snapshot=False))


@pytest.fixture
def releaser(db, coordinator):
    return Releaser(WORKER, task_backends["default"].settings, coordinator, Mock(), Mock())


def test_a_dependent_task_is_released_without_waiting_for_a_sweep(releaser):
    second = add.using(after=[add.enqueue(1, 2)]).enqueue(3, 4)
    [first] = claim()
    settle([first])
    releaser.settled(first, State.COMPLETED)
    assert states(second) == [State.HELD]
    until(lambda: releaser.follow_up(here) or states(second) == [State.PENDING])


@pytest.mark.parametrize(
    ("state", "is_known", "starts_scan"),
    [(None, False, False), (State.HELD, False, True), (State.HELD, True, False), (State.PENDING, True, True)],
)
def test_the_sweep_starts_a_scan_only_for_newly_found_limited_tasks(
    releaser, coordinator, state, is_known, starts_scan
):
    if state:
        render.enqueue()
        Task.objects.update(state=state)
    coordinator.limit_claimer.has_waiting_tasks = is_known
    releaser._sweep(here)
    assert coordinator.limit_claimer.expect_waiting_tasks.called == starts_scan


def test_a_claim_without_links_only_clears_the_tasks_that_ended_before_it(releaser, coordinator):
    releaser.rescued(["before"])
    coordinator.claims_without_links += 1
    releaser.rescued(["after"])
    assert releaser._possible_upstreams() == ["after"]
