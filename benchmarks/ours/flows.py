"""The flows of W15, and timers around the worker's statements."""

import atexit
import time

from benchmarks.ours.tasks import noop, stamp
from benchmarks.peers.shared import harness
from django_dhara import batch, enqueue_many, lifecycle
from django_dhara.flows import links


def members(count: str) -> None:
    """Enqueue one set of calls of `noop`, and `stamp` as its closing task."""
    batch((noop.bind(i) for i in range(int(count))), then=stamp.bind(0))


def graphs(count: str) -> None:
    """Enqueue graphs of five tasks: one, three after it, and one after these."""
    firsts = enqueue_many(noop.bind(i) for i in range(int(count)))
    middles = enqueue_many(noop.using(after=first).bind(i) for first in firsts for i in range(3))
    enqueue_many(noop.using(after=middles[i : i + 3]).bind(i) for i in range(0, len(middles), 3))


def time_statements() -> None:
    """Time each settle, and each marking of links. The seconds go into bench_timed when the process ends."""
    times = []

    def timed(function):
        def call(*args, **kwargs):
            began = time.perf_counter()
            answer = function(*args, **kwargs)
            times.append((function.__name__, time.perf_counter() - began))
            return answer

        return call

    lifecycle.settle, links.mark = timed(lifecycle.settle), timed(links.mark)
    atexit.register(lambda: times and harness.save("bench_timed", times))
