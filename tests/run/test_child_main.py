"""The child's side of a child process. The test's own process plays the child, and calls its listener by hand."""

import asyncio
import signal
import sys
from asyncio import CancelledError
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from multiprocessing import Pipe
from unittest.mock import Mock

import pytest

from django_dhara import task
from django_dhara.errors import LeaseLost
from django_dhara.run import execution, interrupts
from django_dhara.run.processes.child_main import Child
from django_dhara.run.stops import Stop
from tests.support.polling import TIMEOUT, until
from tests.support.runs import a_run

KEY = ("task", 1)
CANCEL = ("state", KEY, frozenset({Stop.CANCELED}), False)
callbacks = []


@task
async def wait_forever(*args, **kwargs):
    asyncio.get_running_loop().call_soon(callbacks.pop())
    await asyncio.Event().wait()


@pytest.fixture
def pipe():
    parents_end, childs_end = Pipe()
    with parents_end, childs_end:
        yield parents_end, childs_end


@pytest.fixture
def child(pipe):
    return Child(pipe[1], gate=-1)


def call_coroutine(child):
    run = a_run()
    run.claim.function = wait_forever.module_path
    return copy_context().run(execution.run_task, run, child._call_stoppable)


def test_a_waiting_coroutine_shows_its_stack_and_can_be_canceled(child, pipe):
    def interfere():
        child._dispatch_message("stack", KEY)
        pipe[0].poll(TIMEOUT)
        child._dispatch_message(*CANCEL)

    callbacks[:] = [interfere]
    assert call_coroutine(child).error.class_path.endswith("TaskCanceled")
    kind, key, stack = pipe[0].recv()
    assert (kind, key, "in wait_forever" in stack) == ("stack", KEY, True)


def test_a_coroutine_that_is_canceled_during_its_import_does_not_start(child):
    callbacks[:] = [print]
    child._dispatch_message(*CANCEL)
    assert call_coroutine(child).error.class_path.endswith("TaskCanceled")
    assert callbacks == [print]


def test_a_checkpoint_waits_for_its_own_answer(child, pipe):
    first, second = a_run(), a_run()
    with ThreadPoolExecutor(2) as pool:
        stored = pool.submit(child.checkpoint, first, "first")
        assert pipe[0].recv() == ("checkpoint", first.key, 1, "first")
        refused = pool.submit(child.checkpoint, second, "second")
        assert pipe[0].recv() == ("checkpoint", second.key, 2, "second")
        child._dispatch_message("answer", 2, False)
        child._dispatch_message("answer", 1, True)
    assert (stored.exception(), type(refused.exception())) == (None, LeaseLost)


def call_from(module, function):
    """Call the function with a frame that seems to belong to this module."""
    return eval("function(sys._getframe())", {"__name__": module, "function": function, "sys": sys})


@pytest.mark.parametrize(
    ("module", "error"), [("shop", CancelledError), ("psycopg.waiting", interrupts.QueryInterrupted)]
)
def test_a_cancellation_is_repeated_until_it_is_safe_and_then_raised_once(monkeypatch, module, error):
    monkeypatch.setattr(signal, "pthread_kill", send := Mock())
    monkeypatch.setattr(interrupts, "MAX_POSTPONED_SECONDS", 600)
    canceler = interrupts.Canceler(lambda run: True)
    canceler.cancel(a_run())
    call_from("django.db.transaction", canceler.on_signal)
    until(lambda: send.call_count == 2)
    with pytest.raises(error):
        call_from(module, canceler.on_signal)
    canceler.on_signal(None)


@pytest.mark.parametrize("reason", [Stop.TIMED_OUT, Stop.CLEANUP_OVERDUE, Stop.LEASE_LOST, Stop.INTERRUPTED])
def test_a_child_confirms_a_cutoff_and_cancels_its_function_once_unless_it_will_be_killed(child, pipe, reason):
    child._current, child._canceler = (run := a_run()), Mock()
    run.usages.add(usage := Mock())
    for at_risk in (False, True):
        child._dispatch_message("state", run.key, frozenset({reason}), at_risk)
    until(pipe[0].poll)
    assert (pipe[0].recv(), usage.abort.called) == (("cut off", run.key, reason), True)
    may_clean_up = reason in (Stop.LEASE_LOST, Stop.INTERRUPTED)
    assert child._canceler.cancel.call_count == isinstance(run.cutoff, CancelledError) == may_clean_up
