"""The durable task of W22, and the command that enqueues it."""

from functools import partial

from benchmarks.peers.shared import harness
from django_dhara import enqueue_many, task


@task(takes_context=True)
def steps(context, i):
    """Run steps that return at once."""
    for number in range(harness.STEPS):
        context.step(str(number), partial(int, number))


def durables(count: str) -> None:
    """Enqueue calls of `steps`."""
    enqueue_many(steps.bind(i) for i in range(int(count)))
