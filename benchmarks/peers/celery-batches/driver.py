"""celery-batches with Redis, for W30: a worker buffers messages, and calls the function with 500 at a time."""

import os
import sys
from contextlib import contextmanager
from pathlib import Path

import celery
import django
from celery_batches import Batches

sys.path[:0] = [str(Path(__file__).parents[1] / name) for name in ("shared", "celery")]
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()

import harness
import orders

app = celery.Celery("benchmark", broker=os.environ["BENCH_REDIS"])
app.conf.update(
    task_ignore_result=True,
    task_acks_late=True,
    worker_prefetch_multiplier=0,  # unlimited, as its documentation recommends
    worker_hijack_root_logger=False,
    CELERY_DB_REUSE_MAX=1000,
)


@app.task(name="change", base=Batches, flush_every=500, flush_interval=2)
def change(requests):
    """Change the row of each message."""
    orders.change_all([request.args[0] for request in requests])


class Producer:
    """Publishes over one connection."""

    def many(self, function, count):
        """Publish in pipelines."""
        with app.producer_or_acquire() as publisher, publisher.batch():
            for i in range(count):
                app.tasks[function].apply_async((i,), producer=publisher, retry=False)


@contextmanager
def producer():
    """The connection is opened when it is needed."""
    yield Producer()


def setup():
    """Nothing: Redis needs no schema."""


def worker(slots):
    """Run until SIGTERM."""
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=WARNING"]
    app.worker_main(["--quiet", "worker", "--pool=prefork", "--concurrency=2", *quiet])


if __name__ == "__main__":
    harness.main(setup, producer, worker)
