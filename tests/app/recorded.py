"""Tasks with limits that record their run times in a file. TEST_SLOTS sets the size of the limit."""

import os
import time
from pathlib import Path

from django_dhara import Limit, Rate, task

SLOTS = Limit(int(os.environ.get("TEST_SLOTS", "3")), name="slots")
PACE = Rate(10, seconds=1, burst=3, name="pace")


@task
def load():
    """Makes a worker import this module."""


@task(limits=[SLOTS, Limit(1, per="customer")], takes_context=True)
def occupy(context, customer, path, gate="/"):
    began = time.time()
    time.sleep(0.1)
    while not Path(gate).exists():
        time.sleep(0.05)
    _record(context, path, began)


@task(limits=PACE, takes_context=True)
def paced(context, path):
    _record(context, path, time.time())


def _record(context, path, began):
    with Path(path).open("a") as file:
        file.write(f"{context.task_result.id} {context.lease} {began} {time.time()}\n")
