"""The import of W16, as a user writes it. Its lines are counted."""

from benchmarks.peers.shared import harness
from django_dhara import batch, task


@task
def import_row(row):
    harness.stamp(row)


@task
def close_import():
    harness.stamp(-1)


def start(rows):
    batch((import_row.bind(row) for row in rows), then=close_import.bind())
