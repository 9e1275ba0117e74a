"""Probes: the tasks with which a drill measures when each worker resumes. Only `faults/cluster.py` enqueues them."""

from tests.chaos.mixed.catalog import function


@function(atomic=True)
def probe(context, fault):
    """A probe completes on its function's own connection, so that connection must reach the new leader, too."""
