"""The tasks and the callers of W30 to W32."""

import time
from collections import Counter
from pathlib import Path

from django.db import connection, transaction

from benchmarks.peers.shared import harness, orders
from django_dhara import Collect, enqueue_many, task

_BLOCKS, _UNMEASURED_BLOCKS, _CALLS_PER_BLOCK = 40, 2, 25
_COLUMNS = (
    "backend, due_at, size, is_distinct, function, queue, priority, max_attempts, metadata, number, length, payload"
)
#: Copies the only call, each time into a group of its own.
_COPY = f"""
    INSERT INTO dhara_collected (group_key, {_COLUMNS})
    SELECT gen_random_uuid(), {_COLUMNS} FROM dhara_collected, generate_series(2, %s)
"""
#: How long a probe waits. It is short, so that the first ones are due while the worker is still counting new groups.
PROBE_WAIT = 0.5


@task(collect=Collect("ids", size=500, wait=2))
def change_all(ids: list[int]):
    """Change these rows with one statement."""
    orders.change_all(ids)


@task(collect=Collect("ids", wait=86_400))
def digest(user: int, ids: list[int]):
    """Its groups wait for longer than the measurement lasts."""


@task(collect=Collect("ids", wait=PROBE_WAIT))
def probe(i: int, ids: list[int]):
    """Record the start time."""
    harness.stamp(i)


def values(verb: str, count: str) -> None:
    """Make one call for each row, with `collect` or `enqueue`."""
    if verb == "enqueue":
        enqueue_many(change_all.bind([i]) for i in range(int(count)))
        return
    with transaction.atomic():
        for i in range(int(count)):
            change_all.collect([i])


def calls(length: str) -> None:
    """Call both methods in alternating blocks, and write the mean CPU time of their calls into bench_timed."""
    ids, server, means = list(range(int(length))), connection.cursor().connection.info.backend_pid, Counter()
    for block in range(_UNMEASURED_BLOCKS + _BLOCKS):
        for verb in ("collect", "enqueue")[:: 1 if block % 2 else -1]:
            method, before = getattr(change_all, verb), _cpu_seconds(server)
            for _ in range(_CALLS_PER_BLOCK):
                method(ids)
            if block >= _UNMEASURED_BLOCKS:
                means[verb] += (_cpu_seconds(server) - before) / (_BLOCKS * _CALLS_PER_BLOCK)
    harness.save("bench_timed", list(means.items()))


def _cpu_seconds(server: int) -> float:
    """The CPU time of this process and of its session's, which must be on this machine."""
    return time.process_time() + int(Path(f"/proc/{server}/schedstat").read_text().split()[0]) / 1e9


def groups(count: str) -> None:
    """Add groups of one value that are due tomorrow."""
    with transaction.atomic(), connection.cursor() as cursor:
        digest.collect(0, [0])
        cursor.execute(_COPY, [int(count)])


def probes(count: str, rate: str, new_groups: str) -> None:
    """Add so many groups, and then at once collect one value for each of `count` others, `rate` each second."""
    if int(new_groups):
        groups(new_groups)
    due, began = [], time.monotonic()
    for i in range(int(count)):
        time.sleep(max(0.0, began + i / float(rate) - time.monotonic()))
        due.append((i, time.time() + PROBE_WAIT))
        probe.collect(i, [i])
    harness.save("bench_sent (i, at)", due)
