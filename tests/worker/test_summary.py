"""A worker's summary counts each settled run once."""

from contextlib import closing
from math import inf
from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.models import Task
from django_dhara.worker.control.summary import Summary
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.settle.reports import Reports
from django_dhara.worker.settling import Settler
from tests.support.polling import until
from tests.support.rows import WORKER, a_task, ago
from tests.support.verbs import claim


def test_a_summary_counts_the_runs_since_the_previous_one_and_is_not_logged_without_any(execute, caplog):
    caplog.set_level("INFO", "django_dhara")
    backend, reports = task_backends["default"], Reports(Mock())
    with (
        closing(Waker()) as waker,
        closing(ClaimedRuns(WORKER, backend, backend.settings, reports, waker=waker, fail=pytest.fail)) as runs,
    ):
        settler = Settler(runs, reports, Mock(), Mock(), releaser=Mock())
        summary = Summary("w", Mock(), settler.count, Mock(origin=runs.origin))
        for numbers in ([1, "not a number", 2], [], [3]):
            for number in numbers:
                task = a_task(payload={"args": [1, number], "kwargs": {}}, run_at=ago(3600))  # ahead of the retry
                runs.take(claim(execute, task, WORKER), inf)
                until(lambda: runs.collect_ended_runs() or runs.endings)
                until(lambda: settler.settle(execute, at_once=True) or not runs.endings)
            summary.log_summary()
    assert [message for message in caplog.messages if message.startswith("Worker w settled")] == [
        "Worker w settled 3 run(s), 1 failed",
        "Worker w settled 1 run(s), 0 failed",
    ]


@pytest.mark.parametrize("is_canceled", [False, True])
def test_a_hand_back_is_counted_only_if_it_ends_the_task(execute, is_canceled):
    backend, reports = task_backends["default"], Reports(Mock())
    with (
        closing(Waker()) as waker,
        closing(ClaimedRuns(WORKER, backend, backend.settings, reports, waker=waker, fail=pytest.fail)) as runs,
    ):
        settler = Settler(runs, reports, Mock(), Mock(), releaser=Mock())
        runs.take(claim(execute, a_task(function="tests.app.tasks.not_deployed_yet"), WORKER), inf)
        Task.objects.update(cancel_requested_at=ago(0) if is_canceled else None)
        until(lambda: runs.collect_ended_runs() or runs.endings)
        until(lambda: settler.settle(execute, at_once=True) or not runs.endings)
    assert (Task.objects.get().state, settler.count()) == ("CANCELED" if is_canceled else "PENDING", (is_canceled, 0))
