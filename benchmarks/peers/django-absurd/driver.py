"""django-absurd: threads in one process."""

import sys
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "shared"))
import django_project
import harness

django_project.configure("django_absurd", "django_absurd.backends.AbsurdBackend", queues=["default"])

import jobs


class Producer:
    """Enqueues as Django does."""

    def many(self, function, count):
        """Enqueue one by one."""
        for i in range(count):
            getattr(jobs, function).enqueue(i)


@contextmanager
def producer():
    """Yield the producer."""
    yield Producer()


def worker(slots):
    """Run until SIGTERM."""
    django_project.manage("absurd_worker", "--concurrency", str(slots), "--poll-interval", "0.1", "--verbosity", "0")


if __name__ == "__main__":
    harness.main(django_project.setup, producer, worker)
