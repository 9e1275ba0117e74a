"""Commands to workers, and their answers."""

import json

from tests.support.polling import until


def answer(database, worker_id, verb, argument=None):
    """Send a command to a worker, and wait for its answer."""
    statement = "INSERT INTO dhara_command (worker_id, verb, argument) VALUES (%s, %s, %s::jsonb) RETURNING id"
    id_ = database.value(statement, worker_id, verb, argument)
    until(lambda: database.value("SELECT answered_at IS NOT NULL FROM dhara_command WHERE id = %s", id_))
    return database.value("SELECT answer FROM dhara_command WHERE id = %s", id_)


def ask(database, task, lease=None):
    """Ask the worker that is running this task for its stack."""
    row = database.task(task)
    argument = json.dumps({"task": str(task), "lease": row["lease"] if lease is None else lease})
    return answer(database, row["worker_id"], "STACKS", argument)
