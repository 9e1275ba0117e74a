"""Tracks a worker's suspect tasks, and limits how many more it may claim.

A suspect is a task that was running when its worker died, and so may have caused the crash. Usually the machine has
failed and no task is to blame, so suspects that have been lost only once may run concurrently. However, a task can kill
its worker even from a child process, for example by using up a container's memory. A worker therefore runs only one
repeatedly lost task at a time. As a result, a task that crashes workers can interrupt a harmless task at most twice in
a row.

Coroutines that have been lost only once first share a child process, and do not count toward the limit. If that child
dies, it has cost them one more lost run.
"""

from __future__ import annotations

from django_dhara.health import memory
from django_dhara.lifecycle.suspicion import CLEARED, FIRST, REPEATED, may_share_child
from django_dhara.run.processes.process_executor import ProcessExecutor
from django_dhara.run.processes.shared_child import SharedChild
from django_dhara.run.state import Run
from django_dhara.tasks import registry
from django_dhara.worker.claim.prefetch import Demand

#: The memory that a new child process is expected to need, as a multiple of the worker's own memory.
CHILD_MEMORY_FACTOR = 1.5
#: The same for a fork of the preloaded process, which starts with almost no memory of its own.
FORK_MEMORY_FACTOR = 0.5


class Suspects:
    """Tracks the suspects that one worker has claimed. A suspect is a task that may have killed a previous worker.

    Args:
        limit: the maximum number of suspects to hold at once.
        shared_child: runs the coroutines that may share a child process.
    """

    def __init__(self, limit: int, pool: ProcessExecutor, shared_child: SharedChild) -> None:
        self._limit, self._pool, self.shared_child = limit, pool, shared_child
        #: The suspicion level of each unsettled run, which shows how likely its task is to have crashed a worker.
        self._suspicion_levels: dict[Run, int] = {}
        #: The runs that have an extra child, until their functions end. If one crashes its child, the worker survives.
        self.isolated: set[Run] = set()
        #: Likewise, the runs that have the shared child.
        self.shared: set[Run] = set()
        #: How many child processes fit in memory. This is measured when the first suspect arrives, and again once
        #: children are known to be forks.
        self._max_children, self._has_measured_forks = 1, False

    def demand(self, limit: int, left_out: list[str], kinds: frozenset[str]) -> Demand:
        """Return the `Demand` for a claim of `limit` tasks, excluding the functions in `left_out`.

        Tasks that have been cleared of suspicion do not count toward the maximum number of suspects.
        """
        if not self._suspicion_levels and not self.isolated and not self.shared:
            return Demand(limit, 1, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)
        capacity = min(self._limit - len(self._suspicion_levels), self._max_children - len(self.isolated))
        if capacity <= 0 and "async" in kinds and not self._pool.has_given_up:
            return Demand(limit, limit, left_out, kinds | {"shared suspect"}, CLEARED, registry.async_paths)
        if capacity <= 0:
            return Demand(limit, limit, left_out, kinds, CLEARED)
        if REPEATED in self._suspicion_levels.values():
            return Demand(limit, capacity, left_out, kinds | {"suspect"}, FIRST)
        return Demand(limit, capacity, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)

    def add(self, run: Run) -> None:
        if not self.isolated:
            self._measure_memory()
        self._suspicion_levels[run] = run.claim.suspicion

    def share(self, run: Run) -> bool:
        """Execute a coroutine in the shared child, instead of calling `add()`. Return False if it may not share."""
        claim = run.claim
        if not may_share_child(claim.suspicion, claim.lost, claim.metadata):
            return False
        if not self._pool.may_start_extra_children():
            return False
        if not self.isolated and not self.shared:
            self._measure_memory()
        self.shared.add(run)
        self.shared_child.submit(run)
        return True

    def _measure_memory(self) -> None:
        self._has_measured_forks = are_forks = self._pool.starter.is_forking
        count = _max_children_in_memory(self._limit, FORK_MEMORY_FACTOR if are_forks else CHILD_MEMORY_FACTOR)
        self._max_children = max(self._pool.extra_slots + count, 1)

    def isolate(self, run: Run) -> bool:
        """Execute the run in an extra child. Return False if none can be started."""
        if self._pool.submit_suspect(run, children=min(len(self.isolated) + 1, self._limit)):
            self.isolated.add(run)
        return run in self.isolated

    def end(self, run: Run) -> None:
        """Free the run's child process, because its function has ended or will not start."""
        self.isolated.discard(run)
        self.shared.discard(run)

    def drop(self, run: Run) -> None:
        """Stop tracking a run that is settled or has lost its lease."""
        self._suspicion_levels.pop(run, None)

    def update_capacity(self) -> None:
        """Allow more children once it is known that they are forks."""
        if self.isolated and self._pool.starter.is_forking and not self._has_measured_forks:
            self._measure_memory()

    def take_stranded(self) -> list[Run]:
        """Remove and return the runs that must run without isolation, because their child has failed to start."""
        runs = self._pool.take_back_suspects(min(len(self.isolated), self._limit) - self._pool.extra_slots)
        self.isolated.difference_update(runs)
        return runs

    def take_back_unshared(self) -> list[Run]:
        """Remove and return the runs whose shared child has failed to start. Few of them may run in the worker."""
        return self.shared_child.take_stranded() if self.shared else []

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        waiting_runs = self.shared_child.take_back()
        return self._pool.take_back_suspects(len(self.isolated)) + waiting_runs


def _max_children_in_memory(default: int, factor: float) -> int:
    """Return how many child processes fit in memory.

    Starting more could make this worker run out of memory, and the same would happen to the next worker that claimed
    these tasks.
    """
    free_memory, worker_memory = memory.available(), memory.resident()
    if free_memory is None or not worker_memory:
        return default
    return int(free_memory / (worker_memory * factor))
