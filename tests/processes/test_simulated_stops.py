"""A real worker ends its runs as `tests/testing/test_simulate.py` expects of the simulations."""

import json
import signal
from uuid import uuid4

import pytest

from django_dhara.operate import transitions
from tests.support.polling import until
from tests.support.stops import ENDINGS, ending

pytestmark = pytest.mark.thorough

_INSERT = "INSERT INTO dhara_task (id, backend, queue, function, payload) VALUES (%s, 'default', 'default', %s, %s)"
_ENDING = """
SELECT state, failures, interrupted, ARRAY(SELECT error_class FROM dhara_attempt WHERE task_id = task.id ORDER BY id)
FROM dhara_task AS task WHERE id = %s
"""


def test_a_worker_ends_its_runs_as_the_simulations_do(crew, database):
    ids = {event: [uuid4() for _ in cases] for event, cases in ENDINGS.items()}
    for event, cases in ENDINGS.items():
        for id_, (function, how, _) in zip(ids[event], cases, strict=True):
            database.rows(_INSERT, id_, function.module_path, json.dumps({"args": [how], "kwargs": {}}))

    def running(*events):
        statement = "SELECT count(*) FROM dhara_task WHERE state = 'RUNNING' AND id = ANY (%s)"
        return database.value(statement, [id_ for event in events for id_ in ids[event]])

    worker = crew.start("--concurrency", "16")
    until(lambda: not database.value("SELECT count(*) FROM dhara_task WHERE checkpoint IS NULL"))
    transitions.cancel_all(lambda *query: database.connection.execute(*query).fetchall(), ids["cancel"], wait=True)
    until(lambda: not running("cancel"))
    worker.signal(signal.SIGTERM)
    until(lambda: not running("shutdown"))
    assert worker.interrupt() == 0  # the second signal ends the drain

    for event, cases in ENDINGS.items():
        assert [ending(*database.rows(_ENDING, id_)[0]) for id_ in ids[event]] == [case[2] for case in cases]
