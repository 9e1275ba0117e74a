"""The interface through which `drain` reads and changes tasks. `rows.py` and `memory.py` implement it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol
from uuid import UUID

from django_dhara.run.steps import FOREVER

if TYPE_CHECKING:
    from django_dhara.lifecycle import Claim
    from django_dhara.results import TaskResult
    from django_dhara.run.state import Run
    from django_dhara.states import Outcome, State, StepKind

#: A task is *parked* if it is in a wait without a timeout, and so is not due within this time. With `leave_waiting`, a
#: task in any wait is parked. Simulated time does not pass for a parked task.
NEVER = timedelta(seconds=FOREVER / 2)


class Plan(NamedTuple):
    """The options of one call of `run_all()`. `horizon` is how far into the future to simulate time."""

    horizon: timedelta = timedelta(0)
    leave_waiting: bool = False
    messages: Mapping[str, Any] | None = None
    skip_sleeps: bool = False
    replay: bool = False


class Store(Protocol):
    """The interface to the task storage, which is either the database or a list in memory."""

    def claim(self, worker: UUID, unknown: Collection[str]) -> Claim | None:
        """Claim one ready task (pending -> running), or return None."""

    def settle(self, run: Run, outcome: Outcome) -> State | None:
        """Record the outcome of a run, and return the new state. Returns None if the run no longer owns the task."""

    def request_cancel(self, run: Run) -> None:
        """Record a cancellation request for the running task, as `cancel()` does."""

    def set_aside(self, id_: UUID) -> None:
        """Temporarily hide a waiting task, so that it is not claimed and `next_due` ignores it."""

    def put_back(self) -> None:
        """Undo `set_aside` for all tasks."""

    def follow(self, run: Run) -> None:
        """Enqueue or release the tasks that depend on a finished task, unless `settle` has already done so."""

    def execute(self, run: Run) -> Outcome:
        """Run a synchronous function to completion."""

    def report(self, run: Run, progress: str | None, checkpoint: str | None) -> None: ...

    def now(self) -> datetime: ...

    def next_due(self, after: datetime, unknown: Collection[str]) -> timedelta | None:
        """Return the time until the next task is due, or None. Due times up to `after` and parked tasks are ignored."""

    def shift(self, back: timedelta) -> None:
        """Simulate the passing of time: move back the due times of tasks, and the deadlines of their waits."""

    def unshift(self, forth: timedelta) -> None:
        """Undo `shift` for tasks that are still waiting."""

    def open_waits(self, kind: StepKind) -> list[tuple[UUID, str, bool]]:
        """Return the task and name of each open wait, and whether it has a deadline. The next to end comes first."""

    def end_wait(self, task: UUID, kind: StepKind, name: str) -> None:
        """Move the deadline of a wait to the present, and make its task due."""

    def result(self, id_: UUID) -> TaskResult: ...
