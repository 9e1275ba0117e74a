"""`run_now()` for a task that is already due or running: the wake-up is not lost."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_dhara import Snooze, run_now, task
from django_dhara.database import sql
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.testing import run_all
from tests.app.models import Note
from tests.support.rows import WORKER, a_task, ahead, fresh
from tests.support.verbs import claim, settle

here = sql.on("default")


def is_due(row):
    return Task.objects.ready().filter(id=row.id).exists()


def run_once(row, ending, execute=here):
    assert len(claim(execute, row, WORKER)) == 1
    settle(ending, execute, fresh(row))


@pytest.mark.parametrize("ending", ["snooze", "fail", "time out"])
@pytest.mark.parametrize("state", [State.RUNNING, State.PENDING])
def test_run_now_makes_only_the_next_snooze_or_retry_due_immediately(db, state, ending):
    row = a_task(state)
    assert run_now(row.id) is False
    if state is State.RUNNING:
        settle(ending, here, row)
    else:
        run_once(row, ending)
    assert is_due(row)
    run_once(row, ending)
    assert not is_due(row)


def test_run_now_still_applies_after_the_run_is_requeued(db):
    row = a_task(State.RUNNING)
    run_now(row.id)
    settle("hand back", here, row)
    run_once(row, "snooze")
    assert is_due(row)


def test_a_scheduled_task_runs_once_and_keeps_its_next_delay(db):
    row = a_task(run_at=ahead(600))
    assert run_now(row.id) is True
    run_once(row, "snooze")
    assert not is_due(row)


@pytest.mark.parametrize("metadata", [{"a": 1, "dhara.options": {"max_lost": 3}}, [1], "text"])
def test_the_metadata_is_kept(db, metadata):
    row = a_task(State.RUNNING, metadata=metadata)
    run_now(row.id)
    settle("snooze", here, row)
    assert fresh(row).metadata == metadata


def test_a_due_task_does_not_start_before_the_caller_commits(sessions):
    row, [worker] = a_task(), sessions(1)
    with transaction.atomic():
        run_now(row.id)
        assert claim(worker.execute, row) == []
    assert len(claim(worker.execute, row)) == 1


def test_a_snooze_waits_for_the_commit_of_the_caller(sessions):
    row, [worker] = a_task(State.RUNNING), sessions(1)
    with transaction.atomic():
        run_now(row.id)
        assert settle("snooze", worker.execute, row) == (None, False)
    settle("snooze", worker.execute, row)
    assert is_due(row)


@task(takes_context=True)
def ship_when_paid(context):
    if Note.objects.exists():
        return dict(context.metadata or {})
    Note.objects.create(text="paid")  # the webhook, after the function has read the order
    run_now(context.task_result.id)
    raise Snooze(timedelta(days=1))


def test_an_order_that_is_paid_during_the_run_is_shipped(db):
    result = ship_when_paid.enqueue()
    run_all()
    result.refresh()
    assert (result.state, result.return_value) == ("COMPLETED", {})
