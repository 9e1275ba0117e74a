"""Lets a worker hand several runs to a child process at once, and still take back those that have not started.

Waking another process costs a third as much as a typical task, so a child receives short runs in batches. The worker
writes one byte, a *token*, for each run of the batch. The child must read a token before it starts a run. To take runs
back, the worker reads the remaining tokens itself. Each byte can be read only once, so both sides always agree on which
runs have started, even if the child is stuck or dead.

The child sends each outcome immediately, so that a later crash cannot lose it. But during a batch, the worker does not
wait on that connection. It waits on the gate, through which the child wakes it when there is something to do.

Without batches, four children reach 0.79 of their rate in W19 (0.75 to 0.84), and 0.35 in W1 (0.33 to 0.36); see
benchmarks/REASONS.md.
"""

from __future__ import annotations

import os
import socket

#: The version of the messages between a worker and its children. A child announces it, in case the installed code has
#: changed since the worker started.
PROTOCOL = 10


class Gate:
    """The worker's side of the gate. It keeps the child's end open too, in order to read tokens from it."""

    def __init__(self) -> None:
        self.own_end, self.child_end = (end.detach() for end in socket.socketpair())
        for end in (self.own_end, self.child_end):
            os.set_blocking(end, False)

    def add_tokens(self, count: int) -> None:
        os.write(self.own_end, bytes(count))

    def remove_tokens(self, at_most: int) -> int:
        """Remove tokens that the child has not taken, and return how many there were."""
        return _read(self.child_end, at_most)

    def clear_wakeups(self) -> None:
        _read(self.own_end, 4096)

    def close(self) -> None:
        os.close(self.own_end)
        os.close(self.child_end)


def take_token(gate: int) -> bool:
    """In the child: return whether the next run of the batch may start."""
    return _read(gate, 1) == 1


def wake_worker(gate: int) -> None:
    """In the child: make the worker read the child's messages."""
    os.write(gate, b"!")


def _read(end: int, at_most: int) -> int:
    try:
        return len(os.read(end, at_most)) if at_most > 0 else 0
    except BlockingIOError:
        return 0
