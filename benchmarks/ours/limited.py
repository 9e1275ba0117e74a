"""The functions with limits. Only W13 and W21 import them: a worker that knows a limit looks for held tasks."""

from benchmarks.peers.shared import harness
from django_dhara import Limit, enqueue_many, task


@task(limits=[Limit(1, per="key")])
def keyed(i, key):
    """Return at once."""


@task(limits=[Limit(1)])
def serial(i):
    """Return at once."""


@task(limits=[Limit(harness.LIMIT)] if harness.LIMIT else [])
def watched(i):
    """Wait briefly, and record the start and end times."""
    harness.watch()


if harness.WORKLOAD == "W21":  # more limits would change what the workers of the other workloads do

    @task(limits=[Limit(5, per="key")])
    def capped(i, key):
        """Return at once."""

    @task(limits=[Limit(1, per="key", fifo=True)])
    def ordered(i, key):
        """Return at once."""


def tenants(function: str, count: str, keys: str) -> None:
    """Enqueue calls of `capped` or `ordered`, for each key in turn."""
    chosen = {"capped": capped, "ordered": ordered}[function]
    enqueue_many(chosen.bind(i, str(i % int(keys))) for i in range(int(count)))


def spread(count: str, keys: str) -> None:
    """Enqueue calls of `keyed`, for each key in turn."""
    enqueue_many(keyed.bind(i, str(i % int(keys))) for i in range(int(count)))
