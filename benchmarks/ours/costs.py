"""The tasks of W26, and the commands that enqueue and prune them."""

import random
import time

from django.core.management import call_command

from benchmarks.peers.shared import harness
from django_dhara import Limit, enqueue_many, task

_BATCH, _KEYS = 100, 100


# A worker that knows a limit looks for held tasks, which would add to the cost of the other shapes.
@task(limits=[Limit(5, per="value")] if harness.WORKLOAD == "W26 limited" else [])
def plain(i, value=None):
    """Return at once."""


@task(atomic=True)
def atomic(i):
    """Return at once, in the transaction that completes the task."""


#: For each shape, the number of tasks in one enqueue, and the function that enqueues them.
_SHAPES = {
    "single": (1, plain.enqueue),
    "batch": (_BATCH, lambda first: enqueue_many(plain.bind(i) for i in range(first, first + _BATCH))),
    "atomic": (1, atomic.enqueue),
    "limited": (1, lambda i: plain.enqueue(i, i % _KEYS)),
    "large": (1, lambda i: plain.enqueue(i, random.randbytes(500).hex())),
}


def steady(shape: str, count: str, rate: str) -> None:
    """Enqueue at an even rate, and catch up after falling behind."""
    (size, enqueue), began = _SHAPES[shape], time.monotonic()
    for i in range(0, int(count), size):
        time.sleep(max(0.0, began + i / float(rate) - time.monotonic()))
        enqueue(i)


def prune() -> None:
    """Run the workers' pruning jobs once."""
    call_command("dhara_prune")
