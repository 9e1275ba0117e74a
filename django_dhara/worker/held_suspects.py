"""Tracks a worker's suspect tasks and the child processes that run them, and limits how many more it may claim.

A suspect is a task that was running when its worker died, and so may have caused the crash. Usually the machine has
failed and no task is to blame, so suspects that have been lost only once may run concurrently. However, a task can kill
its worker even from a child process, for example by using up a container's memory. A worker therefore runs only one
repeatedly lost task at a time. As a result, a task that crashes workers can interrupt a harmless task at most twice in
a row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from django_dhara.health import memory
from django_dhara.lifecycle.suspicion import CLEARED, FIRST, REPEATED
from django_dhara.run.executors import Executor
from django_dhara.run.state import Run
from django_dhara.run.suspects import SuspectProcess
from django_dhara.worker.claim.prefetch import Demand

#: The memory that a new child process is expected to need, as a multiple of the worker's own memory.
CHILD_MEMORY_FACTOR = 1.5


class HeldSuspects:
    """Tracks the suspects that one worker has claimed. A suspect is a task that may have killed a previous worker.

    Args:
        most: the maximum number of suspects to hold at once.
        new_process: creates a `SuspectProcess`, which starts its child on demand.
    """

    def __init__(self, most: int, new_process: Callable[[], SuspectProcess]) -> None:
        self._processes = [new_process() for _ in range(most)]
        #: The suspicion level of each unsettled run, which shows how likely its task is to have crashed a worker.
        self._suspicion_levels: dict[Run, int] = {}
        #: Maps each isolated run to its child process. An entry is removed when the function ends.
        self._isolated: dict[Run, SuspectProcess] = {}
        #: How many child processes fit in memory. This is measured when the first suspect arrives.
        self._max_children = 1

    @property
    def children(self) -> list[int]:
        return [pid for process in self._processes for pid in process.children]

    def demand(self, limit: int, left_out: list[str], kinds: frozenset[str]) -> Demand:
        """Return the `Demand` for a claim of `limit` tasks, excluding the functions in `left_out`.

        Tasks that have been cleared of suspicion do not count toward the maximum number of suspects.
        """
        if not self._suspicion_levels and not self._isolated:
            return Demand(limit, 1, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)
        capacity = min(len(self._processes) - len(self._suspicion_levels), self._max_children - len(self._isolated))
        if capacity <= 0:
            return Demand(limit, limit, left_out, kinds, CLEARED)
        if REPEATED in self._suspicion_levels.values():
            return Demand(limit, capacity, left_out, kinds | {"suspect"}, FIRST)
        return Demand(limit, capacity, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)

    def add(self, run: Run, *, needs_child: bool) -> None:
        """Add a claimed suspect. If it needs a child process and none can be started, it runs without isolation."""
        if not self._isolated:
            self._max_children = max(len(self.children) + _max_children_in_memory(len(self._processes)), 1)
        self._suspicion_levels[run] = run.claim.suspicion
        if needs_child:
            runs = Counter(self._isolated.values())
            process = min(self._processes, key=lambda each: (runs[each], each.ground is None))
            if process.open():
                self._isolated[run] = process

    def get_child_executor(self, run: Run) -> Executor | None:
        """Return the executor of the child process that isolates the run, or None if the run is not isolated."""
        process = self._isolated.get(run)
        return process.ground if process else None

    def end(self, run: Run) -> None:
        """Free the run's child process, because its function has ended or will not start."""
        self._isolated.pop(run, None)

    def drop(self, run: Run) -> None:
        """Stop tracking a run that is settled or has lost its lease."""
        self._suspicion_levels.pop(run, None)

    def check(self, now: float) -> list[Run]:
        """Stop idle child processes. Return the runs that must run elsewhere because their process failed to start."""
        busy_processes = set(self._isolated.values())
        runs = [run for process in self._processes for run in process.check(now, is_busy=process in busy_processes)]
        for run in runs:
            self.end(run)
        return runs

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        return [run for process in self._processes for run in process.take_back()]

    def close(self) -> None:
        for process in self._processes:
            process.close()


def _max_children_in_memory(default: int) -> int:
    """Return how many child processes fit in memory.

    Starting more could make this worker run out of memory, and the same would happen to the next worker that claimed
    these tasks.
    """
    free_memory, worker_memory = memory.available(), memory.resident()
    return (
        default
        if free_memory is None or not worker_memory
        else int(free_memory / (worker_memory * CHILD_MEMORY_FACTOR))
    )
