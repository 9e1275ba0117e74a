"""The test helpers do not let a test pass by mistake."""

import sys

import pytest
from asgiref.sync import async_to_sync

from django_dhara import task
from django_dhara.errors import Retry, TaskFailed, UnknownFunction
from django_dhara.models import Task
from django_dhara.testing import arun_all, assert_enqueued, assert_not_enqueued, run_all, run_one, simulate_cancel
from tests.support.durable_runs import enqueue, fail

pytestmark = pytest.mark.usefixtures("db")


@task(takes_context=True, backoff=60, aliases=["tests.former.flaky"])
def flaky(context):
    return 1 / context.failures


@task(takes_context=True)
def count_runs(context, steps):
    for number in range(steps):
        context.step(f"step {number}", int)
    return context.lease


@pytest.mark.parametrize(
    "run", [run_all, run_one, lambda: async_to_sync(arun_all)(), lambda: run_all(raise_errors=None)]
)
def test_the_error_of_a_task_that_waits_for_a_retry_is_raised_once(run):
    flaky.enqueue()
    with pytest.raises(ZeroDivisionError, match=r"flaky waits for a retry.*raise_errors=False"):
        run()
    assert not run()


def test_a_task_that_recovers_or_is_canceled_raises_nothing():
    flaky.enqueue(), enqueue(lambda context: fail(simulate_cancel()))
    assert [result.state for result in run_all(include_scheduled=True)] == ["COMPLETED", "CANCELED"]


def test_a_retry_that_the_task_asks_for_is_raised_only_if_it_is_dead():
    def body(context):
        raise Retry(60)

    enqueue(body, max_attempts=2)
    assert len(run_all()[0].errors) == 1
    with pytest.raises(Retry, match="is DEAD"):
        run_all(include_scheduled=True)


def test_an_exit_does_not_end_the_test_run():
    enqueue(lambda context: sys.exit(0), max_attempts=1), flaky.enqueue()
    with pytest.raises(TaskFailed, match=r"is DEAD\. In all, 2 tasks"):
        run_all()


def test_a_missing_function_is_raised():
    Task.objects.filter(id=flaky.enqueue().id).update(function="tests.app.tasks.gone")
    with pytest.raises(UnknownFunction):
        run_all()


def test_replays_and_errors_can_be_turned_off():
    count_runs.enqueue(2), flaky.enqueue()
    assert run_all(replay=False, raise_errors=False)[0].return_value == 1


def test_run_one_does_not_stop_at_the_first_step():
    count_runs.enqueue(2)
    assert run_one().return_value == 1


def test_the_inline_backend_accepts_the_default(dhara_inline):
    assert (count_runs.enqueue(2).return_value, run_all()) == (1, [])


@pytest.mark.thorough
def test_replays_do_not_count_as_runs_and_thin_out_in_a_long_loop(dhara_manual):
    count_runs.enqueue(1100), count_runs.enqueue(1)
    assert [result.return_value for result in run_all(max_runs=2)] == [70, 2]
    count_runs.enqueue(70)
    assert run_all(replay=True)[0].return_value == 71


@pytest.mark.parametrize(
    "options",
    [
        {"queue_name": "other"},
        {"queue_name": "default"},
        {"priority": 1},
        {"queue_name": "default", "priority": 2},
        {"queue_name": "mail", "priority": 0},
    ],
)
def test_assertions_compare_what_using_names(options):
    (sent := flaky.using(queue_name="mail", priority=2)).enqueue()
    assert_enqueued(flaky), assert_enqueued(sent), assert_enqueued(flaky.using(priority=2))
    assert_enqueued(flaky.using(max_attempts=3))
    assert_not_enqueued(flaky.using(**options).using(max_attempts=3))
    with pytest.raises(AssertionError, match=r"(on queue '\w+'|with priority \d) should have been enqueued"):
        assert_enqueued(flaky.using(**options))


@pytest.mark.parametrize(
    ("path", "message"),
    [(f"{__name__}.flakey", "Did you mean .*flaky"), ("remote.job", "UNCHECKED"), ("tests.former.flaky", "1 matched")],
)
def test_a_wrong_or_former_path_does_not_pass_as_not_enqueued(path, message):
    flaky.enqueue()
    with pytest.raises(AssertionError, match=message):
        assert_not_enqueued(path)


def test_a_function_of_another_project_may_be_unknown(settings):
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"UNCHECKED_FUNCTIONS": ["remote.*"]}}}
    assert_not_enqueued("remote.job")
