"""Simulated shutdowns and cancels, snoozed and throttled tasks, and moved clocks, on all backends."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from functools import partial
from threading import Thread
from types import SimpleNamespace

import freezegun
import pytest
import time_machine
from asgiref.sync import async_to_sync, sync_to_async
from django.utils import timezone

from django_dhara import Rate, Snooze, run_now, task
from django_dhara.compat import task_backends, task_started
from django_dhara.errors import LeaseLost, TaskCanceled
from django_dhara.models import Attempt, Task
from django_dhara.testing import arun_all, enqueued, run_all, run_one, simulate_cancel, simulate_shutdown
from example_project.localdb.place import PROJECT
from tests.app import stoppable
from tests.app.steps import echo
from tests.support.stops import ENDINGS, ending

pytestmark = pytest.mark.oldest

HOUR = timedelta(hours=1)
EVENTS = {
    "cancel": simulate_cancel,
    "shutdown": simulate_shutdown,
    "interrupt": partial(simulate_shutdown, interrupt=True),
}
RAN = []
#: The code that `scripted` runs.
SCRIPT = {}
CRM = Rate(19, seconds=1, name="simulated crm", per="account")


@task(takes_context=True)
def scripted(context):
    return SCRIPT["body"](context)


@task(takes_context=True, atomic=True)
def scripted_atomic(context):
    return SCRIPT["body"](context)


@task
def snooze(seconds):
    RAN.append("snooze")
    raise Snooze(seconds)


@task(limits=CRM, takes_context=True, atomic=True)
def push(context, account, answer=200):
    RAN.append((account, answer))
    if answer == 429:
        context.throttle(600)
        raise Snooze(0)


@pytest.fixture(autouse=True, params=["real", "Manual", "Inline"])
def backend(request, settings, db):
    RAN.clear()
    if request.param != "real":
        settings.TASKS = {"default": {"BACKEND": f"django_dhara.testing.{request.param}Backend"}}
    return request.param


def only(*names):
    return pytest.mark.parametrize("backend", names, indirect=True)


def run(backend, function, *args):
    """Enqueue a task and run it once. `InlineBackend` needs no call for that."""
    result = function.enqueue(*args)
    if backend != "Inline":
        run_one(raise_errors=False)
    result.refresh()
    return result


def ending_of(backend, result):
    if backend == "real":
        row, attempts = Task.objects.get(id=result.id), Attempt.objects.filter(task_id=result.id)
        return ending(row.state, row.failures, row.interrupted, attempts.values_list("error_class", flat=True))
    entry = task_backends["default"].memory.find(result.id)
    return ending(entry.state, entry.claim.failures, entry.claim.interrupted, [each[0] for each in entry.history])


# ---------------------------------------------------------------------------------------------- shutdowns and cancels


@pytest.mark.parametrize("event", EVENTS)
def test_a_run_ends_as_under_a_worker(backend, monkeypatch, event):
    async def areach_the_middle(context, is_stubborn):
        await sync_to_async(EVENTS[event])()
        await asyncio.sleep(0)

    def reach_the_middle(context, is_stubborn):
        EVENTS[event]()
        assert context.stopping or context.canceled

    monkeypatch.setattr(stoppable, "reach_the_middle", reach_the_middle)
    monkeypatch.setattr(stoppable, "areach_the_middle", areach_the_middle)
    for number, (function, how, expected) in enumerate(ENDINGS[event]):
        assert ending_of(backend, run(backend, function.using(priority=number), how)) == expected, (function, how)


@only("real", "Manual")
def test_no_task_starts_after_a_shutdown_until_the_next_call():
    SCRIPT["body"] = lambda context: simulate_shutdown()
    first, second = scripted.enqueue(), echo.enqueue()
    assert [result.id for result in run_all(include_scheduled=True, max_runs=1)] == [first.id]
    assert [result.id for result in run_all()] == [second.id]


def test_an_interrupted_task_continues_from_its_last_checkpoint(backend):
    def body(context):
        if context.checkpoint:
            return context.checkpoint, context.attempt, context.stopping
        context.save_checkpoint("before")
        try:
            return simulate_shutdown(interrupt=True)
        finally:
            context.progress("after")
            with pytest.raises(LeaseLost):
                context.save_checkpoint("after")

    SCRIPT["body"] = body
    assert run(backend, scripted).progress is None
    assert run_one().return_value == ("before", 1, False)


def test_a_task_that_is_always_interrupted_dies(backend, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_INTERRUPTED": 2}}}
    SCRIPT["body"] = lambda context: simulate_shutdown(interrupt=True)
    run(backend, scripted)
    assert ending_of(backend, run_one(raise_errors=False)) == ("DEAD", 0, 2, ["TaskInterrupted"])


def test_a_cancel_outlasts_the_rollback_of_an_atomic_task_and_reaches_its_dependents(backend):
    def body(context):
        simulate_cancel()
        raise TaskCanceled

    SCRIPT["body"] = body
    echo.enqueue(scripted_atomic.enqueue())
    run_all(include_scheduled=True)
    assert [result.state for result in enqueued()] == ["CANCELED", "CANCELED"]


def test_a_thread_and_a_receiver_can_simulate(backend):
    def body(context):
        thread = Thread(target=simulate_cancel)
        thread.start()
        thread.join()
        seen.extend([context.stopping, context.canceled])

    def receiver(**kwargs):
        simulate_shutdown()

    SCRIPT["body"], seen = body, []
    task_started.connect(receiver)
    try:
        assert (run(backend, scripted).state, seen) == ("CANCELED", [True, True])
    finally:
        task_started.disconnect(receiver)


@only("Manual")
@pytest.mark.parametrize("simulate", [simulate_cancel, simulate_shutdown])
def test_a_simulation_needs_a_run(simulate):
    echo.enqueue(), run_all()
    with pytest.raises(RuntimeError, match=r"no task was running.*make_context"):
        simulate()
    with pytest.raises(TypeError, match="not TaskResult"):
        simulate(echo.enqueue())


# --------------------------------------------------------------------------------------- snoozed and throttled tasks


@only("real", "Manual")
@pytest.mark.parametrize("named", [{}, {"include_scheduled": True}, {"at": 3 * HOUR}])
def test_a_snoozed_task_is_left_waiting_and_keeps_its_due_time(named):
    at_once, later = snooze.enqueue(0), snooze.enqueue(3600)
    echo.using(run_after=2 * HOUR).enqueue()
    states = [result.state for result in run_all(leave_waiting=True, **named)]
    assert states == ["PENDING", "PENDING"] + ["COMPLETED"] * bool(named)
    assert RAN == ["snooze"] * 2
    assert [result.id for result in run_all(leave_waiting=True, at=0.9 * HOUR)] == [at_once.id]
    assert [result.id for result in async_to_sync(arun_all)(leave_waiting=True, at=HOUR)] == [at_once.id, later.id]


@only("real", "Manual")
def test_a_throttle_holds_back_only_its_key_even_after_a_rollback():
    push.using(priority=1).enqueue("a", 429), push.enqueue("a"), push.enqueue("b")
    run_all(leave_waiting=True, include_scheduled=True)
    assert RAN == [("a", 429), ("b", 200)]
    assert run_one(leave_waiting=True) is None
    assert run_one() is None
    assert run_one(include_scheduled=True) is not None


@only("real", "Manual")
def test_a_throttle_lasts_for_its_duration_when_time_is_moved():
    CRM.throttle(HOUR, "a")
    throttled, later = push.enqueue("a"), push.using(run_after=0.5 * HOUR).enqueue("b")
    assert run_all(at=1) == []
    assert [result.id for result in run_all(at=0.9 * HOUR)] == [later.id]
    assert run_all(at=0.9 * HOUR) == []  # each call counts from the real present
    assert [result.id for result in run_all(at=HOUR)] == [throttled.id]


@only("real", "Manual")
def test_a_throttle_that_a_task_sets_counts_from_the_simulated_time():
    push.using(run_after=HOUR).enqueue("a", 429)
    run_all(at=HOUR + timedelta(seconds=1500))
    assert RAN == [("a", 429)] * 3  # after 0, 600 and 1,200 seconds


@only("real", "Manual")
def test_no_time_passes_for_a_throttle_that_holds_no_task_or_leaves_it_waiting():
    CRM.throttle(HOUR, "a")
    run_all(include_scheduled=True)
    throttled, later = push.enqueue("a"), echo.using(run_after=2 * HOUR).enqueue()
    assert [result.id for result in run_all(leave_waiting=True, include_scheduled=True)] == [later.id]
    assert run_all(at=0.9 * HOUR) == []
    assert [result.id for result in run_all(include_scheduled=True)] == [throttled.id]


@only("real")
def test_run_now_wakes_a_task_that_was_left_waiting():
    sleeper = snooze.enqueue(3600)
    SCRIPT["body"] = lambda context: run_now(sleeper)
    scripted.enqueue()
    run_all(leave_waiting=True)
    assert RAN == ["snooze"] * 2
    assert 0.9 * HOUR < Task.objects.get(id=sleeper.id).run_at - timezone.now() <= HOUR


def test_the_error_of_an_endless_loop_names_the_option(monkeypatch):
    monkeypatch.setattr("django_dhara.testing.drain.MAX_RUNS", 3)
    with pytest.raises(RuntimeError, match="leave_waiting=True"):
        push.enqueue("a", 429), run_all(max_runs=3, include_scheduled=True)


# ------------------------------------------------------------------------------------------------------------- clocks


@only("real", "Manual")
@pytest.mark.parametrize("travel", [time_machine.travel, freezegun.freeze_time])
def test_a_moved_clock_affects_functions_and_only_the_backends_in_memory(backend, travel):
    SCRIPT["body"] = lambda context: timezone.now().year
    now, is_in_memory = timezone.now(), backend == "Manual"
    delayed, expiring = echo.using(run_after=HOUR).enqueue(), echo.using(expires=HOUR).enqueue()
    CRM.throttle(HOUR, "a")
    throttled, free, reader = push.enqueue("a"), push.enqueue("b"), scripted.enqueue()
    with travel(datetime(now.year + 2, 6, 1, tzinfo=UTC)):
        ran = {result.id: result for result in run_all(leave_waiting=True)}
    assert set(ran) == {each.id for each in (free, reader, *([delayed, throttled] if is_in_memory else [expiring]))}
    assert ran[reader.id].return_value == now.year + 2
    assert (ran[reader.id].finished_at.year == now.year + 2) == is_in_memory


@only("real")
def test_tomorrow_in_a_frozen_past_is_due():
    with time_machine.travel(datetime(2020, 1, 1, tzinfo=UTC)):
        absolute = echo.using(run_after=timezone.now() + 24 * HOUR).enqueue()
        echo.using(run_after=24 * HOUR).enqueue()
        assert [result.id for result in run_all()] == [absolute.id]


@only("real")
@pytest.mark.parametrize(("travel", "state"), [(time_machine.travel, "COMPLETED"), (freezegun.freeze_time, "PENDING")])
def test_only_freezegun_makes_a_run_time_out(backend, travel, state):
    with travel(timezone.now()) as clock:
        SCRIPT["body"] = lambda context: clock.move_to(timezone.now() + 48 * HOUR)
        assert run(backend, scripted).state == state


# --------------------------------------------------------------------------------------------------------- the manual


def examples(page, heading):
    text = (PROJECT / "docs" / page).read_text(encoding="utf-8")
    found = re.findall(r"```python\n(.*?)```", text.partition(f"## {heading}\n")[2].partition("\n## ")[0], re.DOTALL)
    assert found
    return found


class Books(list):
    def filter(self, pk__gt):
        return Books(book for book in self if book.pk > pk__gt)

    def order_by(self, field):
        return self


Book = SimpleNamespace(objects=Books(SimpleNamespace(pk=pk) for pk in (1, 2, 3)))


def index(book):
    pass


# This defines `reindex`. The doctor's tests would report its long timeout, because they see every registered task.
exec(re.sub(r"timeout=(timedelta\(.*?\)|[\d_ *]+)", "timeout=20", examples("topics/retries.md", "Long functions")[0]))


@only("real", "Manual")
@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("topics/testing.md", "Call a function directly"),
        ("topics/testing.md", "Move time"),
    ],
)
def test_the_examples_of_the_manual_run(page, heading):
    for example in examples(page, heading):
        exec(example, {**globals(), "remind": echo})
