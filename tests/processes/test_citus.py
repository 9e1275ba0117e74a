"""The queue on the coordinator of a real Citus cluster with two nodes. Skipped unless the extension is installed."""

import json
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from example_project.localdb import binaries
from example_project.localdb.place import Place
from tests.support.polling import until
from tests.support.processes import Crew, Process
from tests.support.servers import OwnServer

pytestmark = pytest.mark.thorough

#: As in tests/app/distributed.py, which only the processes import, because it subscribes to a topic.
ROWS = 40
SETTINGS = {
    "shared_preload_libraries": "citus",
    "idle_in_transaction_session_timeout": "10min",
    # A session that turns synchronous_commit on stops between the two phases of its commit.
    "synchronous_standby_names": "absent",
    "synchronous_commit": "local",
    "citus.shard_count": "2",
    "citus.recover_2pc_interval": "-1",  # keeps the records of two-phase commits
}
PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.app.with_citus"}


def start_node(stack):
    folder = Path(tempfile.mkdtemp(prefix="dhara-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
    stack.callback(shutil.rmtree, folder, ignore_errors=True)
    folder.chmod(0o711)
    server = OwnServer(folder, SETTINGS)
    stack.callback(server.close)
    database = server.connect()
    stack.callback(database.close)
    database.rows("CREATE EXTENSION citus")
    # The servers listen only on Unix sockets, so Citus must also use the socket to connect to its own server.
    database.rows(f"ALTER SYSTEM SET citus.local_hostname = '{server.parameters['host']}'")
    database.rows("SELECT pg_reload_conf()")
    return server


@pytest.fixture
def citus():
    """The coordinator. Its tables start in the schema `shop`, except `app_parcel`, which is distributed.

    Each test gets a new cluster, because a failed test can leave distributed tables or prepared transactions behind.
    """
    if not binaries.has_library(binaries.find(Place.of().account()), "citus"):
        pytest.skip("needs the PostgreSQL extension Citus")
    with ExitStack() as stack:
        coordinator, *nodes = (start_node(stack) for _ in range(3))
        database = coordinator.database
        for function, server in (("set_coordinator_host", coordinator), *(("add_node", node) for node in nodes)):
            database.rows(f"SELECT citus_{function}(%s, %s)", server.parameters["host"], server.parameters["port"])
        for statement in (
            "CREATE SCHEMA shop",
            "CREATE ROLE shop LOGIN",
            "ALTER ROLE ALL SET search_path = shop, public",
            "SET search_path = shop, public",
        ):
            database.rows(statement)
        words = [sys.executable, "manage.py", "migrate", "--run-syncdb", "-v0"]
        migrate = Process(words, coordinator.folder / "migrate.log", **coordinator.env)
        assert migrate.ends() == 0, migrate.log
        for statement in (
            "GRANT USAGE ON SCHEMA shop TO shop",
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA shop TO shop",
            "GRANT USAGE ON ALL SEQUENCES IN SCHEMA shop TO shop",
            "ALTER TABLE app_parcel SET SCHEMA public",
            "SELECT create_distributed_table('app_parcel', 'id')",
        ):
            database.rows(statement)
        yield coordinator


@pytest.fixture
def crew(citus, tmp_path):
    """Starts processes on the coordinator, with a role that owns nothing and has no special rights."""
    url = citus.env["DATABASE_URL"].replace(f"//{citus.parameters['user']}@", "//shop@")
    crew = Crew(tmp_path, citus.database, DATABASE_URL=url, **PROJECT)
    yield crew
    crew.end()


def call(crew, function):
    shell = crew.run("shell", "-v0", "-c", f"from tests.app.distributed import {function}; {function}()")
    assert shell.ends() == 0, shell.log


def writes(database):
    """How often each owner's rows were committed. Each write must have reached both nodes."""
    rows = database.rows("""
        SELECT owner, count(*), count(DISTINCT nodename)
        FROM (SELECT owner, id FROM app_parcel OFFSET 0) AS parcel
        JOIN citus_shards ON shardid = get_shard_id_for_distribution_column('app_parcel', id) GROUP BY owner""")
    assert all(nodes == 2 for _, _, nodes in rows), rows
    return {owner: count / ROWS for owner, count, _ in rows}


def problems(crew):
    """The doctor's findings, except those about the test's role, and about functions that are slow or fail."""
    doctor = crew.run("dhara_doctor", "--format", "json")
    doctor.ends()
    findings = json.loads(doctor.log)["findings"]
    return [finding for finding in findings if finding["id"] not in ("dhara.D003", "dhara.D074", "dhara.D088")]


def run_every_kind(crew, *flags):
    database = crew.database
    call(crew, "enqueue_every_kind")
    worker = crew.start(*flags)
    scheduled = "SELECT count(*) FROM app_parcel WHERE owner = 'schedule'"
    until(lambda: database.value(scheduled) and database.states() == {"COMPLETED"})
    assert worker.stop() == 0
    written = writes(database)
    assert written.pop("schedule") >= 1
    assert written == dict.fromkeys([
        "caller", "plain", "async", "retried", "atomic", "enqueued by atomic", "event", "chain 1", "chain 2", "batch 1",
        "batch 2", "batch end", "limited 1", "limited 2", "unique", "step", "message",
    ], 1)  # fmt: skip
    assert (
        database.rows("SELECT ended, error_class FROM dhara_attempt") == [("FAILED", "django_dhara.errors.Retry")] * 2
    )
    assert "psycopg" not in worker.log


@pytest.mark.parametrize("flags", [(), ("--processes", "2")], ids=["threads", "processes"])
def test_every_kind_of_task_writes_to_both_nodes(crew, flags):
    run_every_kind(crew, *flags)


def test_an_enqueue_is_part_of_a_two_phase_commit_and_wakes_the_worker(crew):
    database = crew.database
    worker = crew.start("--poll-interval", "600")
    database.rows("LISTEN dhara_default")
    prepared = database.value("SELECT count(*) FROM pg_dist_transaction")
    call(crew, "roll_back_and_commit")
    # The channel also carries the notifications with which a worker tests its listener.
    until(lambda: "default" in [note.payload for note in database.connection.notifies(timeout=0)])
    database.rows("UNLISTEN *")
    until(lambda: database.states() == {"COMPLETED"})
    assert worker.stop() == 0
    assert writes(database) == {"committed": 1, "task of the commit": 1}
    assert database.value("SELECT count(*) FROM pg_dist_transaction") == prepared + 4  # two commits on two nodes
    assert problems(crew) == []


def test_a_task_can_start_before_the_nodes_have_committed(crew):
    database = crew.database
    code = "from tests.app.distributed import roll_back_and_commit; roll_back_and_commit()"
    caller = crew.run("shell", "-v0", "-c", code, PGOPTIONS="-c synchronous_commit=on")
    [[pid]] = until(lambda: database.rows("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
    cut = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity WHERE query ~ '^PREPARE TRANSACTION'"
    assert database.rows("SELECT result FROM run_command_on_workers(%s)", cut) == [("1",), ("1",)]
    database.rows("SELECT pg_cancel_backend(%s::int)", pid)  # ends only the wait for the standby
    caller.ends()
    assert crew.run("dhara_worker", "--burst").ends() == 0
    before = writes(database)
    assert database.value("SELECT recover_prepared_transactions()") == 2
    assert before == {"task of the commit": 1}
    assert writes(database) == {"committed": 1, "task of the commit": 1}


def assert_refused_and_apply_remedy(crew, what, logged):
    worker = crew.run("dhara_worker")
    [finding] = problems(crew)
    assert worker.ends() == 1
    assert finding["id"] == "dhara.D053"
    assert what in finding["what"]
    # The worker names only the first few tables of each kind.
    assert f"{logged}. Undistribute them with the SQL that `manage.py dhara_doctor` prints." in worker.log
    for statement in finding["details"]["command"].splitlines():
        crew.database.rows(statement)


def test_tables_that_citus_manages_are_refused_until_the_remedy_is_applied(crew):
    database = crew.database
    task = database.add("fail")
    database.rows("SELECT create_distributed_table('dhara_worker', 'id')")
    database.rows("SELECT create_distributed_table('dhara_task', NULL)")
    database.rows("SELECT create_reference_table('dhara_attempt')")
    database.rows("SELECT citus_add_local_table_to_metadata('dhara_slot')")
    what = (
        "dhara_attempt (reference tables); dhara_slot (Citus local tables); "
        "dhara_task, dhara_worker (distributed tables)"
    )
    assert_refused_and_apply_remedy(crew, what, logged=what)
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert set(database.history(task)) == {"FAILED"}
    assert problems(crew) == []


def test_a_distributed_schema_is_refused_until_the_remedy_is_applied(crew):
    database = crew.database
    task = database.add("fail")
    assert crew.run("dhara_worker", "--burst").ends() == 0
    database.rows("SELECT citus_schema_distribute('shop')")
    kind = "(tables in the distributed schema shop)"
    assert_refused_and_apply_remedy(crew, f"dhara_worker {kind}", logged=f" more {kind}")
    second = database.add("fail")  # its failure needs a new id in dhara_attempt
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert set(database.history(task)) == set(database.history(second)) == {"FAILED"}
    assert problems(crew) == []
    assert database.value("SELECT count(*) FROM pg_dist_partition WHERE logicalrelid = 'app_note'::regclass") == 1


def test_a_foreign_key_from_a_reference_table_is_refused_until_it_is_dropped(crew):
    database = crew.database
    database.rows("CREATE TABLE public.report (task_id uuid)")
    database.rows("SELECT create_reference_table('report')")
    database.rows("ALTER TABLE report ADD CONSTRAINT task FOREIGN KEY (task_id) REFERENCES dhara_task")
    found = problems(crew)
    database.rows("ALTER TABLE report DROP CONSTRAINT task")
    assert [finding["what"] for finding in found] == ["dhara_task (Citus local tables)"]
    assert problems(crew) == []
