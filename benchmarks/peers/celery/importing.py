"""The import of W16, as a user writes it. Its lines are counted."""

import harness
from celery import chord, shared_task


@shared_task
def import_row(row):
    harness.stamp(row)


@shared_task
def close_import():
    harness.stamp(-1)


def start(rows):
    chord([import_row.s(row) for row in rows])(close_import.si())
