"""How a copy replaces its original."""

import pytest

from django_dhara.flows.copies import take_places
from django_dhara.operate.tasks import change
from django_dhara.states import State
from tests.support.flows import claim, here, settle
from tests.support.rows import a_task, fresh

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_copy_that_is_settled_with_other_tasks_resolves_its_original(position):
    original = a_task(State.DEAD)
    change("copy", [original.id], database="default")
    runs = [a_task(State.RUNNING), a_task(State.RUNNING)]
    runs.insert(position, *claim())
    assert not fresh(original).is_resolved
    settle(runs)
    assert fresh(original).is_resolved


def test_a_retried_task_without_relatives_costs_only_the_search_for_them(django_assert_num_queries):
    retried = a_task()
    with django_assert_num_queries(1):
        take_places(here, [retried.id])
