"""How many tasks a worker claims: those that can run at once and a few more, none while functions are long, many while
they are short."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from django_dhara.lifecycle.suspicion import REPEATED
from django_dhara.run.executors import BRIEF_THREADS
from django_dhara.tasks import registry

#: Prefetched tasks should start within this many seconds. More would only keep them from other workers.
AHEAD_SECONDS = 0.05
#: The arguments of prefetched tasks should fit into this many bytes.
AHEAD_BYTES = 32_000_000
#: Functions shorter than this many seconds do not wait for anything.
BRIEF_SECONDS = 0.001
#: The weight of the newest run in the moving average.
_WEIGHT = 0.05
#: The same for all runs of a large claim together. In each claim some runs are held up by the control loop, which would
#: otherwise make the next one small.
_CLAIM_WEIGHT = 4.0
#: The assumed duration of unknown functions, in seconds. It is long, so that the first claim takes no more than can
#: start at once.
_UNKNOWN_MEAN = 1.0


class Demand(NamedTuple):
    """What to claim."""

    limit: int
    #: How many of them may have a lost run.
    suspects: int
    #: Paths of functions that this process does not know, or has no room for.
    left_out: list[str]
    #: The kinds of tasks that may be claimed: "plain", "async", "suspect", "repeated suspect".
    kinds: frozenset[str]
    #: The highest level of suspicion among the tasks with a lost run.
    suspicion: int = REPEATED


class Load(NamedTuple):
    """What a worker holds: running functions, tasks that wait for a thread, ended runs that are not settled yet,
    overdue functions that do not end, and signals whose receivers were not called yet."""

    running: int
    waiting: int
    ended: int
    abandoned: int
    receivers: int


class Prefetch:
    """Claims enough for `slots` runs, and as many more as they complete in `AHEAD_SECONDS`.

    Args:
        slots: how many functions run at once.
        limit: the largest prefetch.
    """

    def __init__(self, slots: int, limit: int) -> None:
        self.slots, self.limit = slots, limit
        self._mean = _UNKNOWN_MEAN
        self._most, self._weight = limit, _WEIGHT

    @property
    def is_brief(self) -> bool:
        """Are functions shorter than the time to pass them from thread to thread?"""
        return self._mean < BRIEF_SECONDS

    @property
    def prefetch(self) -> int:
        work = (min(self.slots, BRIEF_THREADS) if self.is_brief else self.slots) * AHEAD_SECONDS
        return self._most if work > self._mean * self._most else int(work / max(self._mean, 1e-6))

    @property
    def has_room_soon(self) -> bool:
        """If there is no room, will there be in a moment? Should that be wrong, waiting tasks lead to `stalled`."""
        return self.is_brief and self.prefetch > 0

    def brought(self, tasks: int, size: int) -> None:
        """Record a claim of so many tasks, whose arguments have `size` bytes together."""
        if size:
            self._most = min(self.limit, AHEAD_BYTES * tasks // size)
            self._weight = min(_WEIGHT, _CLAIM_WEIGHT / tasks)

    def ended(self, seconds: float) -> None:
        """Record that a function took `seconds`."""
        self._mean += (seconds - self._mean) * self._weight

    def stalled(self) -> None:
        """Nothing has started for a while, so the running functions must be long."""
        self._mean = max(self._mean, _UNKNOWN_MEAN)

    @property
    def enough(self) -> int:
        """With more tasks than this nothing is claimed, until half of the prefetch is used."""
        return self.slots + self.prefetch // 2

    def room(self, held: int) -> int:
        """How many more to claim if `held` tasks run or wait here."""
        if held > self.enough:
            return 0
        return max(self.slots + self.prefetch - held, 0)


class KindShare:
    """How many tasks to claim from queues with plain functions and coroutines, which have separate room.

    The answer fits if the next claim has the same mix as the last ones. Tasks that do not fit wait, and return to the
    queue after a moment.
    """

    def __init__(self) -> None:
        #: The share of coroutines among the tasks claimed lately; None: nothing was claimed yet.
        self._share: float | None = None

    def brought(self, coroutines: int, total: int) -> None:
        """Record a claim of `total` tasks."""
        if total:
            share = coroutines / total
            self._share = share if self._share is None else (self._share + share) / 2

    def choose(self, plain: int, coroutines: int) -> tuple[int, Collection[str], frozenset[str]]:
        """How many to claim if there is room for this many of each kind, which functions to leave out, and the kinds
        that remain. If only one kind has room, the other is left out."""
        if not registry.async_paths:
            return plain, (), frozenset({"plain"})
        if not registry.plain_paths or not plain:
            return coroutines, registry.plain_paths, frozenset({"async"})
        if not coroutines:
            return plain, registry.async_paths, frozenset({"plain"})
        return self.fitting(plain, coroutines), (), frozenset({"plain", "async"})

    def fitting(self, plain: int, coroutines: int) -> int:
        """How many to claim if there is room for this many of each kind."""
        if self._share is None:
            return min(plain, coroutines)
        # A share below one in a thousand counts as none, so that a queue whose mix has changed soon gets its full
        # limit.
        fits = [plain / (1 - self._share)] if self._share < 0.999 else []
        fits += [coroutines / self._share] if self._share > 0.001 else []
        return int(min(fits))
