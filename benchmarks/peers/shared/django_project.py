"""The Django project of the peers that are Django apps: persistent connections, no log line below WARNING."""

import contextlib

import django
import harness
from django.conf import settings


def configure(app, backend, *, queues=(), **options):
    """Set Django up with an app and the backend of its tasks, whose OPTIONS are `options`."""
    settings.configure(
        SECRET_KEY="benchmark",
        USE_TZ=True,
        INSTALLED_APPS=[app],
        DATABASES={"default": harness.django_database(None)},
        TASKS={"default": {"BACKEND": backend, "QUEUES": list(queues), "OPTIONS": options}},
        LOGGING_CONFIG=None,
    )
    django.setup()


def setup():
    """Make the tables."""
    from django.core.management import call_command

    call_command("migrate", verbosity=0)


def manage(*words):
    """Run `manage.py` with `words`."""
    from django.core.management import execute_from_command_line

    execute_from_command_line(["manage.py", *words])


class Producer:
    """Enqueues as Django does; `many` is the peer's own.

    Args:
        many: enqueues calls of a task, given as a list of numbers.
    """

    def __init__(self, many):
        self._many = many

    def one(self, function, i):
        """Enqueue one task."""
        _task(function).enqueue(i)

    def many(self, function, count):
        """Enqueue many."""
        self._many(_task(function), list(range(count)))


def producer(many):
    """Return the function that the harness calls to open a connection and get a `Producer`."""

    @contextlib.contextmanager
    def opening():
        from django.db import connection

        connection.ensure_connection()
        yield Producer(many)

    return opening


def _task(function):
    import django_jobs

    return getattr(django_jobs, function)
