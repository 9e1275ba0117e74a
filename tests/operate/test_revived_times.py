"""A revived task keeps a start time that has not passed."""

from datetime import timedelta
from uuid import UUID

import pytest

from django_dhara import batch, cancel, chain, revive
from django_dhara.models import Task
from django_dhara.operate.tasks import change
from django_dhara.testing import run_all
from tests.app.jobs import part
from tests.support.admin import a_client, act
from tests.support.api import Api, a_secret
from tests.support.flows import claim, end, states
from tests.support.spreads import begin, finish

pytestmark = pytest.mark.usefixtures("commits")
later = part.using(run_after=timedelta(days=30))

REVIVALS = {
    "function": revive,
    "correction": lambda result: revive(result, arguments={"name": "x"}),
    "flow": lambda result: result.flow.revive(),
    "spread": lambda result: change("revive", [UUID(result.id)], database="default", spread=60),
    "bulk change": lambda result: finish(begin("revive", 60), 1),
    "api": lambda result: Api(a_secret()).post(f"/tasks/{result.id}/retry", {}),
    "admin": lambda result: act(a_client(superuser=True), "retry", [Task(id=result.id)]),
}


@pytest.mark.parametrize("how", REVIVALS)
@pytest.mark.parametrize("enqueue", [later.enqueue, lambda: chain(part.bind(), later.bind())], ids=["task", "chain"])
def test_a_task_keeps_its_start_time(how, enqueue):
    result = enqueue()
    run_at = Task.objects.get(id=result.id).run_at
    cancel(result)
    REVIVALS[how](result)
    run_all()
    assert Task.objects.get(id=result.id).run_at == run_at
    assert states(result) != ["CANCELED"]


def test_the_delay_of_a_retry_is_not_kept():
    result = part.enqueue()
    end(claim(), "fail")
    change("snooze", [UUID(result.id)], database="default", seconds=3600)
    cancel(result), revive(result)
    assert len(run_all()) == 1


def test_a_closing_task_that_keeps_its_time_waits_for_the_tasks_that_are_revived_with_it():
    closing = batch([part.bind()], then=later.bind(), when="ended")
    [member] = claim()
    end([member], "discard")
    cancel(closing)
    change("revive", [member.id, UUID(closing.id)], database="default")
    assert states(closing) == ["HELD"]
