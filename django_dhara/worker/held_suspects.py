"""The suspects that a worker holds, the child processes that run them, and how many more it may claim.

Most workers die with their machine, and all their tasks are innocent. So after a first loss, suspects run side by side.
A task may also kill its worker from inside a child, for example by using up the memory of a container. So a worker
holds only one task that was lost repeatedly, and each task beside a killer loses at most two runs in a row to it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from django_dhara.lifecycle.suspicion import CLEARED, FIRST, REPEATED
from django_dhara.run.execution import Run
from django_dhara.run.executors import Executor
from django_dhara.run.suspects import SuspectProcess
from django_dhara.worker import memory
from django_dhara.worker.prefetch import Demand

#: The memory that a new child is expected to need, as a multiple of that of the worker's own process.
CHILD_SIZE = 1.5


class HeldSuspects:
    """The suspects of one worker.

    Args:
        most: how many it holds at once.
        new_process: makes a `SuspectProcess`, which starts its child on demand.
    """

    def __init__(self, most: int, new_process: Callable[[], SuspectProcess]) -> None:
        self._processes = [new_process() for _ in range(most)]
        #: The level of suspicion of each, from its claim until it is settled.
        self._held: dict[Run, int] = {}
        #: Those that have a process of their own, until their functions have ended.
        self._isolated: dict[Run, SuspectProcess] = {}
        #: How many children fit into the memory. It is measured when the first suspect arrives.
        self._most_children = 1

    @property
    def children(self) -> list[int]:
        return [pid for process in self._processes for pid in process.children]

    def demand(self, limit: int, left_out: list[str], kinds: frozenset[str]) -> Demand:
        """The demand for a claim of `limit` tasks. Tasks that were cleared need no room among the suspects."""
        if not self._held and not self._isolated:
            return Demand(limit, 1, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)
        room = min(len(self._processes) - len(self._held), self._most_children - len(self._isolated))
        if room <= 0:
            return Demand(limit, limit, left_out, kinds, CLEARED)
        if REPEATED in self._held.values():
            return Demand(limit, room, left_out, kinds | {"suspect"}, FIRST)
        return Demand(limit, room, left_out, kinds | {"suspect", "repeated suspect"}, REPEATED)

    def add(self, run: Run, *, needs_child: bool) -> None:
        """Add a claimed suspect. If it needs a child and none can start, it runs together with other functions."""
        if not self._isolated:
            self._most_children = max(len(self.children) + _children_that_fit(len(self._processes)), 1)
        self._held[run] = run.claim.suspicion
        if needs_child:
            runs = Counter(self._isolated.values())
            process = min(self._processes, key=lambda each: (runs[each], each.ground is None))
            if process.open():
                self._isolated[run] = process

    def executor_of(self, run: Run) -> Executor | None:
        """The executor of the run's own child, if it has one."""
        process = self._isolated.get(run)
        return process.ground if process else None

    def end(self, run: Run) -> None:
        """The run's function has ended, or will not start."""
        self._isolated.pop(run, None)

    def drop(self, run: Run) -> None:
        """The run is settled, or has lost its task."""
        self._held.pop(run, None)

    def check(self, now: float) -> list[Run]:
        """End idle children. Returns the runs whose child does not start, and which have to run elsewhere."""
        busy = set(self._isolated.values())
        runs = [run for process in self._processes for run in process.check(now, is_busy=process in busy)]
        for run in runs:
            self.end(run)
        return runs

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        return [run for process in self._processes for run in process.take_back()]

    def close(self) -> None:
        for process in self._processes:
            process.close()


def _children_that_fit(default: int) -> int:
    """Too many children would kill this worker too, and its tasks would then kill the next one in the same way."""
    available, own = memory.available(), memory.resident()
    return default if available is None or not own else int(available / (own * CHILD_SIZE))
