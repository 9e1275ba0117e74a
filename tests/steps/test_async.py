"""The async forms of steps and waits."""

import asyncio
from threading import Event

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_dhara import asend
from django_dhara.errors import SoftTimeout
from django_dhara.steps.running.step_methods import _as_sync
from tests.app.models import Book, Note
from tests.app.tasks import add
from tests.support.durable_runs import ascripted, enqueue, finish, note, notes, outcome, pass_deadlines, steps, work
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.usefixtures("db")


async def write(text="written"):
    return (await Note.objects.acreate(text=str(text))).text


@pytest.mark.parametrize("form", ["astep", "aeach"])
def test_an_atomic_async_form_takes_a_plain_function_and_rolls_back_its_failure(form):
    def book(*row):
        note("booked")()
        if failures:
            raise failures.pop()

    async def body(context):
        arguments = [Book.objects, book] if form == "aeach" else [book]
        await getattr(context, form)("book", *arguments, atomic=True)

    failures, _ = [ValueError()], Book.objects.create()
    enqueue(body, ascripted), work(), pass_deadlines(), work()
    assert (notes(), failures) == (["booked"], [])


def test_a_fallback_does_not_follow_an_atomic_step_that_commits_after_its_timeout():
    has_begun, has_timed_out = Event(), Event()

    def charge():
        has_begun.set()
        assert has_timed_out.wait(TIMEOUT)
        note("card")()

    async def expire(limit):
        await asyncio.to_thread(has_begun.wait, 15)
        limit.reschedule(0)

    async def body(context):
        try:
            async with asyncio.timeout(None) as timeout:
                expiring = has_begun.is_set() or asyncio.create_task(expire(timeout))
                await context.astep("card", charge, atomic=True)
        except TimeoutError:
            has_timed_out.set()
            await expiring
            await context.astep("wallet", lambda: write("wallet"))

    result = enqueue(body, ascripted)
    work(), pass_deadlines(), work()
    assert (has_timed_out.is_set(), notes(), outcome(result)) == (True, ["card"], None)


def test_all_async_forms_replay():
    async def body(context):
        return [
            await context.astep("step", write),
            await context.aeach("each", Book.objects, lambda book: write("read")),
            await context.arun("run", add.bind(1)),
            await context.asleep("sleep", 3600),
            await context.areceive("receive"),
            await sync_to_async(context.step)("atomic", note("atomic"), atomic=True),
        ]

    Book.objects.create()
    result = enqueue(body, ascripted)
    work()
    assert async_to_sync(asend)(result, "receive", "hello") == "sent"
    pass_deadlines(), work()
    assert (outcome(result), notes()) == (["written", 1, 3, None, "hello", "atomic"], ["written", "read", "atomic"])


def test_a_synchronous_form_names_its_async_form():
    async def body(context):
        context.sleep("pause", 1)

    assert "await asleep(...)" in finish(body, ascripted, max_attempts=1)


def test_steps_cannot_run_in_parallel():
    async def body(context):
        await asyncio.gather(*(context.astep(name, write) for name in "abc"), return_exceptions=True)

    assert "'b' was started while 'a' was in progress" in finish(body, ascripted)
    assert notes() == []


def test_a_wait_may_be_inside_a_task_group():
    async def body(context):
        async with asyncio.TaskGroup() as group:
            group.create_task(context.asleep("pause", 3600))

    result = enqueue(body, ascripted)
    assert [run.outcome.verb for run in work()] == ["snooze"]
    assert steps(result) == {"pause": "OPEN"}


@pytest.mark.parametrize("kind", ["astep", "aeach"])
@pytest.mark.parametrize("error", [TimeoutError, SoftTimeout])
def test_a_timeout_stops_the_function_of_a_step_and_the_task_can_go_on(error, kind):
    async def hang(*row):
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 10)
        except asyncio.CancelledError:
            stopped.set()
            raise

    async def body(context):
        with pytest.raises(error):
            async with asyncio.timeout(0.2 if error is TimeoutError else None):
                await (context.astep("hang", hang) if kind == "astep" else context.aeach("hang", Book.objects, hang))
        return stopped.is_set()

    Book.objects.create()
    stopped, options = Event(), {"soft_timeout": 0.3} if error is SoftTimeout else {}
    result = enqueue(body, ascripted, max_attempts=1, **options)
    work()
    assert outcome(result) is True
    assert steps(result).get("hang") != "DONE"


def test_the_function_of_a_step_is_stopped_even_if_asgiref_has_not_passed_the_cancellation_on():
    """Otherwise it would keep the task's only thread, for which the next step and the end of the run would wait."""

    async def main():
        started, tasks = asyncio.Event(), []

        async def hang():
            tasks.append(asyncio.current_task()), started.set()
            await asyncio.Event().wait()

        with _as_sync(hang) as call:
            thread = asyncio.ensure_future(sync_to_async(call)())
            await started.wait()
        was_stopped = tasks[0].cancelling()
        tasks[0].cancel(), await asyncio.wait([thread])
        return was_stopped

    assert asyncio.run(main())
