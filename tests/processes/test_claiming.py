"""Claims when the server cannot convert a payload to text, or takes too long to do so."""

from contextlib import suppress
from unittest.mock import Mock

import psycopg
import pytest

from django_dhara import lifecycle
from django_dhara.compat import task_backends
from django_dhara.database.session import Busy, Disconnected
from django_dhara.database.sql import on
from django_dhara.lifecycle import ClaimSettings, QueueSelection
from django_dhara.lifecycle.claim import ClaimView
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.worker.claim.safe_claim import SafeClaimer
from django_dhara.worker.runs import Demand
from tests.support.rows import WORKER, a_task, fresh

pytestmark = pytest.mark.thorough

ARGUMENTS = '{"args": [1], "kwargs": {}}'


def claims_beside(task, error):
    """Claim five times and return the claims. Every statement that would read the payload of `task` raises `error`."""

    def execute(statement, parameters):
        prints = task.id.hex in parameters["id"] if "dhara:contents" in statement else task in Task.objects.ready()
        if prints and "payload::text" in statement:
            raise error
        return on("default")(statement, parameters)

    claiming = SafeClaimer(WORKER, QueueSelection("default"), task_backends["default"].settings)
    demand, claims = Demand(10, 1, [], frozenset()), []
    for _ in range(5):
        with suppress(Busy):
            claims += claiming.claim(execute, demand, ClaimView()).claims
    return [(claim.id, claim.payload) for claim in claims]


def test_a_payload_that_is_too_large_to_read_does_not_affect_other_claims(db):
    first, awkward, last = a_task(priority=1), a_task(), a_task(priority=-1)
    claims = claims_beside(awkward, psycopg.errors.ProgramLimitExceeded("too long"))
    assert claims == [(first.id, ARGUMENTS), (awkward.id, ""), (last.id, ARGUMENTS)]


def test_a_task_whose_payload_is_too_slow_to_read_is_postponed(db):
    first, awkward, last = a_task(priority=1), a_task(), a_task(priority=-1)
    too_late = Busy("canceling statement due to statement timeout")
    too_late.__cause__ = psycopg.errors.QueryCanceled()
    assert claims_beside(awkward, too_late) == [(first.id, ARGUMENTS), (last.id, ARGUMENTS)]
    assert fresh(awkward).state == State.PENDING
    assert Task.objects.scheduled().get() == awkward


@pytest.mark.parametrize(("losses", "is_postponed"), [(1, False), (2, True)])
def test_a_task_is_postponed_only_if_reading_it_loses_the_connection_twice(db, losses, is_postponed):
    """A failover can interrupt the read of any task."""
    task, execute, demand = a_task(), on("default"), Demand(1, 1, [], frozenset())
    options, queues = task_backends["default"].settings, QueueSelection("default")
    claiming = SafeClaimer(WORKER, queues, options)
    claims = lifecycle.claim(
        execute, "default", queues, ClaimSettings(WORKER, 30, suspects=0), limit=1, with_contents=False
    ).claims
    limit_claimer = Mock(**{"claim.return_value": claims})
    for _ in range(losses):
        with pytest.raises(Disconnected):
            claiming.claim_held(Mock(side_effect=Disconnected), limit_claimer, demand)
    read = claiming.claim_held(execute, limit_claimer, demand)
    assert [claim.payload for claim in read] == ([] if is_postponed else [ARGUMENTS])
    assert fresh(task).state == (State.PENDING if is_postponed else State.RUNNING)
