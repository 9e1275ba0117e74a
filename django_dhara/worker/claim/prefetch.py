"""Decides how many tasks a worker claims: enough to fill its slots, plus some that are prefetched.

Nothing is prefetched while functions are slow, and many tasks are prefetched while they are fast.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from time import monotonic
from typing import NamedTuple

from django_dhara.lifecycle.suspicion import REPEATED
from django_dhara.run.threads.executors import BRIEF_THREADS
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

#: Prefetched tasks should start within this many seconds. Prefetching more would only withhold tasks from other
#: workers.
PREFETCH_SECONDS = 0.05
#: A claim costs as much as several short tasks. So if functions take less than `SHORT_SECONDS`, tasks are prefetched
#: for longer. Child processes need more still, because their batches count as prefetched.
SHORT_SECONDS, SHORT_PREFETCH_SECONDS, CHILD_PREFETCH_SECONDS = 0.025, 0.1, 0.18
#: Slower functions also get `SHORT_PREFETCH_SECONDS` if at least this many runs end each second. Short functions look
#: slow when their threads wait for the GIL, and smaller claims would then cost the worker even more.
BUSY_RUNS_PER_SECOND = 200
#: The arguments of prefetched tasks should fit into this many bytes.
PREFETCH_BYTES = 32_000_000
#: Functions that take less than this many seconds are assumed not to block on I/O.
BRIEF_SECONDS = 0.001
#: The weight of the newest run in the moving average of run durations.
_WEIGHT = 0.05
#: The maximum weight that the runs of a single claim can have in the average duration. A few runs in each claim appear
#: slow only because the control loop delays them. Without this cap, they would make the next claim too small.
_CLAIM_WEIGHT = 4.0
#: The duration assumed before any run has been measured, in seconds. It is long, so that the first claim only takes as
#: many tasks as can start immediately.
_UNKNOWN_MEAN = 1.0
#: How long the worker skips the tasks of a function that it could not import.
UNKNOWN_SECONDS = 60.0


class Demand(NamedTuple):
    """How many tasks the next claim requests, and of which kinds."""

    limit: int
    #: How many of the claimed tasks may be suspects (tasks that may have killed a previous worker).
    suspects: int
    #: The paths of the functions to exclude, because this process cannot import them or has no capacity for them.
    left_out: list[str]
    #: The kinds of tasks that may be claimed: "plain", "async", "suspect", "repeated suspect", "shared suspect".
    kinds: frozenset[str]
    #: The highest suspicion level to accept. The level shows how likely a task is to have crashed a worker.
    suspicion: int = REPEATED
    #: The functions whose suspects are accepted even so, if they may share a child process.
    sharing: Collection[str] = ()
    #: The paths in `left_out` that this process cannot import.
    unknown: Sequence[str] = ()

    @property
    def lacks_capacity(self) -> bool:
        """Whether functions are excluded that this process has."""
        return len(self.left_out) > len(self.unknown)


class Load(NamedTuple):
    """A worker's current load.

    It counts running functions, tasks waiting for a thread, ended runs that are not settled yet, timed-out functions
    that are still running, and signals waiting to be sent.
    """

    running: int
    waiting: int
    ended: int
    abandoned: int
    receivers: int


class Prefetch:
    """Computes the claim size: enough tasks to fill the slots, plus as many as can finish in `PREFETCH_SECONDS`.

    Args:
        slots: how many functions run at once.
        limit: the maximum number of tasks to prefetch.
        in_children: whether the functions run in child processes.
    """

    def __init__(self, slots: int, limit: int, *, in_children: bool = False) -> None:
        self.slots, self.limit, self._in_children = slots, limit, in_children
        self._mean_seconds = _UNKNOWN_MEAN
        self._max_prefetch, self._weight = limit, _WEIGHT
        #: How many more runs must end before tasks are prefetched again; see `record_idle()`.
        self._runs_to_observe = 0

    @property
    def is_brief(self) -> bool:
        """Whether running a function takes less time, on average, than passing it to another thread."""
        return self._mean_seconds < BRIEF_SECONDS

    @property
    def runs_per_second(self) -> float:
        """An estimate of how many runs end each second while all slots are busy."""
        slots = min(self.slots, BRIEF_THREADS) if self.is_brief and not self._in_children else self.slots
        return slots / max(self._mean_seconds, 1e-6)

    @property
    def prefetch(self) -> int:
        if self._runs_to_observe > 0:
            return 0
        seconds = CHILD_PREFETCH_SECONDS if self._in_children else SHORT_PREFETCH_SECONDS
        if self._mean_seconds >= SHORT_SECONDS:
            seconds = SHORT_PREFETCH_SECONDS if self.runs_per_second >= BUSY_RUNS_PER_SECOND else PREFETCH_SECONDS
        return min(int(self.runs_per_second * seconds), self._max_prefetch)

    @property
    def has_capacity_soon(self) -> bool:
        """Whether a slot is expected to be free very soon. If that proves wrong, `stalled()` corrects the estimate."""
        return self.is_brief and self.prefetch > 0

    def record_claim(self, tasks: int, size: int) -> None:
        """Record that a claim returned `tasks` tasks, whose arguments total `size` bytes."""
        if size:
            self._max_prefetch = min(self.limit, PREFETCH_BYTES * tasks // size)
            self._weight = min(_WEIGHT, _CLAIM_WEIGHT / tasks)

    def record_duration(self, seconds: float) -> None:
        self._mean_seconds += (seconds - self._mean_seconds) * self._weight
        self._runs_to_observe -= 1

    def record_idle(self) -> None:
        """Record that the worker has run out of work.

        The next tasks may be slow ones, which other workers could start sooner. So none are prefetched until as many
        runs have ended as there are slots. One run is not enough, since a short task may arrive along with slow ones.
        """
        self._runs_to_observe = self.slots

    def stalled(self) -> None:
        """Record that no task has started for a while, which means that the running functions are slow."""
        self._mean_seconds = max(self._mean_seconds, _UNKNOWN_MEAN)

    @property
    def refill_threshold(self) -> int:
        """The threshold for claiming again: the worker claims when at most this many tasks are running or waiting.

        The threshold is reached when half of the prefetched tasks have started.
        """
        return self.slots + self.prefetch // 2

    def free_capacity(self, held: int) -> int:
        """Return how many more tasks to claim when `held` tasks are running or waiting in this worker."""
        if held > self.refill_threshold:
            return 0
        return max(self.slots + self.prefetch - held, 0)


class MixedClaimSizer:
    """Computes the claim size for queues that mix plain and async functions, which have separate capacity.

    It assumes that the next claim has the same mix as recent ones. If a claimed task finds no free slot, it waits
    briefly and is then requeued.
    """

    def __init__(self) -> None:
        #: The fraction of async functions among recently claimed tasks, or None if nothing has been claimed yet.
        self._async_fraction: float | None = None

    def record_claim(self, coroutines: int, total: int) -> None:
        """Record that a claim returned `total` tasks, of which `coroutines` were async."""
        if total:
            fraction = coroutines / total
            self._async_fraction = fraction if self._async_fraction is None else (self._async_fraction + fraction) / 2

    def choose(self, plain: int, coroutines: int) -> tuple[int, Collection[str], frozenset[str]]:
        """Return how many tasks to claim, which functions to exclude, and which kinds (plain or async) to include.

        The arguments give the free capacity for each kind. If only one kind has capacity, the other is excluded.
        """
        if not registry.async_paths:
            return plain, (), frozenset({"plain"})
        if not registry.plain_paths or not plain:
            return coroutines, registry.plain_paths, frozenset({"async"})
        if not coroutines:
            return plain, registry.async_paths, frozenset({"plain"})
        return self.mixed_claim_size(plain, coroutines), (), frozenset({"plain", "async"})

    def mixed_claim_size(self, plain: int, coroutines: int) -> int:
        """Return how many tasks to claim, given the free capacity for each kind."""
        if self._async_fraction is None:
            return min(plain, coroutines)
        # A fraction below 0.1% counts as zero, so that claims soon return to full size after the mix has changed.
        sizes = [plain / (1 - self._async_fraction)] if self._async_fraction < 0.999 else []
        sizes += [coroutines / self._async_fraction] if self._async_fraction > 0.001 else []
        return int(min(sizes))


class UnknownFunctions:
    """The functions that this worker could not import. For a while, they are left to workers with newer code."""

    def __init__(self) -> None:
        #: The time until which each function is excluded from claims, by the monotonic clock.
        self._until: dict[str, float] = {}

    def add(self, path: str, reason: BaseException | None) -> None:
        """Exclude the function's tasks from claims, and log the reason the first time."""
        if path not in self._until:
            log_lines.FUNCTION_UNKNOWN.log(function=path, reason=reason, seconds=UNKNOWN_SECONDS)
        self._until[path] = monotonic() + UNKNOWN_SECONDS

    def paths(self) -> list[str]:
        """Return the paths of the functions that are currently excluded from claims."""
        if self._until:
            now = monotonic()
            self._until = {path: expiry for path, expiry in self._until.items() if expiry > now}
        return list(self._until)
