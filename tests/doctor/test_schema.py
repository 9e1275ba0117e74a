"""The doctor finds each manual change to Dhara's tables, and following its advice exactly fixes the change."""

import psycopg
import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

TASK = """INSERT INTO dhara_task (id, backend, queue, function, payload, idempotency_key)
          VALUES (gen_random_uuid(), 'default', 'default', 'tests.app.tasks.count', '{}', 'same')"""


@pytest.mark.oldest
@pytest.mark.parametrize(
    ("change", "id_", "what"),
    [
        ("ALTER TABLE dhara_task DROP COLUMN progress", "dhara.D032", "dhara_task.progress does not exist"),
        ("ALTER TABLE dhara_task DROP COLUMN snoozed", "dhara.D032", "dhara_task.snoozed does not exist"),
        ("ALTER TABLE dhara_queue ADD COLUMN mine int NOT NULL", "dhara.D036", "dhara_queue.mine is NOT NULL"),
        ("DROP INDEX dhara_task_ready", "dhara.D037", "dhara_task has no index dhara_task_ready"),
        ("DROP INDEX dhara_task_suspects", "dhara.D037", "dhara_task has no index dhara_task_suspects"),
        ("DROP INDEX dhara_task_key", "dhara.D037", "dhara_task has no index dhara_task_key"),
        ("ALTER TABLE dhara_task DROP CONSTRAINT dhara_task_pkey", "dhara.D037", "has no index dhara_task_pkey"),
        ("ALTER TABLE dhara_minute DROP CONSTRAINT dhara_minute_key", "dhara.D037", "no index dhara_minute_key"),
        ("CREATE INDEX mine ON dhara_task (lease_until)", "dhara.D040", "mine ON public.dhara_task"),
        ("ALTER TABLE dhara_task DROP CONSTRAINT dhara_task_times", "dhara.D041", "dhara_task has no dhara_task_times"),
        ("ALTER TABLE dhara_task ADD CHECK (lost < 9) NOT VALID", "dhara.D042", "on dhara_task is NOT VALID"),
        ("ALTER TABLE dhara_task RESET (fillfactor)", "dhara.D043", "dhara_task: fillfactor is not set"),
        ("ALTER TABLE dhara_task SET (autovacuum_vacuum_scale_factor = 0.2)", "dhara.D043", "scale_factor is 0.2"),
        ("ALTER TABLE dhara_worker SET (autovacuum_enabled = off)", "dhara.D044", "is off for dhara_worker"),
        ("ALTER TABLE dhara_task SET UNLOGGED", "dhara.D045", "dhara_task is UNLOGGED"),
        ("CREATE TABLE mine (task uuid CONSTRAINT its REFERENCES dhara_task)", "dhara.D048", "its of mine"),
    ],
)  # fmt: skip
def test_a_schema_change_is_reported_and_the_advice_fixes_it(patient, change, id_, what):
    patient.does(change)
    found = patient.findings()
    assert {finding.id for finding in found} == {id_} | ({"dhara.D002", "dhara.D041"} if "snoozed" in change else set())
    assert what in found[0].what
    for finding in found:
        patient.takes(finding)
    assert patient.is_well()


def test_reports_a_missing_table(patient):
    patient.does("ALTER TABLE dhara_token RENAME TO elsewhere")
    finding = patient.has("dhara.D032")
    assert finding.what == "no table dhara_token"
    assert "sqlmigrate" in finding.do


@pytest.mark.parametrize("migration", ["0001_initial", "0030_refuse_old_workers"])
def test_reports_unapplied_migrations(patient, migration):
    patient.does(f"UPDATE django_migrations SET app = 'elsewhere' WHERE app = 'dhara' AND name = '{migration}'")
    finding = patient.has("dhara.D030")
    assert finding.what == f"{migration} not applied"
    assert finding.do == "manage.py dhara_migrate --database patient"


@pytest.mark.parametrize("last", [4, 11, 19])
def test_an_older_schema_is_reported_only_as_unapplied_migrations(patient, crew, last):
    assert crew.run("migrate", "dhara", f"{last:04}").ends() == 0
    assert patient.has("dhara.D030").what.startswith(f"{last + 1:04}_")


def test_an_empty_database_has_only_one_finding(patient):
    patient.settings["NAME"] = "postgres"
    assert patient.has("dhara.D030").what.startswith("0001_initial, 0002")


def test_reports_an_invalid_index(patient):
    patient.does("DROP INDEX dhara_task_key", TASK, TASK)
    command = "CREATE UNIQUE INDEX CONCURRENTLY dhara_task_key ON dhara_task (function, idempotency_key)"
    with pytest.raises(psycopg.errors.UniqueViolation):
        patient.does(f"{command} WHERE idempotency_key IS NOT NULL")
    patient.does("TRUNCATE dhara_task")
    finding = patient.has("dhara.D038")
    assert finding.what == "dhara_task_key on dhara_task is invalid"
    patient.takes(finding)
    assert patient.is_well()


def test_reports_an_index_left_by_a_failed_reindex(patient):
    with patient.session() as holder, patient.session(autocommit=True) as other:
        holder.execute("SELECT count(*) FROM dhara_task")
        other.execute("SET lock_timeout = '300ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            other.execute("REINDEX INDEX CONCURRENTLY dhara_task_ready")
    finding = patient.has("dhara.D038")
    assert "dhara_task_ready_cc" in finding.what
    patient.takes(finding)
    assert patient.is_well()


def test_reports_a_trigger_on_the_task_table(patient):
    patient.does(
        "CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'",
        "CREATE TRIGGER mine AFTER UPDATE ON dhara_task FOR EACH ROW EXECUTE FUNCTION nothing()",
    )
    finding = patient.has("dhara.D049")
    assert (finding.what, finding.do[:31]) == ("mine on dhara_task", "DROP TRIGGER mine ON dhara_task")


@pytest.mark.parametrize(
    ("change", "undo", "id_"),
    [
        ("ALTER TABLE dhara_task ENABLE ROW LEVEL SECURITY", "ALTER TABLE dhara_task DISABLE ROW LEVEL SECURITY",
         "dhara.D046"),
        ("REVOKE UPDATE ON dhara_task FROM stranger", "SELECT 1", "dhara.D047"),
    ],
)  # fmt: skip
def test_reports_a_role_that_cannot_access_the_rows(patient, stranger, change, undo, id_):
    patient.does(change)
    finding = patient.has(id_)
    assert "stranger" in finding.what
    if id_ == "dhara.D047":
        patient.takes(finding)
    patient.does(undo)
    assert patient.is_well()
