"""Helpers for inspecting the child processes of workers."""

import os
from contextlib import suppress
from pathlib import Path

from tests.support.polling import until


def children_of(worker):
    """The processes that a worker has started."""
    return {int(pid) for pid in Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text().split()} | {
        int(pid)
        for thread in Path(f"/proc/{worker.pid}/task").iterdir()
        for pid in (thread / "children").read_text().split()
    }


def lives(pid):
    with suppress(ProcessLookupError, FileNotFoundError):
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


def where(database, name):
    """The id of the process in which a task function recorded this effect."""
    until(lambda: database.effects(name))
    return int(database.value("SELECT worker FROM app_effect WHERE task = %s ORDER BY id DESC LIMIT 1", name))


def cancel(database, task, worker_id):
    database.rows("UPDATE dhara_task SET cancel_requested_at = now() WHERE id = %s", task)
    argument = f'{{"task": "{task}", "lease": {database.task(task)["lease"]}}}'
    database.rows(
        "INSERT INTO dhara_command (worker_id, verb, argument) VALUES (%s, 'CANCEL', %s)", worker_id, argument
    )
