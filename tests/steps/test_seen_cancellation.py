"""A step whose function returns early because of a cancellation is not done."""

import pytest

from django_dhara import revive, task
from django_dhara.testing import run_all, simulate_cancel
from tests.app.models import Effect, Note


@task(takes_context=True)
def imports(context, method, atomic):
    def work(*row):
        if context.lease == 1:
            simulate_cancel()
        Effect.objects.create(task="half" if context.canceled else "whole")

    getattr(context, method)("import", *[Note.objects.all()] * (method == "each"), work, atomic=atomic)


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("method", ["step", "each"])
def test_the_step_runs_again_when_its_task_is_revived(db, new_defaults, method, atomic):
    Note.objects.create()
    result = imports.enqueue(method, atomic)
    assert (run_all()[0].state, revive(result), run_all()[0].state) == ("CANCELED", True, "COMPLETED")
    assert sorted(Effect.objects.values_list("task", flat=True)) == ["half", "whole"][atomic:]
