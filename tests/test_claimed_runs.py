"""What a worker holds under load: its prefetch is bounded, and the process that backs up its leases sees every run."""

from contextlib import closing
from dataclasses import replace
from math import inf
from uuid import uuid4

import pytest

from django_dhara.compat import task_backends
from django_dhara.worker.claimed_runs import MOST_ENDINGS, ClaimedRuns
from django_dhara.worker.lease_backup_process import Renewer
from django_dhara.worker.reports import Reports
from django_dhara.worker.waker import Waker
from tests.rows import WORKER, a_task
from tests.verbs import claim
from tests.workers.harness import until


@pytest.fixture
def runs():
    backend = task_backends["default"]
    options = replace(backend.settings, lease_seconds=600.0)
    with closing(Waker()) as waker:
        waker.hears_signals = True
        reports = Reports(waker.ring)
        with closing(ClaimedRuns(WORKER, backend, options, reports, alarm=waker, fail=pytest.fail)) as runs:
            yield runs


@pytest.fixture
def run_many(runs, execute):
    """Runs so many tasks, and settles none."""
    [first] = claim(execute, a_task(), WORKER)

    def run(count, **fields):
        runs.take([replace(first, id=uuid4(), **fields) for _ in range(count)], lease_ends=inf)
        until(lambda: runs.gather() or not runs.is_busy)

    return run


def test_few_tasks_with_large_arguments_are_claimed_ahead(runs, run_many):
    run_many(500)
    run_many(1, payload='{"args": [1, 2], "kwargs": {}}'.ljust(1_000_000))
    assert runs.demand(None).limit <= runs.slots + 32


def test_the_lease_backup_sees_all_runs_while_outcomes_wait_for_the_database(runs, run_many):
    run_many(MOST_ENDINGS - 1)
    run_many(1000)
    seen = Renewer({"memory": runs._lease_backup._shared_runs.file})._runs()
    assert sorted(seen) == sorted(run.key for run in runs.runs)
