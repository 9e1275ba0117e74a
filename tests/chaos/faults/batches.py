"""Kills and freezes in the middle of a child's batch.

A batch lasts milliseconds, so random faults rarely hit one. These faults therefore create a file, the trap. The next
child in a batch renames the file after itself, and waits until the fault has sent its signal and deleted the file.
"""

import os
import signal
from contextlib import contextmanager, suppress
from pathlib import Path
from time import sleep

from tests.chaos.faults.arena import fault


@fault("kill in batch")
def kill_in_batch(arena, draw):
    """Kill a child, or sometimes its worker."""
    with _trapping(arena) as (slot, child):
        if slot:
            kind, pids = ("kill child", [child]) if draw.random() < 0.8 else ("kill", [slot.pid, *slot.children])
            arena.ledger.write("fault", kind=kind, pids=pids)
            _signal(pids, signal.SIGKILL)


@fault("freeze in batch")
def freeze_in_batch(arena, draw):
    """Freeze a child, its worker, or both, for up to one and a half leases."""
    with _trapping(arena) as (slot, child):
        if not slot:
            return
        pids = draw.choice([[child], [child], [slot.pid], [slot.pid, child]])
        arena.ledger.write("fault", kind="freeze", pids=pids)
        _signal(pids, signal.SIGSTOP)
    arena.pause(draw.uniform(0.1, 1.5) * arena.plan.lease)
    _signal(pids, signal.SIGCONT)
    arena.ledger.write("heal", kind="freeze", pids=pids)


@contextmanager
def _trapping(arena):
    """Hold a child in a batch, and yield its worker's slot and its pid. Both are None if no living child was caught."""
    trap = Path(arena.plan.folder) / "trap"
    trap.touch()
    while trap.exists() and not arena.ends.wait(0.02):
        pass
    trap.unlink(missing_ok=True)
    caught = {int(path.suffix[1:]): path for path in trap.parent.glob("trap.*")}
    try:
        found = ((slot, child) for slot in arena.fleet.workers for child in slot.children if child in caught)
        yield next(found, (None, None))
    finally:
        for path in caught.values():
            path.unlink()


def wait_if_trapped(folder):
    """In a child that is in a batch: if a fault has set the trap, wait for that fault."""
    with suppress(FileNotFoundError):
        caught = (Path(folder) / "trap").rename(Path(folder) / f"trap.{os.getpid()}")
        while caught.exists():
            sleep(0.005)


def _signal(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
