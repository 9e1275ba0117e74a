"""The outcome of a run whose function has raised an exception."""

from asyncio import CancelledError
from math import inf, nan

import pytest

from django_dhara.errors import Retry, Snooze
from django_dhara.retry import FALLBACK_DELAY
from django_dhara.run.execution import outcome_for_exception
from django_dhara.tasks.options import MAX_DELAY
from tests.support.runs import a_run


@pytest.mark.parametrize("cls", [Retry, Snooze])
def test_a_requested_delay_is_capped_and_an_invalid_one_is_replaced(cls):
    def delay_for(value):
        error = cls()
        error.delay = value
        return outcome_for_exception(a_run(), error).delay

    assert [delay_for(value) for value in (0, 0.5, inf)] == [0, 0.5, MAX_DELAY.total_seconds()]
    assert {delay_for(value) for value in (-0.001, -inf, nan, None, "soon")} == {FALLBACK_DELAY}


@pytest.mark.parametrize(
    ("cls", "abandoned", "verb"),
    [(CancelledError, True, "interrupt"), (CancelledError, False, "fail"), (ValueError, True, "fail")],
)
def test_a_run_counts_as_interrupted_only_if_the_worker_has_stopped_it(cls, abandoned, verb):
    assert outcome_for_exception(a_run(abandoned=abandoned), cls()).verb == verb
