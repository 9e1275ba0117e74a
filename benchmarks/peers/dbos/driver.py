"""DBOS: workflows on a queue, with its system tables in the same database."""

import signal
import sys
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "shared"))
import harness
from dbos import DBOS, DBOSClient

_QUEUE = "steps"


@DBOS.step()
def echo(number):
    """Return at once."""
    return number


@DBOS.workflow(name="steps")
def steps(i):
    """Run the steps of W22."""
    for number in range(harness.STEPS):
        echo(number)


def launch():
    """Create the tables if they are missing, and start DBOS's threads."""
    DBOS(config={"name": "benchmark", "system_database_url": harness.DSN, "log_level": "WARNING"})
    DBOS.launch()


def setup():
    """Make the tables."""
    launch()
    DBOS.destroy()


class Producer:
    """Enqueues without running anything."""

    def many(self, function, count):
        """Enqueue one by one."""
        client = DBOSClient(system_database_url=harness.DSN)
        for i in range(count):
            client.enqueue({"queue_name": _QUEUE, "workflow_name": function}, i)
        client.destroy()


@contextmanager
def producer():
    """Yield the producer."""
    yield Producer()


def worker(slots):
    """Run until SIGTERM."""
    launch()
    DBOS.register_queue(_QUEUE, worker_concurrency=slots, polling_interval_sec=0.1)
    signal.pause()


if __name__ == "__main__":
    harness.main(setup, producer, worker)
