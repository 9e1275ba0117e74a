"""The functions that every driver provides (see `benchmarks/README.md`), as tasks."""

import asyncio
import time

from benchmarks.peers.shared import harness
from django_dhara import task

if harness.WORKLOAD.startswith("W19"):
    from benchmarks.ours import real  # noqa: F401  # Workers and their child processes only discover this module.
elif harness.WORKLOAD == "observed":
    from benchmarks.ours import observed  # noqa: F401
elif harness.WORKLOAD == "W22":
    from benchmarks.ours import durable  # noqa: F401
elif harness.WORKLOAD == "W25":
    from benchmarks.ours import soak  # noqa: F401
elif harness.WORKLOAD.startswith("W26"):
    from benchmarks.ours import costs  # noqa: F401
elif harness.WORKLOAD == "W28":
    from benchmarks.ours.heavy import collect, linger  # noqa: F401
elif harness.WORKLOAD == "W29":
    from benchmarks.ours.outage import deliver  # noqa: F401


@task
def noop(i):
    """Return at once."""


@task
def sleep(i):
    """Wait as for I/O: 50 to 200 ms."""
    time.sleep(harness.nap(i))


@task
def second(i):
    """Wait for a second, and return the start time."""
    began = time.time()
    time.sleep(1)
    return began


@task
async def asleep(i):
    """Wait as long as `sleep`, on the event loop."""
    await asyncio.sleep(harness.nap(i))


@task
def stamp(i):
    """Record the start time."""
    harness.stamp(i)


@task
def hold(i):
    """Hold a slot for 10 s if it is the first."""
    time.sleep(harness.hold(i))
