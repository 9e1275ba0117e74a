"""The doctor's checks of bloat and of what blocks vacuum, with real sessions, standbys, slots and dead rows."""

from contextlib import ExitStack

import pytest

from django_dhara.backend import DharaBackend
from django_dhara.doctor import Limits, examine
from tests.support.doctor import an_alias
from tests.support.polling import until

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

TASKS = """INSERT INTO dhara_task (id, backend, queue, function, payload)
    SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.count', '{{"args": [1], "kwargs": {{}}}}'
    FROM generate_series(1, {})"""


@pytest.mark.slow
def test_reports_dead_rows_that_are_not_vacuumed(patient):
    patient.does(TASKS.format(9000), "ANALYZE dhara_task", "DELETE FROM dhara_task")
    dead = "SELECT n_dead_tup >= 9000 FROM pg_stat_user_tables WHERE relname = 'dhara_task'"
    until(lambda: patient.value_anew(dead))
    finding = patient.has("dhara.D050")
    assert "dead rows and" in finding.what
    patient.does("VACUUM (ANALYZE) dhara_task")
    until(lambda: patient.is_well_now())


def test_reports_many_inserts_since_the_last_vacuum(patient):
    patient.does("VACUUM dhara_attempt")
    patient.does("""INSERT INTO dhara_attempt (task_id, lease, number, worker_id, started_at, ended, error_class)
        SELECT gen_random_uuid(), 1, 1, gen_random_uuid(), now(), 'FAILED', 'x' FROM generate_series(1, 9000)""")
    inserted = "SELECT n_ins_since_vacuum >= 9000 FROM pg_stat_user_tables WHERE relname = 'dhara_attempt'"
    until(lambda: patient.value_anew(inserted))
    assert "dhara_attempt has had 9,000 rows inserted since its last vacuum" in patient.has("dhara.D050").what
    patient.does("TRUNCATE dhara_attempt", "VACUUM dhara_attempt")
    until(lambda: patient.is_well_now())


def test_reports_a_bloated_ready_index(patient):
    patient.does(TASKS.format(20_000))
    assert patient.is_well_now(small_index_bytes=1e5, overdue_vacuums=1e9, ready_seconds=60)
    patient.does(
        "UPDATE dhara_task SET state = 'COMPLETED', finished_at = now()", "VACUUM (INDEX_CLEANUP on) dhara_task"
    )
    finding = patient.has("dhara.D051", small_index_bytes=1e5, overdue_vacuums=1e9)
    assert "MB for 0 waiting tasks" in finding.what
    patient.takes(finding)
    assert patient.is_well(small_index_bytes=1e5, overdue_vacuums=1e9)


def test_reports_transaction_id_wraparound_risk(patient):
    patient.does("DO $$ BEGIN FOR n IN 1..3000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
    assert "transactions old" in patient.has("dhara.D052", xid_age=2500).what


def test_reports_a_session_with_an_old_snapshot(patient):
    with patient.session(application_name="report") as session:
        session.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        session.execute("SELECT count(*) FROM app_note")
        until(lambda: not patient.is_well_now(held_seconds=0.2))
        finding = patient.has("dhara.D060", held_seconds=0.2)
        assert f"Session report of postgres (process {session.info.backend_pid})" in finding.what
        assert "the session is idle in transaction" in finding.what
        patient.database.rows(finding.do.partition(";")[0])
    assert patient.is_well(held_seconds=0.2)


def test_reports_the_snapshot_of_a_hidden_session_by_its_age_in_transactions(patient, stranger):
    patient.does("REVOKE pg_read_all_stats FROM stranger")
    with patient.session() as session:
        session.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        session.execute("SELECT count(*) FROM app_note")
        patient.does(*["SELECT pg_current_xact_id()"] * 60)
        assert patient.has("dhara.D003", held_seconds=0)
        finding, _ = patient.findings(xmin_age=50)
        assert (finding.id, finding.details["pid"]) == ("dhara.D060", session.info.backend_pid)


def test_reports_a_forgotten_prepared_transaction(patient):
    patient.does("BEGIN", "CREATE TABLE mine ()", "PREPARE TRANSACTION 'it''s mine'")
    until(lambda: not patient.is_well_now(held_seconds=0.2))
    finding = patient.has("dhara.D061", held_seconds=0.2)
    assert "it's mine" in finding.what
    patient.database.rows(finding.do.partition(";")[0])
    assert patient.is_well(held_seconds=0.2)


def test_many_old_sessions_do_not_hide_a_prepared_transaction(patient):
    with ExitStack() as stack:
        for _ in range(21):
            stack.enter_context(patient.session()).execute("SELECT pg_current_xact_id()")
        patient.does("BEGIN", "CREATE TABLE mine ()", "PREPARE TRANSACTION 'mine'")
        stack.callback(patient.does, "ROLLBACK PREPARED 'mine'")
        assert "dhara.D061" in [each.id for each in patient.findings(held_seconds=0)]


def test_reports_standby_snapshots_and_inactive_replication_slots(pair):
    primary, standby = pair
    primary.database.rows("SELECT pg_create_physical_replication_slot('left', true)")
    standby.database.rows("ALTER SYSTEM SET hot_standby_feedback = on")
    standby.database.rows("ALTER SYSTEM SET wal_receiver_status_interval = '1s'")
    standby.database.rows("SELECT pg_reload_conf()")
    standby.has_all_of(primary)
    reader = type(standby.database)(**standby.parameters)
    reader.connection.autocommit = False
    reader.connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    reader.rows("SELECT count(*) FROM dhara_task")
    primary.database.rows("DO $$ BEGIN FOR n IN 1..50 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
    where = primary.parameters
    given = {"HOST": where["host"], "PORT": str(where["port"]), "NAME": where["dbname"], "USER": where["user"]}
    with an_alias("primary", **given, ENGINE="django.db.backends.postgresql", OPTIONS={}):
        backend = DharaBackend("default", {"OPTIONS": {"DATABASE": "primary"}})

        def found():
            return {one.id: one for one in examine([backend], Limits(xmin_age=20, slot_bytes=1))}

        until(lambda: {"dhara.D062", "dhara.D063"} <= found().keys())
        assert "left (physical, inactive) keeps" in found()["dhara.D063"].what
        primary.database.rows(found()["dhara.D063"].do.partition(";")[0])
        reader.close()
        until(lambda: not {"dhara.D062", "dhara.D063"} & found().keys())


@pytest.mark.parametrize("id_", ["dhara.D064", "dhara.D065"])
def test_reports_a_transaction_that_holds_locks(patient, id_):
    with patient.session(application_name="deploy") as session:
        if id_ == "dhara.D064":
            session.execute(TASKS.format(1))
        else:
            session.execute("LOCK TABLE dhara_task IN SHARE MODE")
        limits = {"held_seconds": 0.2, "table_lock_seconds": 0.2}
        until(lambda: id_ in {finding.id for finding in patient.findings(**limits)})
        finding = next(finding for finding in patient.findings(**limits) if finding.id == id_)
        assert f"process {session.info.backend_pid} (" in finding.what
        assert ", deploy) has " in finding.what
        patient.database.rows(finding.do.partition(";")[0])
    until(lambda: patient.is_well(**limits))  # on a busy machine, the doctor's own snapshot can be older than the limit
