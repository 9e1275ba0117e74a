"""The table of runs stays consistent, in whatever order things happen to a run."""

from contextlib import closing
from dataclasses import replace
from itertools import product
from math import inf
from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.run import execution
from django_dhara.run.host import background
from django_dhara.run.threads.executors import PlainExecutor
from django_dhara.states import Completed, Error, Failed
from django_dhara.worker.claims import ClaimCoordinator
from django_dhara.worker.runs import NEXT_PHASES, WITH_LEASE, WITH_SLOT, ClaimedRuns, IllegalTransition, Phase
from tests.support.rows import WORKER, a_task
from tests.support.verbs import claim

FAILED = Failed(Error("", "", "", ""), 0)
EVENTS = (
    "import",
    "start",
    "finish",
    "collect",
    "check",
    "lose",
    "suspend",
    "resume",
    "interrupt",
    "release",
    "settle",
)


class ManualExecutor(PlainExecutor):
    def time_out(self, run):
        return False


@pytest.fixture
def runs(monkeypatch):
    monkeypatch.setattr("django_dhara.worker.dispatcher.ThreadExecutor", ManualExecutor)
    monkeypatch.setattr(background, "start", lambda call: call())
    monkeypatch.setattr(execution, "time_out", lambda run, place: (FAILED, TimeoutError()))
    monkeypatch.setattr(execution, "interrupt", lambda run: FAILED)
    backend, waker = task_backends["default"], Mock(handles_signals=False, is_asleep=False, wake=lambda: None)
    with closing(ClaimedRuns(WORKER, backend, backend.settings, Mock(), waker=waker, fail=pytest.fail)) as runs:
        yield runs


def happen(runs, run, event, written):
    match event:
        case "import":  # a function that turns out to be `async def` waits again, for the event loop
            run.picked = 0.0
        case "start" if runs.dispatcher._plain.take_back():
            run.picked = run.started = 0.0
        case "finish" if run.started is not None and run.outcome is None:
            run.outcome = Completed("null")
            runs._on_ended(run)
        case "collect" | "suspend" | "resume" | "interrupt" | "release":
            getattr(runs, event.replace("collect", "collect_ended_runs"))()
        case "check":
            runs.check(inf)
        case "lose" if run in runs.runs:
            runs.lose(run)
        case "settle" if run in runs.endings:
            written.append(runs.forget(run).outcome)


def test_a_run_gets_one_outcome_unless_it_loses_its_lease_and_always_frees_its_slot(runs, execute):
    [claimed], seen = claim(execute, a_task(), WORKER), {phase: set() for phase in Phase}
    for events in product(EVENTS, repeat=4):
        runs.take([replace(claimed)], inf)
        [run], written = runs.runs, []
        for event in (*events, "resume", "start", "finish", "collect", "settle"):
            before = runs.phase_of(run)
            happen(runs, run, event, written)
            phase = runs.phase_of(run)
            seen[before] |= {phase} - {before}
            expected = (phase in WITH_SLOT, phase in WITH_LEASE, phase is Phase.ENDED)
            assert (runs.running, run in runs.runs, run in runs.endings) == expected, events
        assert (phase, len(written), runs.abandoned) == (Phase.DONE, 0 if run.lost else 1, 0), events
        assert not (run.abandoned and Completed("null") in written), events
    assert seen == NEXT_PHASES


def test_an_unhealthy_worker_hands_back_its_prefetched_tasks(runs, execute):
    runs.take(claim(execute, a_task(), WORKER), inf)
    claims = ClaimCoordinator(WORKER, Mock(), task_backends["default"].settings, runs, Mock(), Mock())
    claims.set_health(is_healthy=False)
    assert [ending.outcome.verb for ending in runs.endings.values()] == ["hand back"]


def test_a_run_without_an_outcome_cannot_be_settled(runs, execute):
    runs.take(claim(execute, a_task(), WORKER), inf)
    with pytest.raises(IllegalTransition, match="from active to done"):
        runs.forget(*runs.runs)
    assert (runs.running, len(runs.runs)) == (1, 1)
