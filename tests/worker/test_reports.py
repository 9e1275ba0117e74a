"""A run's last progress is stored before its outcome, and a locked row only delays a report."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from math import inf
from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.errors import LeaseLost
from django_dhara.run.stops import Stop
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.settle.reports import Reports
from django_dhara.worker.settling import Settler
from tests.support.polling import until
from tests.support.rows import WORKER, a_task
from tests.support.verbs import claim


@pytest.fixture
def ended(execute):
    """A task whose function has reported progress and returned, its run, and the worker's objects that write them."""
    backend = task_backends["default"]
    task = a_task(function="tests.app.tasks.report_progress", payload={"args": [0.5], "kwargs": {}})
    with closing(Waker()) as waker:
        reports = Reports(waker.wake)
        with closing(ClaimedRuns(WORKER, backend, backend.settings, reports, waker=waker, fail=pytest.fail)) as runs:
            runs.take(claim(execute, task, WORKER), inf)
            until(lambda: runs.collect_ended_runs() or runs.endings)
            [run] = runs.endings
            yield task, run, reports, Settler(runs, reports, Mock(), Mock(), releaser=Mock())


def settle_until_completed(settler, execute, task):
    until(lambda: settler.settle(execute, at_once=True) or task.refresh_from_db() or task.state == "COMPLETED")


def test_progress_is_not_lost_if_the_row_is_locked_just_before_the_outcome_is_written(ended, execute, sessions):
    (task, _, _, settler), [other], skipped = ended, sessions(1), []
    other.begin()
    other.execute("SELECT 1 FROM dhara_task FOR UPDATE", {})

    def unlock_after_the_first_report(statement, parameters):
        rows = execute(statement, parameters)
        if "dhara:report" in statement and not rows:
            skipped.append(other.end())
        return rows

    settle_until_completed(settler, unlock_after_the_first_report, task)
    assert (len(skipped), task.progress) == (1, 0.5)


def test_progress_that_the_database_rejects_does_not_hold_back_the_outcome(ended, sessions):
    task, run, reports, settler = ended
    reports.progress(run, "not JSON")
    settle_until_completed(settler, sessions(1)[0].execute, task)
    assert (task.progress, reports.has_progress_for([run])) == (None, False)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_checkpoint_waits_for_a_locked_row_unless_the_lease_is_lost(ended, execute, sessions, is_lost):
    (task, run, reports, _), [other] = ended, sessions(1)
    other.begin()
    other.execute("SELECT 1 FROM dhara_task FOR UPDATE", {})
    with ThreadPoolExecutor() as threads:
        saving = threads.submit(reports.checkpoint, run, "7")
        try:
            until(lambda: reports.is_urgent)
            run.stop_reasons |= {Stop.LEASE_LOST} if is_lost else set()
            reports.write(execute)
            assert reports.is_urgent != is_lost
            other.end()
            reports.write(execute)
        finally:
            reports.refuse(run)
    task.refresh_from_db()
    assert (isinstance(saving.exception(), LeaseLost), task.checkpoint) == (is_lost, None if is_lost else 7)
