"""Defines the reasons why a run should stop, and what happens for each reason in each place where a function can run.

`worker/runs.py` adds a reason to a run, and responds if its function is in the worker's own process. A child process is
sent the reasons of its runs, and `processes/child_reporter.py` responds there. The outcome does not depend on the
place; see `Stop`. An atomic task that has committed stays COMPLETED in any case.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from enum import Enum, StrEnum, auto
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from django_dhara.conf import Options
from django_dhara.errors import LeaseLost, TaskTimeout
from django_dhara.run import cutoff
from django_dhara.run.cutoff import CLEANUP_SECONDS, Halt

if TYPE_CHECKING:
    from django_dhara.run.state import Run


class Stop(StrEnum):
    """A reason why a function should stop, from the mildest to the most severe. A run never loses a reason."""

    #: The worker is about to stop, and gives the function time to finish. The outcome is the usual one.
    DRAINING = "draining"
    #: The task is CANCELED when the function ends. If that returns, it is COMPLETED instead, unless the function has
    #: seen the cancellation.
    CANCELED = "canceled"
    #: The database has rejected a renewal, so another worker may be running the task. No outcome is stored, whatever
    #: other reasons the run has.
    LEASE_LOST = "lease lost"
    #: The time for a drain is up. When the function has ended, the task returns to its queue without using an attempt.
    #: It is DEAD instead if it may run only once, or has reached `MAX_INTERRUPTED`.
    INTERRUPTED = "interrupted"
    #: A function in a child of its own has used up the grace period of CANCELED or LEASE_LOST, whose outcome applies.
    #: Only the child gets this reason.
    CLEANUP_OVERDUE = "cleanup overdue"
    #: The attempt has failed. That is stored without waiting for the grace period.
    TIMED_OUT = "timed out"


class Place(StrEnum):
    """Where a function runs."""

    THREAD = "thread"
    EVENT_LOOP = "event loop"
    CHILD = "child process"
    #: The child in which many `async def` suspects run together.
    SHARED_CHILD = "shared child"

    @property
    def is_in_worker(self) -> bool:
        return self in (Place.THREAD, Place.EVENT_LOOP)


class Means(Enum):
    """How a function is made to stop. In any case, it can see the reason in its context."""

    #: It goes on until it looks at its context, or gets an error from a query.
    NOTHING = auto()
    #: CancelledError is raised in it.
    RAISE = auto()
    #: The same, unless it has got one for an earlier reason, and may be cleaning up.
    RAISE_ONCE = auto()
    #: Its process is killed, as soon as its database work has been aborted.
    KILL = auto()


class Response(NamedTuple):
    means: Means
    #: If there is one, the run is cut off: its statements are aborted, and further queries raise this error, except
    #: while the function handles it or cleans up after a CancelledError. Under `Halt`, they wait to be killed instead.
    #: A child of its own is replaced after any cutoff, even if its function ends in time. Any child is killed if it
    #: does not confirm a cutoff promptly, and the other runs of a shared child are then lost. See `cutoff.py`.
    error: type[BaseException] | None
    #: How many seconds the function gets, or the option that has that number. Its timeout still applies. Afterward:
    #: - A draining run is INTERRUPTED, and an interrupted one is settled without its function. `Drain` does both. A
    #:   second signal ends the drain at once, and leaves one second for the cleanup.
    #: - A timed-out function in the worker's own process counts toward `MAX_ABANDONED` until it ends.
    #: - A child is killed. A shared child is killed once all of its runs are past their grace periods.
    grace: float | str


RESPONSES = {
    Stop.DRAINING: dict.fromkeys(Place, Response(Means.NOTHING, None, "drain_seconds")),
    Stop.CANCELED: {
        Place.THREAD: Response(Means.NOTHING, None, inf),
        Place.EVENT_LOOP: Response(Means.RAISE, None, inf),
        Place.CHILD: Response(Means.RAISE_ONCE, None, "cancel_seconds"),
        Place.SHARED_CHILD: Response(Means.RAISE_ONCE, None, inf),
    },
    Stop.LEASE_LOST: {
        Place.THREAD: Response(Means.RAISE, CancelledError, inf),
        Place.EVENT_LOOP: Response(Means.RAISE, LeaseLost, inf),
        Place.CHILD: Response(Means.RAISE_ONCE, CancelledError, "cancel_seconds"),
        Place.SHARED_CHILD: Response(Means.RAISE_ONCE, LeaseLost, CLEANUP_SECONDS),
    },
    Stop.INTERRUPTED: {
        Place.THREAD: Response(Means.RAISE, CancelledError, CLEANUP_SECONDS),
        Place.EVENT_LOOP: Response(Means.RAISE, CancelledError, CLEANUP_SECONDS),
        Place.CHILD: Response(Means.RAISE_ONCE, CancelledError, CLEANUP_SECONDS),
        Place.SHARED_CHILD: Response(Means.RAISE, CancelledError, CLEANUP_SECONDS),
    },
    Stop.CLEANUP_OVERDUE: {Place.CHILD: Response(Means.KILL, Halt, 0.0)},
    Stop.TIMED_OUT: {
        Place.THREAD: Response(Means.RAISE, CancelledError, 2.0),
        Place.EVENT_LOOP: Response(Means.RAISE, TaskTimeout, 2.0),
        Place.CHILD: Response(Means.KILL, Halt, 0.0),
        Place.SHARED_CHILD: Response(Means.RAISE, TaskTimeout, CLEANUP_SECONDS),
    },
}

_MESSAGES = {
    Stop.LEASE_LOST: "this run of task {run.claim.id} has lost its lease, and must stop",
    Stop.INTERRUPTED: "the worker is stopping",
    Stop.CLEANUP_OVERDUE: "the run of task {run.claim.id} has not finished its cleanup in time",
    Stop.TIMED_OUT: "the run of task {run.claim.id} has exceeded its timeout of {run.timeout:g} s",
}


def cause_of(reasons: frozenset[Stop]) -> Stop | None:
    """Return the most severe of a run's reasons, to which a child responds."""
    return next((reason for reason in reversed(Stop) if reason in reasons), None)


def respond(
    run: Run, reason: Stop, place: Place, raise_canceled: Callable[[Run], None], *, was_stopping: bool = False
) -> None:
    """Cut the run off, and raise CancelledError in its function, as far as the table says so.

    Args:
        raise_canceled: raises that error in this place.
        was_stopping: whether the run had an earlier reason other than a drain.
    """
    means, error, _ = RESPONSES[reason][place]
    must_raise = means is Means.RAISE or (means is Means.RAISE_ONCE and not was_stopping)
    if error is not None:
        cutoff.cut_off(run, error(_MESSAGES[reason].format(run=run)), raise_canceled if must_raise else None)
    elif must_raise:
        raise_canceled(run)


def grace_seconds(reason: Stop, place: Place, options: Options) -> float:
    grace = RESPONSES[reason][place].grace
    return float(getattr(options, grace)) if isinstance(grace, str) else grace
