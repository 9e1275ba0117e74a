"""Rows of durable tasks, for the tests of the pages, the API, searches and metrics."""

from django_dhara.models import Step
from django_dhara.steps.running.steps import FOREVER
from tests.support.rows import a_task, ago, ahead


def a_step(task, name, kind="STEP", state="DONE", *, age=60, **columns):
    """A step that began `age` seconds ago."""
    times = {"started_at": ago(age), "ended_at": None if state == "OPEN" else ago(age - 2)}
    Step.objects.bulk_create([Step(task_id=task.id, name=name, kind=kind, state=state, **times | columns)])


def a_waiting_task(name="paid", kind="MESSAGE", timeout=None, state="PENDING", **columns):
    """A task that is asleep at a wait, as a worker leaves it."""
    times = {"run_at": ahead(timeout or FOREVER), "started_at": ago(90), "attempted_at": ago(30)}
    task = a_task(state, **{"snoozed": 1, "lease": 1, **times, **columns})
    a_step(task, name, kind, "OPEN", age=30, deadline=timeout and ahead(timeout))
    return task
