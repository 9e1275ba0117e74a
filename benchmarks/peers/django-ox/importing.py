"""The import of W16, as a user writes it. Its lines are counted."""

import harness
from django.tasks import task
from oxpull import batches


@task
def import_row(row):
    harness.stamp(row)


@task
def close_import():
    harness.stamp(-1)


def start(rows):
    batch = batches.create("import", on_success=close_import)
    for row in rows:
        batch.add(import_row, row)
    batch.seal()
