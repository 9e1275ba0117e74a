"""Durable tasks in tests: the steps of a simulated run, the answers to its waits, and `steps_of()`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_dhara.compat import task_backends
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.errors import LeaseLost, StepError, TaskFailed, WaitTimeout
from django_dhara.models import Step
from django_dhara.results import TaskResult
from django_dhara.states import StepKind, StepState
from django_dhara.steps.failures import is_failure, step_name
from django_dhara.steps.messages import send
from django_dhara.steps.records import Record, SecondsUntil, check_name
from django_dhara.steps.running.steps import Steps
from django_dhara.testing.backends import MemoryBackend

if TYPE_CHECKING:
    from django_dhara.run.state import Run
    from django_dhara.steps.records import StepStore
    from django_dhara.steps.running.decision import Block
    from django_dhara.testing.drain import Store

#: Each replay goes through all earlier steps. So unless the test asks for all replays, a task with more steps than this
#: is only replayed each time their number has doubled.
ALWAYS_REPLAYED = 64


def steps_of(result: TaskResult, /) -> dict[str, Any]:
    """Return the values of a task's finished steps and waits by name, in the order in which they began.

    The values are in their stored form, in which a UUID is text and a model instance is its primary key. A sleep has
    None, `each()` has its number of rows, and `run()` always has a list. A wait that timed out has the class
    `WaitTimeout`, and a failed `run()` has `TaskFailed`. A step whose function has raised an exception is left out.
    """
    if not isinstance(result, TaskResult):
        raise TypeError(f"steps_of() takes the result of a task, not {result!r}.")
    backend: Any = task_backends[result.backend]
    if isinstance(backend, MemoryBackend):
        return finished_values([step.record for step in backend.memory.find(result.id).steps.values()])
    with explain_setup_errors(database := backend.settings.database):
        rows = list(Step.objects.using(database).filter(task_id=result.id).order_by("started_at"))
    return finished_values([Record(StepKind(row.kind), row.name, StepState(row.state), row.value) for row in rows])


def finished_values(records: list[Record]) -> dict[str, Any]:
    finished = (record for record in records if record.state not in (StepState.OPEN, StepState.SENT))
    return {step_name(record.name): _value(record) for record in finished if not is_failure(record)}


def _value(record: Record) -> Any:
    if record.state is not StepState.DONE:
        return WaitTimeout if record.state is StepState.TIMED_OUT else TaskFailed
    value = json.loads(record.value or "null")
    return value["done"] if record.kind is StepKind.EACH else value


def check_by_name(values: Mapping[str, Any] | None, option: str) -> dict[str, Any]:
    """Return the values of an option such as `messages`.

    Raises:
        TypeError, ValueError: they are not a mapping with valid names.
    """
    if not isinstance(values, Mapping | None):
        raise TypeError(f'{option} must map names to values, as in {{"paid": True}}, not {values!r}.')
    try:
        return {check_name(name): value for name, value in (values or {}).items()}
    except StepError as error:
        raise ValueError(str(error)) from None


def is_timeout(answer: object) -> bool:
    return answer is WaitTimeout or isinstance(answer, WaitTimeout)


class SimulatedSteps(Steps):
    """The steps of a run in a test."""

    def __init__(self, run: Run, store: StepStore, *, replay: bool | None = False) -> None:
        super().__init__(run, store, interrupts=replay is not False)
        self._limits_replays = replay is None
        #: The names of all steps that the function has asked for, in order.
        self.requested: dict[str, None] = {}
        #: Called after each change to a step has been committed.
        self.on_committed: Callable[[], None] = lambda: None
        #: How many seconds Python's clock is behind the test's time, and the ends that new waits have asked for.
        self.clock_lag = 0.0
        self.asked_ends: dict[tuple[UUID, str], datetime] = {}

    def time_left(self, name: str, seconds: float | None) -> float | None:
        """A fixed datetime has come closer, but `now() + timedelta(...)` has not. Only a replay tells them apart."""
        if not (self.clock_lag and isinstance(seconds, SecondsUntil)):
            return seconds
        if (key := (self.run.claim.id, name)) not in self.asked_ends:
            self.asked_ends[key] = seconds.end
            self.suspend(0.0, name)
        return max(seconds - self.clock_lag, 0.0) if self.asked_ends.pop(key) == seconds.end else seconds

    def entered(self, kind: StepKind, name: str) -> Block[Record | None]:
        self.requested[name] = None
        return super().entered(kind, name)

    def replay_if_simple(self, kind: StepKind, name: str) -> Record | None:
        self.requested[name] = None
        return super().replay_if_simple(kind, name)

    def insert(self, record: Record, **options: Any) -> None:
        self._check_not_interrupted(record)
        super().insert(record, **options)

    def update(self, old: Record, new: Record) -> None:
        self._check_not_interrupted(new)
        super().update(old, new)

    def _check_not_interrupted(self, record: Record) -> None:
        """Store nothing after a simulated interruption, because a real worker would have exited."""
        if self.run.lost:
            raise LeaseLost(f"this run of task {self.run.claim.id} was interrupted; {record.name!r} was not stored")

    def committed(self, record: Record, **options: Any) -> None:
        self.on_committed()
        if self._limits_replays and len(self.records) > ALWAYS_REPLAYED and len(self.records).bit_count() > 1:
            options["may_interrupt"] = False
        super().committed(record, **options)


class Answers:
    """Ends the waits of tasks, as the options `messages` and `skip_sleeps` of `run_all()` ask.

    Each wait is answered only once, because its task may never get to that step again.
    """

    def __init__(self, store: Store, alias: str, messages: Mapping[str, Any] | None, *, skip_sleeps: bool) -> None:
        self._store, self._alias, self._skips_sleeps = store, alias, skip_sleeps
        self._messages = check_by_name(messages, "messages")
        self._answered: set[tuple[UUID, str]] = set()

    def deliver_message(self) -> UUID | None:
        """Answer the next task that waits for one of the messages, and return its id."""
        for task, name, has_deadline in self._store.open_waits(StepKind.MESSAGE) if self._messages else ():
            if name in self._messages and (task, name) not in self._answered:
                self._answered.add((task, name))
                if not is_timeout(self._messages[name]):
                    send(task, name, self._messages[name], backend=self._alias)
                elif has_deadline:
                    self._store.end_wait(task, StepKind.MESSAGE, name)
                else:
                    raise ValueError(f"The wait for {name!r} cannot time out, because it has no timeout.")
                return task
        return None

    def skip_sleep(self) -> bool:
        """End the sleep that would end next. Return False if there is none."""
        for task, name, _ in self._store.open_waits(StepKind.SLEEP) if self._skips_sleeps else ():
            if (task, name) not in self._answered:
                self._answered.add((task, name))
                self._store.end_wait(task, StepKind.SLEEP, name)
                return True
        return False
