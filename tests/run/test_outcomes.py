"""The outcome of a run whose function has raised an exception."""

from asyncio import CancelledError, Event
from math import inf, nan
from weakref import WeakSet

import pytest

from django_dhara.errors import Retry, Snooze
from django_dhara.retry import FALLBACK_DELAY
from django_dhara.run.execution import outcome_for_exception
from django_dhara.run.stops import Stop
from django_dhara.tasks.options import MAX_DELAY
from tests.support.runs import a_run


@pytest.mark.parametrize("cls", [Retry, Snooze])
def test_a_requested_delay_is_capped_and_an_invalid_one_is_replaced(cls):
    def delay_for(value):
        error = cls(1)
        error.delay = value
        return outcome_for_exception(a_run(), error).delay

    assert [delay_for(value) for value in (0, 0.5, inf)] == [0, 0.5, MAX_DELAY.total_seconds()]
    assert {delay_for(value) for value in (-0.001, -inf, nan, None, "soon")} == {FALLBACK_DELAY}


@pytest.mark.parametrize(
    ("cls", "abandoned", "verb"),
    [(CancelledError, True, "interrupt"), (CancelledError, False, "fail"), (ValueError, True, "fail")],
)
def test_a_run_counts_as_interrupted_only_if_the_worker_has_stopped_it(cls, abandoned, verb):
    assert outcome_for_exception(a_run(stop_reasons={Stop.TIMED_OUT} if abandoned else set()), cls()).verb == verb


@pytest.mark.parametrize(("cls", "is_kept"), [(MemoryError, False), (ValueError, True)])
def test_local_variables_are_freed_at_once_if_the_memory_has_run_out(cls, is_kept):
    """Otherwise they are kept for the receivers of signals, such as an error tracker."""
    alive = WeakSet()

    def function():
        hoard = Event()
        alive.add(hoard)
        raise cls

    run = a_run()
    try:
        function()
    except cls as error:
        outcome = outcome_for_exception(run, error)
    assert bool(alive) == is_kept
    assert "in function" in outcome.error.traceback
