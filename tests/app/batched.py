"""Tasks that report the batch in which a child process runs them, and that misbehave on request."""

import json
import os
import sys
import threading
import time
from asyncio import CancelledError
from pathlib import Path

from django_dhara import Limit, task
from django_dhara.run.processes import child_process
from django_dhara.run.processes.process_executor import ProcessExecutor
from django_dhara.worker.claim.prefetch import Prefetch
from django_dhara.worker.runs import ClaimedRuns
from tests.app.tasks import mark
from tests.support.children import freeze, own_worker


def form_batches_regardless_of_load():
    """Make the worker treat each function that has run once as short, and batch all the tasks of a claim."""
    lock = threading.Lock()

    def locked(method):
        def call(*args, **kwargs):
            with lock:
                return method(*args, **kwargs)

        return call

    ClaimedRuns.take, ProcessExecutor._next_batch = locked(ClaimedRuns.take), locked(ProcessExecutor._next_batch)
    ProcessExecutor._record_duration = lambda self, run: self._durations.update({run.claim.function: 0.001})
    Prefetch.prefetch = 20
    child_process.BATCH_SECONDS = 0.4


if os.environ.get("DHARA_TEST_BATCHES"):
    form_batches_regardless_of_load()


def record(path, name):
    """Append a line about this run and its batch to the file."""
    frame = sys._getframe()
    while frame.f_code.co_name != "_run_batch":
        frame = frame.f_back
    after = len(frame.f_locals["runs"])
    before = len(frame.f_locals["claims"]) - after - 1
    line = {"name": name, "pid": os.getpid(), "batch": frame.f_locals["start_until"]}
    with Path(path).open("a") as file:
        file.write(json.dumps({**line, "before": before, "after": after}) + "\n")


def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)


@task(takes_context=True)
def step(context, path, name, action=""):
    record(path, name)
    actions = action.split()
    if "crash" in actions:
        os._exit(3)
    if "freeze" in actions:
        freeze(own_worker())
    if "progress" in actions:
        context.progress(name)
    if "checkpoint" in actions:
        context.save_checkpoint(name)
    if "wait" in actions:
        try:
            wait_for(f"{path}.go")
        except CancelledError:
            record(path, "canceled")
            raise
    return name * 400_000 if "large" in actions else name


@task(atomic=True)
def atomic_step(path, name, action=""):
    record(path, name)
    mark(name)
    if action == "crash":
        os._exit(3)


@task(limits=Limit(8))
def limited_step(path, name, action=""):
    record(path, name)
