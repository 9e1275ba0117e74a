"""`run_all()` raises the errors of tasks, and replays after each step. A worker does neither."""

from contextlib import nullcontext

import pytest

from django_dhara import task
from django_dhara.testing import run_all


@task(takes_context=True)
def count_runs(context):
    context.step("first", int)
    context.step("second", int)
    return context.lease


@task(max_attempts=1)
def broken():
    raise KeyError("no such order")


def check(site):
    dead, counted = broken.enqueue(), count_runs.enqueue()
    is_strict = site.runner != "worker"
    with pytest.raises(KeyError, match="no such order") if is_strict else nullcontext():
        site.run() if site.runner == "worker" else run_all()
    dead.refresh(), counted.refresh()
    assert (dead.state, counted.return_value) == ("DEAD", 3 if is_strict else 1)
