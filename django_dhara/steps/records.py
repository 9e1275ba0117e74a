"""A stored step, and the interface through which a run reads and writes its steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple, Protocol

from django_dhara.errors import PayloadError, StepError
from django_dhara.states import StepKind, StepState

if TYPE_CHECKING:
    from django_dhara.limits.batch_tokens import Grant
    from django_dhara.results import TaskResult
    from django_dhara.tasks import Call
    from django_dhara.tasks.limits import Rate

#: The maximum number of steps of one task, and the maximum total size of their values. Each run loads them all.
MAX_STEPS, MAX_BYTES = 10_000, 10_000_000
MAX_NAME_LENGTH = 200

#: The type note of a call that has no copy of its results; see `Record.borrows_results`.
BORROWED = '"borrowed"'


class SecondsUntil(float):
    """The length of a wait that the function has given as a datetime."""

    end: datetime


@dataclass(slots=True)  # each run creates all of them, which would take four times as long if they were frozen
class Record:
    """A stored step. `value`, `types` and `tasks` are JSON text; see the model `Step`.

    In a sleep, and in a wait for a message that has not arrived, `types` is the time that the function has asked for.
    """

    kind: StepKind
    name: str
    state: StepState
    value: str | None = None
    types: str | None = None
    tasks: str | None = None
    #: The seconds from when the record was read until its deadline, or None if it has no deadline.
    seconds_left: float | None = None
    #: The run that last changed the step, if the record was read from a store.
    lease: int = field(default=0, compare=False)

    @property
    def size(self) -> int:
        return len(f"{self.value or ''}{self.types or ''}{self.tasks or ''}".encode())

    @property
    def is_open(self) -> bool:
        """Whether the function has yet to get the step's value or failure."""
        return self.state in (StepState.OPEN, StepState.SENT)

    @property
    def borrows_results(self) -> bool:
        """Whether each run reads the results from the called tasks, which are then kept until the caller completes.

        That way, no copy remains when a task with `erase=True` is erased.
        """
        return self.kind is StepKind.CALL and self.types == BORROWED

    @property
    def is_due(self) -> bool:
        return self.seconds_left is not None and self.seconds_left <= 0


class CalledTask(NamedTuple):
    """The function and the encoded arguments of a task that a step has called."""

    function: str
    payload: str
    is_corrected: bool = False


class StepStore(Protocol):
    """The steps of one task, as seen by one run. Each write raises LeaseLost if the run no longer owns the task."""

    #: Whether the task's queue, function or one of its limits was paused at the latest write or `check_pause()`.
    is_paused: bool

    def atomic(self) -> AbstractContextManager[object]:
        """Return a context manager in which the function's writes commit together with those of the store."""

    def load(self) -> list[Record]:
        """Return all steps, except for messages that the task has not asked for yet."""

    def read(self, kind: StepKind, name: str) -> Record | None:
        """Return the current state of one step."""

    def insert(self, record: Record, *, seconds: float = 0.0) -> bool:
        """Store a step that started `seconds` ago. Return False if it exists already."""

    def update(self, old: Record, new: Record) -> bool:
        """Change a step's state and value. Return False if they are no longer those of `old`."""

    def start_calls(self, name: str, calls: Sequence[Call]) -> list[str]:
        """Enqueue the calls of a step, link them to it, and return their ids. Call this inside `atomic()`."""

    def read_calls(self, name: str, ids: Sequence[str]) -> list[TaskResult | str] | None:
        """Return None if a called task has not ended. Otherwise, return each one's result, or why it has none."""

    def read_arguments(self, name: str, ids: Sequence[str]) -> list[CalledTask | None]:
        """Return the called tasks of a step in order, with None for one that was pruned or erased."""

    def release_calls(self, name: str) -> None:
        """Allow the called tasks of a step to be pruned. Call this inside `atomic()`."""

    def reset_budgets(self) -> bool:
        """Set the task's counts of failed, lost and interrupted runs to zero. Return False if that was not possible."""

    def check_pause(self) -> None:
        """Update `is_paused` without a write."""

    def take_tokens(self, rate: Rate, key: str, most: int, *, prepaid: int) -> Grant:
        """Take a rate's tokens for at most this many rows, without waiting; see `limits/batch_tokens.py`."""

    def return_tokens(self, key: str, count: int) -> None:
        """Return the tokens that a batch has not used."""


def check_name(name: object) -> str:
    """Return the name of a step or a message.

    Raises:
        StepError: the name cannot be stored.
    """
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH or not name.isprintable():
        raise StepError(
            f"The name of a step or message must be printable text of 1 to {MAX_NAME_LENGTH} characters, "
            f"not {name!r:.250}."
        )
    return str.__str__(name)  # the value of an enum member, not its name


@contextmanager
def explained_errors(name: str, problem: str) -> Iterator[None]:
    """Turn an error about a value into a StepError. A retry would only repeat the step's effects, and fail again."""
    try:
        yield
    except PayloadError as error:
        raise StepError(f"The value of {name!r} {problem}. {error}") from error


def display_name(row_name: str) -> str:
    """Return the name of a row as people read and type it. The names of some failures contain a no-break space."""
    return row_name.replace("\N{NO-BREAK SPACE}", " ")


class Attempt(NamedTuple):
    """The values of `context.attempt`, `context.failures` and `context.is_last_attempt`."""

    number: int
    failures: int
    is_last: bool
