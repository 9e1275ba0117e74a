"""django_dhara's driver. It has the commands of every driver, and these:

claims COUNT            claim COUNT times 100 tasks, settle them; the seconds of each claim go into bench_call (W7)
feed COUNT BACKLOG      enqueue COUNT calls of noop in bulk, never more than BACKLOG ahead of the worker (W8)
serve PORT              the site with the HTTP API, under gunicorn (W9)
post COUNT RATE PORT    post COUNT calls of sleep to that site, RATE each second (W9)
pace SECONDS RATE       enqueue RATE calls of noop each second, one by one, for SECONDS seconds (W8, W20)
scrape SECONDS          read the metrics at this interval, until it is killed (W8)
spread COUNT KEYS       enqueue COUNT calls over so many keys with limit 1 (W13)
changes FUNCTION COUNT  enqueue COUNT calls of a function of real.py (W19)
fleet COUNT             run COUNT workers with default settings, until they are killed (W20)
listeners COUNT         the same, but they never go on standby (W20)
burst COUNT             enqueue COUNT calls of `second` at once (W20)
tenants KIND COUNT KEYS enqueue COUNT calls of `capped` or `ordered`, over so many keys (W21)
durables COUNT          enqueue COUNT calls of `steps` (W22)
mix                     enqueue the mixed load of soak.py, until it is killed (W25)
steady SHAPE COUNT RATE enqueue COUNT tasks in one of the shapes of costs.py, RATE each second (W26)
prune                   delete all completed tasks (W26)
startup                 measure what django_dhara adds to the start of a site and to `migrate` (W27)
values VERB COUNT       `collect` or `enqueue` one value for each of COUNT rows (W30)
calls LENGTH            time collect() and enqueue() with a list of this length (W31)
groups COUNT            add COUNT groups that are due tomorrow (W32)
probes COUNT RATE NEW   add NEW such groups, and then COUNT that are soon due, RATE each second (W32)
survey CALL FLOOR A B   time a call and its floor with A items and with B items (W33)
"""

from __future__ import annotations

import os
import sys
import time
from pkgutil import resolve_name
from typing import Any, Self

os.environ.setdefault(
    "DJANGO_SETTINGS_MODULE",
    "benchmarks.survey.settings" if os.environ.get("BENCH_WORKLOAD") == "W33" else "benchmarks.ours.settings",
)

import django

django.setup()

import psycopg
from django.core.management import call_command, execute_from_command_line, load_command_class
from django.db import connections

from benchmarks.ours import tasks
from benchmarks.ours.done import Done
from benchmarks.peers.shared import harness, startup
from django_dhara import enqueue_many

#: The number of calls in one enqueue_many.
_CHUNK = 10_000
#: The number of calls that `feed` sends at a time.
_MEAL = 2_000
_CLAIM = 100
#: Warm-up claims, which are not timed. A worker prepares its statements only once.
_UNMEASURED = 10
#: The workers of a fleet start within this time, so that their polls are spread evenly.
_FLEET_START_SECONDS = 2.0
#: Commands by their modules. These are imported when needed, since `--against` runs this file on earlier commits.
_ELSEWHERE = {
    "serve": "posts",
    "post": "posts",
    "scrape": "observed",
    "spread": "limited",
    "tenants": "limited",
    "changes": "real",
    "durables": "durable",
    "mix": "soak",
    "steady": "costs",
    "prune": "costs",
    "values": "collected",
    "calls": "collected",
    "groups": "collected",
    "probes": "collected",
}

if harness.WORKLOAD in {"W13", "W21"}:
    from benchmarks.ours import limited
elif harness.WORKLOAD in {"W30", "W31", "W32"}:
    from benchmarks.ours import collected  # noqa: F401 - a worker only polls if its project declares a `Collect`


class Producer:
    """Enqueues as an application does; the connection is Django's and stays open."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def one(self, function: str, i: int) -> None:
        """Enqueue one call in a transaction of its own."""
        _function(function).enqueue(i)

    def many(self, function: str, count: int) -> None:
        """Enqueue `count` calls."""
        chosen = _function(function)
        for start in range(0, count, _CHUNK):
            enqueue_many([chosen.bind(i) for i in range(start, min(start + _CHUNK, count))])


def _function(name: str) -> Any:
    if name in {"serial", "watched"}:
        return getattr(limited, name)
    return tasks.asleep if name == "sleep" and os.environ.get("BENCH_WORKLOAD") == "W5 async" else getattr(tasks, name)


def setup() -> None:
    """Make the tables."""
    call_command("migrate", verbosity=0)


def worker(slots: int) -> None:
    """Run `manage.py dhara_worker` with so many threads or, for `--async`, coroutines. 0 means the default."""
    flag = "--async-concurrency" if "--async" in sys.argv else "--concurrency"
    flags = [flag, str(slots)] if slots else []
    if harness.PROCESSES:
        flags = ["--processes", harness.PROCESSES, *harness.CHILD_FLAGS]
    execute_from_command_line(["manage.py", "dhara_worker", *flags])


def fleet(count: str) -> None:
    """Run workers that are forked after Django's setup, because starting them one by one would take much longer."""
    call_command("check")  # imports what each worker would import
    load_command_class("django_dhara", "dhara_worker")
    connections.close_all()
    for _ in range(int(count)):
        if os.fork() == 0:
            worker(0)
            return
        time.sleep(_FLEET_START_SECONDS / int(count))
    os.wait()
    sys.exit("A worker of the fleet has exited.")


def claims(count: str) -> None:
    """Time claims on the table as it is. The settles in between are not timed."""
    from benchmarks.ours import bare

    seconds = []
    with bare.connect() as connection:
        bare.plan_like_a_worker(connection)
        loop = bare.Loop(connection, bare.new_worker_id(), _CLAIM)
        for _ in range(_UNMEASURED + int(count)):
            began = time.perf_counter()
            claimed = loop.claim()
            seconds.append((time.perf_counter() - began,))
            loop.settle(claimed)
        connection.cursor().executemany("INSERT INTO bench_call VALUES (%s)", seconds[_UNMEASURED:])


def feed(count: str, backlog: str) -> None:
    """Keep the backlog filled. Progress comes from the index of finished tasks, whose entries are read once."""
    producer, sent = Producer(), 0
    with psycopg.connect(harness.DSN, autocommit=True) as connection:
        done = Done(lambda statement: connection.execute(statement).fetchall())
        while sent < int(count):
            if sent - done.count() + _MEAL > int(backlog):
                time.sleep(0.02)
                continue
            producer.many("noop", min(_MEAL, int(count) - sent))
            sent += _MEAL


def pace(seconds: str, rate: str) -> None:
    """Enqueue at an even rate, and catch up after falling behind."""
    began = time.monotonic()
    for i in range(int(float(seconds) * float(rate))):
        time.sleep(max(0.0, began + i / float(rate) - time.monotonic()))
        tasks.noop.enqueue(i)


def listeners(count: str) -> None:
    """Run a fleet that is too small for standby, whatever its size."""
    resolve_name("django_dhara.worker.claim.standby").MIN_WORKERS = int(count) + 1
    fleet(count)


def burst(count: str) -> None:
    """Keep the fleet on standby for a while, and then enqueue many tasks in one statement."""
    pace("3", "20")
    Producer().many("second", int(count))
    time.sleep(1)  # the interpreter's shutdown would take a core away from the workers


if __name__ == "__main__":
    own: dict[str, Any] = {"claims": claims, "feed": feed, "pace": pace, "fleet": fleet, "burst": burst}
    own["listeners"] = listeners
    own["startup"] = lambda: startup.measure("dhara", harness.DSN, harness.django_database(0))
    if sys.argv[1] in own:
        own[sys.argv[1]](*sys.argv[2:])
    elif sys.argv[1] == "survey":
        resolve_name("benchmarks.survey.timing:survey")(*sys.argv[2:])
    elif sys.argv[1] in _ELSEWHERE:
        resolve_name(f"benchmarks.ours.{_ELSEWHERE[sys.argv[1]]}:{sys.argv[1]}")(*sys.argv[2:])
    else:
        harness.main(setup, Producer, worker)
