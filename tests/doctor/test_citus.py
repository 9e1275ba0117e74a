"""The refusal of tables that Citus manages, with stand-ins for its catalogs. See also processes/test_citus.py."""

import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

PARTITIONS = (
    'CREATE TABLE pg_dist_partition (logicalrelid regclass, partmethod "char", repmodel "char", colocationid int)'
)


@pytest.mark.parametrize(
    ("row", "kind"),
    [
        ("'h', 's', 1", "distributed"),
        ("'n', 's', 1", "distributed"),
        ("'n', 't', 1", "reference"),
        ("'n', 's', 0", "Citus local"),
    ],
)
def test_reports_only_tables_of_the_queue(patient, row, kind):
    patient.does(PARTITIONS, "CREATE SCHEMA other", "CREATE TABLE other.dhara_task ()")
    patient.does(f"INSERT INTO pg_dist_partition VALUES ('app_parcel', {row}), ('other.dhara_task', {row})")
    assert patient.is_well()
    patient.does(f"INSERT INTO pg_dist_partition VALUES ('dhara_task', {row}), ('dhara_log', {row})")
    finding = patient.has("dhara.D053")
    assert finding.what == f"dhara_log, dhara_task ({kind} tables)"
    assert "SELECT undistribute_table('dhara_log');\nSELECT undistribute_table('dhara_task');" in finding.do


def test_reports_a_distributed_schema_without_querying_its_tables(patient):
    patient.does(PARTITIONS, "CREATE TABLE pg_dist_schema AS SELECT 'public'::regnamespace::oid AS schemaid")
    patient.does("INSERT INTO pg_dist_partition VALUES ('dhara_task', 'n', 's', 1), ('dhara_log', 'n', 's', 1)")
    patient.database.add("add", 1, run_at="2020-01-01")  # otherwise reported, because there is no worker
    finding = patient.has("dhara.D053")
    assert finding.what == "dhara_log, dhara_task (tables in the distributed schema public)"
    assert "ALTER TABLE dhara_task SET SCHEMA public;" in finding.do


def test_a_worker_exits_before_it_writes_anything(patient, crew):
    patient.does(PARTITIONS, "INSERT INTO pg_dist_partition VALUES ('dhara_task', 'h', 's', 1)")
    patient.database.add("add", 1)
    worker = crew.run("dhara_worker")
    assert worker.ends() == 1
    assert "Citus manages dhara_task (distributed tables)" in worker.log
    assert "manage.py dhara_doctor" in worker.log
    assert "Traceback" not in worker.log
    assert patient.database.states() == {"PENDING"}
    assert patient.database.value("SELECT count(*) FROM dhara_worker") == 0


def test_a_worker_logs_the_remedy_even_if_citus_manages_every_table(patient, crew):
    patient.does(PARTITIONS, "CREATE TABLE pg_dist_schema AS SELECT 'public'::regnamespace::oid AS schemaid")
    patient.does("INSERT INTO pg_dist_partition SELECT oid, 'n', 's', 1 FROM pg_class WHERE relkind = 'r'")
    tables = patient.has("dhara.D053").details["tables"]
    worker = crew.run("dhara_worker")
    assert worker.ends() == 1
    assert (
        f"Citus manages {', '.join(tables[:3])} and {len(tables) - 3} more (tables in the distributed schema public). "
        "Undistribute them with the SQL that `manage.py dhara_doctor` prints."
    ) in worker.log
