"""Durable tasks during an upgrade: on the tables of the release before steps, and beside its workers."""

import pytest
from django.db import ProgrammingError
from psycopg.types.json import Json

from django_dhara import send
from django_dhara.flows import sweep
from tests.app import stepped
from tests.support.polling import TIMEOUT, until
from tests.support.upgrades import migrate
from tests.upgrades import versions

pytestmark = pytest.mark.thorough


@pytest.fixture
def release():
    return versions.SECOND


def test_a_durable_task_waits_for_the_migration(crews, database, make_tables, connection):
    make_tables("previous")
    worker, durable = crews["present"].run("dhara_worker"), stepped.receives.enqueue()
    until(lambda: "Run `manage.py migrate`" in worker.log)
    with pytest.raises(ProgrammingError, match=r"Run `manage.py migrate"):
        send(durable, "paid")
    assert database.rows("SELECT state, lease FROM dhara_task") == [("PENDING", 0)]
    migrate(connection)
    assert (send(durable, "paid", 7), durable.wait(TIMEOUT), worker.stop()) == ("sent", 7, 0)
    assert [line for line in worker.log.splitlines() if line.startswith("ERROR")] == []


def test_the_previous_version_runs_sweeps_and_prunes_beside_durable_tasks(crews, database, make_tables, connection):
    make_tables("present")
    caller = stepped.order.enqueue("old")
    send(caller, "paid", 7)
    assert crews["present"].run("dhara_worker", "--burst", "--queues", "default").ends() == 0

    # The old worker takes over a sweep in its new last phase, and runs the called task. Its pruner must keep that task.
    place = Json([sweep._CALLERS, caller.id, caller.id])
    database.rows("DELETE FROM dhara_sweep")
    database.rows("INSERT INTO dhara_sweep (id, due_at, place) VALUES (1, now(), %s)", place)
    database.rows("UPDATE dhara_task SET run_at = now() + interval '1 hour' WHERE queue = 'old'")
    old = crews["previous"].start("--queues", "old")
    until(lambda: database.value("SELECT place IS NULL FROM dhara_sweep"))
    database.rows("UPDATE dhara_task SET run_at = now() WHERE queue = 'old'")
    until(lambda: database.value("SELECT status FROM dhara_link WHERE kind = 'CALL'") == 3)
    assert crews["previous"].run("dhara_prune", "--completed-days=0").ends() == 0
    assert (database.states(), old.stop()) == ({"PENDING", "COMPLETED"}, 0)
    assert "Traceback" not in old.log

    # A new worker wakes the caller even if it never gets a turn in the shared sweep.
    database.rows("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
    database.rows("CREATE TRIGGER no_turn BEFORE INSERT ON dhara_sweep FOR EACH ROW EXECUTE FUNCTION refuse()")
    new = crews["present"].start("--queues", "default")
    assert (caller.wait(TIMEOUT), new.stop()) == ([3, 7], 0)

    # The old pruner leaves the steps behind, and the new one deletes them.
    left = "SELECT (SELECT count(*) FROM dhara_task) + (SELECT count(*) FROM dhara_link), count(*) FROM dhara_step"
    for name, step_count in (("previous", 5), ("present", 0)):
        assert crews[name].run("dhara_prune", "--completed-days=0").ends() == 0
        assert database.rows(left) == [(0, step_count)]
