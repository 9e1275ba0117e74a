"""How a worker runs suspects: tasks that were running when another worker died."""

from unittest.mock import Mock

import pytest
from django.core.management import call_command

from django_dhara.lifecycle.suspicion import CLEARED, REPEATED
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.worker.claim.suspects import Suspects
from tests.app.models import Effect
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough


def test_worker_runs_suspects_without_pausing_between_them(transactional_db):
    for number in range(5):
        a_task(lost=1, function="tests.app.tasks.count", payload={"args": [f"task {number}"], "kwargs": {}})
    call_command("dhara_worker", "--burst", "--no-reap", "--no-prune")
    # A burst worker exits instead of waiting for its next poll, so any pause would leave tasks unfinished.
    assert set(Task.objects.values_list("state", flat=True)) == {State.COMPLETED}
    # The child process uses the test database, not the one in the settings.
    assert Effect.objects.count() == 5


@pytest.mark.parametrize("order", [("end", "drop"), ("drop", "end")], ids=["settled", "lease lost"])
def test_with_memory_for_one_child_a_suspect_counts_until_its_function_and_its_lease_have_ended(order, monkeypatch):
    monkeypatch.setattr("django_dhara.health.memory.available", lambda: 0)
    suspects, run = (
        Suspects(1, Mock(extra_slots=0, starter=Mock(is_forking=False)), Mock()),
        Mock(claim=Mock(suspicion=REPEATED)),
    )
    suspects.add(run)
    suspects.isolate(run)
    for method in order:
        assert suspects.demand(5, [], frozenset()).suspicion == CLEARED
        getattr(suspects, method)(run)
    assert suspects.demand(5, [], frozenset()).suspicion == REPEATED


@pytest.mark.parametrize(("free_bytes", "takes_another"), [(0, False), (10**15, True)])
def test_a_second_suspect_is_claimed_only_if_its_child_fits_in_memory(monkeypatch, free_bytes, takes_another):
    monkeypatch.setattr("django_dhara.health.memory.available", lambda: free_bytes)
    suspects = Suspects(2, Mock(extra_slots=0, starter=Mock(is_forking=False)), Mock())
    suspects.add(run := Mock(claim=Mock(suspicion=REPEATED)))
    suspects.isolate(run)
    assert ("suspect" in suspects.demand(5, [], frozenset()).kinds) == takes_another
