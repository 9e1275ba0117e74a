"""The function and the callers of test_collected.py. Each process imports this from `manage.py shell`."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic, sleep, time

from django.db import connection, transaction

from django_dhara import Collect, task

#: Transactions stay open while the test holds this advisory lock.
GATE = 4501
#: The number of values in each transaction that stays open.
HELD = 25


@task(collect=Collect("values", size=int(os.environ.get("SIZE", "500")), wait=float(os.environ.get("WAIT", "2"))))
def index(values: list[int]):
    sleep(0.1)  # so that kills also hit runs


def call(first, count, seconds, path):
    """Collect `count` values, and save when each was committed.

    Two transactions stay open until the gate opens, and one of them rolls back. The other values follow one per call
    at an even rate, and every twentieth is rolled back.
    """
    values, committed = range(first, first + count), {}
    with ThreadPoolExecutor() as pool:
        held = [pool.submit(_hold, values[:HELD], True), pool.submit(_hold, values[HELD : 2 * HELD], False)]
        began = monotonic()
        for position, value in enumerate(values[2 * HELD :]):
            sleep(max(0, began + seconds * position / count - monotonic()))
            committed |= _collect([value], commits=value % 20 != 0) if value % 2 == 0 else _autocommit(value)
        print("only the open transactions are left")
        for future in held:
            committed |= future.result()
    Path(path).write_text(json.dumps(list(committed.items())))


def _autocommit(value):
    index.collect([value])
    return {value: time()}


def _collect(values, *, commits, is_held=False):
    with transaction.atomic():
        for start in range(0, len(values), 7):  # so that some calls are split between two tasks
            index.collect(list(values[start : start + 7]))
        if is_held:
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_advisory_xact_lock_shared(%s)", [GATE])
        transaction.set_rollback(not commits)
    return dict.fromkeys(values, time()) if commits else {}


def _hold(values, commits):
    try:
        return _collect(values, commits=commits, is_held=True)
    finally:
        connection.close()
