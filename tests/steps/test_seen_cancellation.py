"""A step whose function returns early because of a cancellation is not done."""

import asyncio
from contextlib import suppress
from time import sleep

import pytest

from django_dhara import cancel, revive, task
from django_dhara.testing import run_all, simulate_cancel
from tests.app.models import Effect, Note
from tests.support.polling import until
from tests.support.servers import crew, database  # noqa: F401


@task(takes_context=True)
def imports(context, method, atomic):
    def work(*row):
        if context.lease == 1:
            simulate_cancel()
        Effect.objects.create(task="half" if context.canceled else "whole")

    getattr(context, method)("import", *[Note.objects.all()] * (method == "each"), work, atomic=atomic)


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("method", ["step", "each"])
def test_the_step_runs_again_when_its_task_is_revived(db, method, atomic):
    Note.objects.create()
    result = imports.enqueue(method, atomic)
    assert (run_all()[0].state, revive(result), run_all()[0].state) == ("CANCELED", True, "COMPLETED")
    assert sorted(Effect.objects.values_list("task", flat=True)) == ["half", "whole"][atomic:]


@task(takes_context=True)
async def exports(context):
    async def work():
        with suppress(asyncio.CancelledError):
            if context.lease == 1:
                simulate_cancel()
                await asyncio.sleep(600)
            return "whole"
        return "half"

    return await context.astep("export", work)


def test_a_step_that_catches_its_cancellation_is_not_stored(db):
    result = exports.enqueue()
    assert (run_all()[0].state, revive(result), run_all()[0].return_value) == ("CANCELED", True, "whole")


@task(takes_context=True, atomic=True)
def catches(context):
    Effect.objects.create(task="half")
    with suppress(asyncio.CancelledError):
        context.progress("started")
        sleep(600)


@pytest.mark.thorough
@pytest.mark.usefixtures("crew")
def test_an_atomic_task_that_catches_its_cancellation_in_a_child_rolls_back(request):
    request.getfixturevalue("crew").start("--processes", "1")
    result = catches.enqueue()
    until(lambda: result.refresh() or result.progress)
    cancel(result)
    until(lambda: result.refresh() or result.is_finished)
    assert (result.state, Effect.objects.count()) == ("CANCELED", 0)
    assert "returned after it had seen" in result.errors[0].traceback
