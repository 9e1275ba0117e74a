"""Real workers without `DURABLE_CLAIMS`, and a crash of the server that undoes a claim."""

from contextlib import contextmanager
from pathlib import Path
from time import sleep

import pytest

from django_dhara.tasks import task
from tests.support.polling import until

pytestmark = pytest.mark.thorough

#: Heartbeats and sweeps must be rare, because any durable write would also flush the claim before it.
QUIET = {"DHARA_DURABLE_CLAIMS": 0, "DHARA_LEASE_SECONDS": 120, "DHARA_SWEEP_SECONDS": 30}


@task
def wait_for_file(folder):
    """On the nth start, wait for the file "end n" and return n. This writes nothing to the database."""
    number = len(list(Path(folder).glob("start *"))) + 1
    Path(folder, f"start {number}").touch()
    while not Path(folder, f"end {number}").exists():
        sleep(0.01)
    return number


@pytest.fixture
def lazy_server(server):
    server.database.rows("ALTER SYSTEM SET wal_writer_delay = '10s'")
    server.database.rows("SELECT pg_reload_conf()")
    yield server
    server.database.rows("ALTER SYSTEM RESET wal_writer_delay")
    server.database.rows("SELECT pg_reload_conf()")


@contextmanager
def undone_claim(server, crew, worker, base):
    """Yield the id and folder of a task that is PENDING again, although it is running in the frozen worker."""
    for trial in range(5):
        folder = base / str(trial)
        folder.mkdir()
        id_ = server.database.add("", str(folder), function=wait_for_file.module_path)
        until((folder / "start 1").exists)
        with worker.frozen():
            server.stop()
            server.start()
            crew.database = server.connect()
            if crew.database.states(id_) == ["PENDING"]:
                yield id_, folder
                return
        (folder / "end 1").touch()
        until(lambda: crew.database.states() == {"COMPLETED"})
    pytest.fail("no crash has undone a claim")


def outcome(database, id_):
    until(lambda: database.states(id_) == ["COMPLETED"])
    return database.rows("SELECT result, lease, worker_id FROM dhara_task WHERE id = %s", id_)[0]


def test_a_worker_repeats_its_claim_and_the_task_runs_once(lazy_server, server_crew, tmp_path):
    crew = server_crew
    worker = crew.start(**QUIET)
    with undone_claim(lazy_server, crew, worker, tmp_path) as (id_, folder):
        (folder / "end 2").touch()
    until(lambda: crew.database.states(id_) != ["PENDING"])
    (folder / "end 1").touch()
    assert outcome(crew.database, id_) == (1, 1, crew.id_of(worker))
    assert not (folder / "start 2").exists()


def test_if_another_worker_claims_the_task_first_only_its_run_counts(lazy_server, server_crew, tmp_path):
    crew = server_crew
    worker = crew.start(**QUIET)
    with undone_claim(lazy_server, crew, worker, tmp_path) as (id_, folder):
        other = crew.start(**QUIET)
        until((folder / "start 2").exists)
    worker.says("Lost lease")
    (folder / "end 1").touch()
    assert worker.stop() == 0
    (folder / "end 2").touch()
    assert outcome(crew.database, id_) == (2, 1, crew.id_of(other))


#: A trigger that records, when a claim commits, whether the commit waits for the disk.
WITNESS = """
CREATE FUNCTION witness() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    UPDATE dhara_task SET progress = to_jsonb(current_setting('synchronous_commit')) WHERE id = NEW.id;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER witness AFTER UPDATE ON dhara_task INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.lease > OLD.lease) EXECUTE FUNCTION witness()
"""


@pytest.fixture
def witness(database):
    name = database.parameters["dbname"]
    database.rows(f'{WITNESS}; ALTER DATABASE "{name}" SET synchronous_commit = on')
    yield
    database.rows(f'DROP FUNCTION witness CASCADE; ALTER DATABASE "{name}" RESET synchronous_commit')


@pytest.mark.parametrize(("how", "setting"), [("default", "on"), ("off", "off"), ("off, pooled", "on")])
def test_claims_are_durable_by_default_and_behind_a_pooler(witness, crew, request, how, setting):
    env = {} if how == "default" else QUIET
    id_ = crew.database.add("add", 1)
    crew.run("dhara_worker", **env, **(request.getfixturevalue("pooler").env if "pooled" in how else {}))
    assert until(lambda: crew.database.task(id_)["progress"]) == setting
