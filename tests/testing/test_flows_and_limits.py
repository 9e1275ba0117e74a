"""Flows and limits in `django_dhara.testing`. The backends in memory pass the same tests as the real one."""

import re
from datetime import timedelta
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.utils import timezone

from django_dhara import Discard, Limit, Unique, batch, chain, enqueue_many, task
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import ArgumentsError, TaskFailed, WaitTimeout
from django_dhara.signals import task_canceled
from django_dhara.states import EXPIRED, NOT_NEEDED
from django_dhara.testing import assert_enqueued, assert_limited, assert_throttles, enqueued, run_all, run_one
from example_project.localdb.place import PROJECT
from tests.app.limited import API, LEDGER, sync
from tests.app.steps import echo, find_nothing, report, total, wait_for_itself
from tests.support.flows import now, states

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

HOUR = timedelta(hours=1)
RAN = []


@task(takes_context=True)
def step(context, name, *parts):
    RAN.append(name)
    if name == "dies":
        raise Discard("on purpose")
    context.add([step.bind(*parts)] if parts else [])
    return name


@task(limits=LEDGER, takes_context=True)
def post(context, account, name):
    RAN.append(name)
    assert name != "flaky" or context.attempt > 1


@task(limits=[Limit(5), API], takes_context=True)
def fetch(context, account):
    context.throttle("30")


@pytest.fixture(autouse=True, params=[pytest.param("real", marks=pytest.mark.django_db), "Manual", "Inline"])
def backend(request, settings):
    RAN.clear()
    if request.param != "real":
        settings.TASKS = {"default": {"BACKEND": f"django_dhara.testing.{request.param}Backend"}}


def only(*names):
    cases = [pytest.param(name, marks=[pytest.mark.django_db] * (name == "real")) for name in names]
    return pytest.mark.parametrize("backend", cases, indirect=True)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("first", "expected", "words"),
    [
        (step.bind("step", "part"), "COMPLETED CANCELED COMPLETED", None),
        (step.bind("dies"), "HELD COMPLETED COMPLETED", f"1 of 2 done, {__name__}.step is dead"),
        (step.bind("step", "part", "dies"), "HELD COMPLETED COMPLETED", f"3 of 4 done, {__name__}.step is dead"),
        (find_nothing.bind(), "CANCELED CANCELED COMPLETED", None),
    ],
)
def test_the_when_option_selects_which_upstream_outcomes_release_a_task(first, expected, words):
    members = enqueue_many([first, echo.bind()])
    waiters = [echo.using(after=members, when=when).enqueue() for when in ("succeeded", "dead", "ended")]
    run_all(raise_errors=False)
    assert states(*waiters) == expected.split()
    assert (waiters[0].waits_for(), waiters[1].reason) == (words, None if words else NOT_NEEDED)


@pytest.mark.quick
def test_a_chain_waits_for_added_tasks_even_across_an_empty_step():
    echo.enqueue("of no flow")
    last = chain(step.bind("a", "b", "c"), [], step.using(priority=9).bind("d"))
    run_all()
    assert ("".join(RAN), last.flow.counts()["COMPLETED"]) == ("abcd", 4)


@pytest.mark.quick
def test_results_become_arguments():
    summed = total.enqueue(enqueue_many(map(echo.bind, range(12))))
    last, alert = echo.enqueue({"sum": summed}), report.using(when="dead").enqueue(step.enqueue("dies"))
    assert_enqueued(echo, {"sum": summed}, times=1)
    run_all(raise_errors=False)
    assert last.wait() == {"sum": 66}
    assert async_to_sync(alert.await_result)() == ["DEAD", ["django_dhara.errors.Discard"]]


@pytest.mark.parametrize("reason", ["no alert matches", EXPIRED])
def test_a_branch_is_canceled_with_its_reasons(reason, request):
    heard = []

    def hear(task_result, **named):
        heard.append(task_result.id)

    task_canceled.connect(hear)
    request.addfinalizer(lambda: task_canceled.disconnect(hear))
    first = find_nothing.using(expires=timezone.now() - HOUR if reason == EXPIRED else HOUR).enqueue()
    second = echo.enqueue(first)
    batch([], then=echo.bind(), when="dead")
    run_all()
    assert (now(first).reason, first.attempts, heard) == (reason, 0, [first.id, second.id])
    assert [error.exception_class_path for error in first.errors] == ["django_dhara.errors.TaskCanceled"]
    with pytest.raises(TaskFailed, match=f"It waited for {find_nothing.module_path} {first.id}, which was canceled"):
        second.wait()


def test_chains_batches_and_parts_are_enqueued_whole_or_not_at_all():
    with pytest.raises(ArgumentsError):
        chain(step.bind("a"), echo.bind(1, 2))
    with pytest.raises(TaskResultDoesNotExist, match="Cannot wait for task"):
        batch([step.bind("b")], then=echo.using(after=uuid4()).bind())
    wait_for_itself.enqueue()
    run_all(raise_errors=False)
    [left] = enqueued()
    assert "wait for each other" in left.errors[0].traceback
    assert not RAN


@only("real", "Manual")
def test_a_chain_that_fails_replaces_no_unique_task():
    debounced = echo.using(unique=Unique(compare="none", replace=True))
    debounced.enqueue("kept")
    with pytest.raises(ArgumentsError):
        chain(debounced.bind("lost"), echo.bind(1, 2))
    assert run_one().return_value == "kept"


@only("real", "Manual")
def test_a_task_expires_while_time_passes():
    first = echo.using(run_after=2 * HOUR).enqueue()
    waiters = [echo.using(after=first, expires=hours * HOUR).enqueue() for hours in (1, 3)]
    run_one(include_scheduled=True)
    run_all()
    assert states(*waiters) == ["CANCELED", "COMPLETED"]


def test_with_fifo_no_task_overtakes_a_retry():
    enqueue_many([post.bind("a", "flaky"), post.using(priority=9).bind("a", "urgent")])
    run_all(include_scheduled=True)
    assert RAN == ["flaky", "flaky", "urgent"]


@only("real", "Manual")
def test_with_fifo_a_scheduled_task_blocks_only_its_own_key():
    later, behind, other = enqueue_many([post.using(run_after=HOUR).bind(1, ""), post.bind(1, ""), post.bind(2, "")])
    run_all()
    assert states(later, behind, other) == ["HELD", "HELD", "COMPLETED"]
    assert later.waits_for()[:6] == "due in"
    assert behind.waits_for().startswith(f"behind the older task {post.module_path} {later.id}, whose attempt 1")


def test_a_task_names_the_dead_task_that_is_several_steps_before_it():
    last = echo.enqueue(echo.enqueue(echo.enqueue(step.enqueue("dies"))))
    run_all(raise_errors=False)
    assert last.waits_for() == f"0 of 1 done, {step.module_path} is dead"


@only("Inline")
def test_inline_runs_a_long_chain_during_the_enqueue():
    assert chain(*map(echo.bind, range(250))).return_value == 249


@only("Manual", "Inline")
def test_a_wait_that_would_never_end_is_refused():
    with pytest.raises(WaitTimeout, match=r"is HELD.*run_all"):
        echo.enqueue(step.enqueue("dies")).wait()


def test_the_limits_of_a_call_are_asserted():
    assert_limited(fetch.enqueue(7), API, key=7)
    for limit, key in [(API, 8), (Limit(5), 7), (Limit(6), None), ("pdf", None)]:
        with pytest.raises(AssertionError, match=r"Its limits are: Limit\(5.*Rate\(10.* with the key '7'"):
            assert_limited(fetch.bind(7), limit, key=key)
    with pytest.raises(AssertionError, match=r"subject to a limit\. Its limits are: none"):
        assert_limited(echo.bind())
    with pytest.raises(TypeError, match="bind"):
        assert_limited(fetch)


def test_throttles_are_asserted():
    with assert_throttles(API, key=7, seconds=HOUR):
        fetch.enqueue(7), run_all(), API.throttle(3600, 7)
    for limit, named in [(Limit(5), {}), (API, {"key": 8}), (None, {"seconds": 3})]:
        with pytest.raises(AssertionError, match="key '7' for 30 s") as failure, assert_throttles(limit, **named):
            fetch.enqueue(7), run_all(include_scheduled=True)
        assert str(failure.value).count("for 30 s") == 1


@only("real", "Manual")
def test_the_example_of_the_manual_runs():
    text = (PROJECT / "docs/reference/testing.md").read_text(encoding="utf-8")
    [example] = re.findall(r"## Limits\n.*?```python\n(.*?)```", text, flags=re.DOTALL)
    exec(example, {**globals(), "sync": sync})
