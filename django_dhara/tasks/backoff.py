"""The type of `@task(backoff=...)`, and the policy that a plain duration stands for. `retry.py` has the others."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, TypeAlias

from django_dhara.durations import to_seconds

if TYPE_CHECKING:
    from django_dhara.tasks.results import TaskResult

#: Returns the time until the next attempt, or None for no retry.
Backoff: TypeAlias = Callable[[BaseException, "TaskResult"], float | timedelta | None]

#: The longest delay, in seconds. A larger value is rejected, because it is probably milliseconds or a timestamp.
MAX_DELAY = 31 * 24 * 3600.0


@dataclass(frozen=True, slots=True)
class Constant:
    """The fixed-delay backoff policy, created by `constant()`."""

    seconds: float | timedelta

    def __post_init__(self) -> None:
        if not 0 <= to_seconds(self.seconds) <= MAX_DELAY:
            raise ValueError(
                f"a constant backoff must be a number of seconds from 0 to {MAX_DELAY:.0f}, not {self.seconds!r}"
            )

    def __call__(self, exception: BaseException, task_result: "TaskResult") -> float:
        return to_seconds(self.seconds)
