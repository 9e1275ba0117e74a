"""Rows of schedules."""

from contextlib import contextmanager

from django.db import connection, transaction

from django_dhara import every, schedules
from django_dhara.models import Schedule
from tests.app.tasks import add


def a_schedule(name="report", **columns):
    schedules.set(name, every(hours=1), add.bind(1))
    Schedule.objects.filter(name=name).update(**columns)
    return Schedule.objects.get(name=name)


@contextmanager
def without_tables():
    """The database before the migration that adds schedules."""
    with transaction.atomic(), connection.cursor() as cursor:
        for table in ("dhara_schedule", "dhara_slot", "dhara_event"):
            cursor.execute(f"ALTER TABLE {table} RENAME TO {table}_later")
        yield
        transaction.set_rollback(True)
