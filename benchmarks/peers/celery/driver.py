"""Celery with Redis, either with its default settings or tuned.

Tuned, it has threads, late acknowledgement, no results, and a large prefetch for short tasks. Late acknowledgement is
what makes Celery run a task at least once, as the other queues do.
"""

import contextlib
import os
import sys
import time
from pathlib import Path

import celery

sys.path.insert(0, str(Path(__file__).parents[1] / "shared"))
import harness
import service

if harness.WORKLOAD in {"W19", "W28"}:  # Celery looks for Django when the app is created
    import django

    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    django.setup()
    import orders
if harness.WORKLOAD == "W28":
    import heavy_site

#: Whether even the pool and its size are left to Celery.
HAS_DEFAULT_POOL = sys.argv[1] == "--defaults"
if HAS_DEFAULT_POOL:
    del sys.argv[1]
#: W19 combines Django's default connections with Celery's defaults.
IS_TUNED = not (HAS_DEFAULT_POOL or harness.WORKLOAD in {"W28", "W29"} or os.environ.get("BENCH_CONN_MAX_AGE") == "0")

app = celery.Celery("benchmark", broker=os.environ["BENCH_REDIS"])
if IS_TUNED:
    app.conf.update(
        task_ignore_result=True,
        task_acks_late="BENCH_ACKS_EARLY" not in os.environ,
        worker_prefetch_multiplier=128 if harness.SHORT else 1,
        worker_hijack_root_logger=False,
        CELERY_DB_REUSE_MAX=1000,  # this keeps connections, whatever Django's settings say
    )


@app.task(name="noop")
def noop(i):
    """Do nothing."""


@app.task(name="sleep")
def sleep(i):
    """Simulate I/O."""
    time.sleep(harness.nap(i))


@app.task(name="hold")
def hold(i):
    """Hold a slot, once."""
    time.sleep(harness.hold(i))


@app.task(name="stamp")
def stamp(i):
    """Record the start time."""
    harness.stamp(i)


@app.task(name="change")
def change(i):
    """Read one row, change it and save it."""
    orders.change(i)


@app.task(name="collect")
def collect(i):
    """Run a full garbage collection."""
    heavy_site.collect()


@app.task(name="deliver", autoretry_for=(TimeoutError,), retry_backoff=True, max_retries=service.ATTEMPTS - 1)
def deliver(i):
    """Call a service that may be down. The backoff has jitter by default."""
    service.call(i)


class Producer:
    """Publishes over one connection."""

    def __init__(self, publisher):
        self.publisher = publisher

    def one(self, function, i):
        """Publish one message."""
        app.tasks[function].delay(i)

    def many(self, function, count):
        """Publish in pipelines."""
        with self.publisher.batch():
            for i in range(count):
                app.tasks[function].apply_async((i,), producer=self.publisher, retry=False)


@contextlib.contextmanager
def producer():
    """Connect."""
    with app.producer_or_acquire() as publisher:
        yield Producer(publisher)


def setup():
    """Nothing: Redis needs no schema."""


def worker(slots):
    """Run until SIGTERM."""
    threads = 10 if harness.WORKLOAD in {"W19", "W29"} else 20 if harness.SHORT else slots
    pool = [f"--pool={'prefork' if harness.PROCESSES else 'threads'}", f"--concurrency={harness.PROCESSES or threads}"]
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"] if IS_TUNED else []
    app.worker_main(["--quiet", "worker", *([] if HAS_DEFAULT_POOL else pool), *harness.CHILD_FLAGS, *quiet])


if __name__ == "__main__":
    harness.main(setup, producer, worker)
