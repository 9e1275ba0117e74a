"""How many tasks a worker claims: enough to fill its slots, plus a prefetch. The prefetch is zero while functions are
slow, and large while they are fast."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from django_dhara.lifecycle.suspicion import REPEATED
from django_dhara.run.executors import BRIEF_THREADS
from django_dhara.tasks import registry

#: Prefetched tasks should start within this many seconds. Prefetching more would only withhold tasks from other
#: workers.
PREFETCH_SECONDS = 0.05
#: The arguments of prefetched tasks should fit into this many bytes.
PREFETCH_BYTES = 32_000_000
#: Functions that take less than this many seconds are assumed not to block on I/O.
BRIEF_SECONDS = 0.001
#: The weight of the newest run in the moving average.
_WEIGHT = 0.05
#: The maximum combined weight of all runs of one claim. The control loop delays a few runs of each claim, and without
#: this cap they would shrink the next claim.
_CLAIM_WEIGHT = 4.0
#: The duration assumed before any run has been measured, in seconds. It is long, so that the first claim takes no more
#: than can start at once.
_UNKNOWN_MEAN = 1.0


class Demand(NamedTuple):
    """How many tasks the next claim asks for, and of which kinds."""

    limit: int
    #: How many of the claimed tasks may be suspects, that is, have a lost run.
    suspects: int
    #: Paths of functions that this process cannot import, or has no capacity for.
    left_out: list[str]
    #: The kinds of tasks that may be claimed: "plain", "async", "suspect", "repeated suspect".
    kinds: frozenset[str]
    #: The highest suspicion level that a claimed suspect may have.
    suspicion: int = REPEATED


class Load(NamedTuple):
    """A worker's counts of running functions, tasks waiting for a thread, ended runs that are not settled yet,
    timed-out functions that are still running, and signals waiting for their receivers."""

    running: int
    waiting: int
    ended: int
    abandoned: int
    receivers: int


class Prefetch:
    """Sizes claims: enough tasks to fill the slots, plus as many as the slots complete in `PREFETCH_SECONDS`.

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
        """Whether running a function takes less time, on average, than passing it to another thread."""
        return self._mean < BRIEF_SECONDS

    @property
    def prefetch(self) -> int:
        work = (min(self.slots, BRIEF_THREADS) if self.is_brief else self.slots) * PREFETCH_SECONDS
        return self._most if work > self._mean * self._most else int(work / max(self._mean, 1e-6))

    @property
    def has_room_soon(self) -> bool:
        """Whether capacity is expected to free up in a moment. If it doesn't, waiting tasks trigger `stalled`."""
        return self.is_brief and self.prefetch > 0

    def brought(self, tasks: int, size: int) -> None:
        """Record that a claim returned `tasks` tasks, whose arguments total `size` bytes."""
        if size:
            self._most = min(self.limit, PREFETCH_BYTES * tasks // size)
            self._weight = min(_WEIGHT, _CLAIM_WEIGHT / tasks)

    def ended(self, seconds: float) -> None:
        """Record that a function took `seconds`."""
        self._mean += (seconds - self._mean) * self._weight

    def stalled(self) -> None:
        """Record that no task has started for a while, which means that the running functions are slow."""
        self._mean = max(self._mean, _UNKNOWN_MEAN)

    @property
    def enough(self) -> int:
        """The worker claims nothing while it holds more tasks than this, that is, until half the prefetch is used."""
        return self.slots + self.prefetch // 2

    def room(self, held: int) -> int:
        """Return how many more tasks to claim when `held` tasks are running or waiting in this worker."""
        if held > self.enough:
            return 0
        return max(self.slots + self.prefetch - held, 0)


class MixedClaimSizer:
    """Sizes claims for queues that mix plain and async functions, which have separate capacity.

    It assumes that the next claim has the same mix as recent ones. Tasks that do not fit wait briefly, and are then
    requeued.
    """

    def __init__(self) -> None:
        #: The share of coroutines among recently claimed tasks, or None if nothing has been claimed yet.
        self._share: float | None = None

    def brought(self, coroutines: int, total: int) -> None:
        """Record a claim of `total` tasks."""
        if total:
            share = coroutines / total
            self._share = share if self._share is None else (self._share + share) / 2

    def choose(self, plain: int, coroutines: int) -> tuple[int, Collection[str], frozenset[str]]:
        """Given the free capacity for each kind, return how many tasks to claim, which functions to exclude, and the
        kinds that remain. If only one kind has capacity, the other is excluded."""
        if not registry.async_paths:
            return plain, (), frozenset({"plain"})
        if not registry.plain_paths or not plain:
            return coroutines, registry.plain_paths, frozenset({"async"})
        if not coroutines:
            return plain, registry.async_paths, frozenset({"plain"})
        return self.fitting(plain, coroutines), (), frozenset({"plain", "async"})

    def fitting(self, plain: int, coroutines: int) -> int:
        """Return how many tasks to claim, given the free capacity for each kind."""
        if self._share is None:
            return min(plain, coroutines)
        # A share below 0.1% counts as zero, so that claims soon return to full size after the mix has changed.
        fits = [plain / (1 - self._share)] if self._share < 0.999 else []
        fits += [coroutines / self._share] if self._share > 0.001 else []
        return int(min(fits))
