"""Retries last for hours, but end at a task's expiry or at its schedule's next slot."""

import pytest
from django.db.models.functions import Now

from django_dhara import Retry, command, every, revive, schedules, task
from django_dhara.errors import ChildDied
from django_dhara.models import Task
from django_dhara.retry import NEVER, by_exception
from django_dhara.run import execution
from django_dhara.states import Discarded, Failed
from django_dhara.testing import fire, make_context, run_all, simulate_shutdown
from tests.app.models import Effect
from tests.support.flows import now

pytestmark = pytest.mark.usefixtures("db")
HOUR = 3600


def run(**options):
    return run_all(raise_errors=False, **options)


@task(takes_context=True)
def fails(context):
    Effect.objects.create(task=f"is last: {context.is_last_attempt}")
    raise ConnectionError


@task(backoff=HOUR, max_attempts=3)
def fails_hourly():
    raise ConnectionError


@task(backoff=by_exception({KeyError: 1}, default=NEVER))
def asks(after):
    raise Retry if after is None else Retry(after)


@task(takes_context=True, backoff=2 * HOUR)
def fails_in_a_replay(context):
    if context.lease > 1:
        raise ConnectionError
    context.sleep("pause", 1)


@task(takes_context=True, backoff=2 * HOUR)
def gives_up(context):
    if context.is_last_attempt:
        context.step("apologize", list)
    raise Retry(0)


@task(max_attempts=1, max_lost=3)
def may_be_interrupted():
    simulate_shutdown(interrupt=True)


def test_the_default_retries_begin_within_a_second_and_last_for_hours(monkeypatch):
    monkeypatch.setattr("django_dhara.durations.jitter.random", lambda: 0.5)
    result = fails.enqueue()
    assert run(at=1)[0].attempts >= 2
    assert run(at=3 * HOUR)[0].state == "PENDING"
    run(at=5 * HOUR)
    assert (now(result).state, result.attempts) == ("DEAD", 20)


@pytest.mark.parametrize("deadline", ["expiry", "slot"])
def test_the_function_knows_its_last_attempt_before_a_deadline(deadline):
    schedules.set("poll", every(600), fails.bind())
    result = fire("poll") if deadline == "slot" else fails.using(expires=600).enqueue()
    run(include_scheduled=True)
    assert (now(result).state, 9 <= result.attempts < 20) == ("DEAD", True)
    assert Effect.objects.filter(task="is last: True").count() == 1


def test_the_promise_of_a_last_attempt_is_kept():
    gives_up.using(expires=HOUR).enqueue()
    assert [(each.state, each.attempts) for each in run(replay=False)] == [("DEAD", 1)]


def test_a_task_with_its_own_backoff_is_retried_beyond_the_next_slot():
    schedules.set("poll", every(60), fails_hourly.bind())
    fire("poll")
    assert run(include_scheduled=True)[0].attempts == 3


@pytest.mark.parametrize(("after", "state"), [(60, "PENDING"), (2 * HOUR, "DEAD"), (None, "PENDING")])
def test_a_requested_retry_must_come_before_the_expiry(after, state):
    asks.using(expires=HOUR).enqueue(after)
    assert run()[0].state == state


def test_the_steps_of_earlier_runs_count():
    fails_in_a_replay.using(expires=HOUR).enqueue()
    assert [(each.state, len(each.errors)) for each in run(at=5)] == [("PENDING", 1)]


def test_a_retry_that_is_claimed_after_the_expiry_does_not_start_until_it_is_revived():
    result = fails_hourly.using(expires=2 * HOUR).enqueue()
    run()
    Task.objects.update(run_at=Now(), expires_at=Now())
    run()
    assert now(result).state == "DEAD"
    assert "expired while it was waiting for a retry" in result.errors[-1].traceback
    revive(result)
    assert run()[0].state == "PENDING"


@pytest.mark.parametrize(("expires_in", "outcome"), [(1.0, Failed), (-1.0, Discarded)])
def test_a_child_that_has_died_may_have_stored_steps(expires_in, outcome):
    died = make_context(fails_in_a_replay)._run
    died.claim.expires_in, died.claim.lost, died.steps = expires_in, 1, None
    assert type(execution.outcome_for_exception(died, ChildDied())) is outcome


def test_max_lost_lets_a_task_with_one_attempt_start_again():
    may_be_interrupted.enqueue()
    assert run()[0].state == "PENDING"


retried_check = command("check", name="tests.run.test_deadlines.retried_check", backoff=60)


def test_a_command_that_asks_for_retries_gets_them():
    retried_check.enqueue()
    assert Task.objects.get().max_attempts == 20
