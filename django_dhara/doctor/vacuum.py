"""Vacuum-related checks: dead rows, bloated indexes, old transaction ids, and anything that blocks vacuum."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import DatabaseContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_bytes, format_duration
from django_dhara.models import WAITING
from django_dhara.stats import current

DEAD_ROWS = FindingType(
    "dhara.D050", Severity.WARNING,
    "Autovacuum is not keeping up",
    "Claims have to skip dead rows, and the table grows. Either an old snapshot keeps vacuum from removing them "
    "(dhara.D060 to dhara.D063), or autovacuum is too slow.",
    "Run VACUUM manually. It reports how many dead rows it could not remove, and why:\n"
    "VACUUM (ANALYZE, VERBOSE) {table};\n"
    "If it was able to remove them, speed up autovacuum and restart the server:\n"
    "ALTER SYSTEM SET autovacuum_max_workers = 6;\n"
    "ALTER SYSTEM SET autovacuum_vacuum_cost_limit = 2000;",
)  # fmt: skip
_DEAD_ROWS_SQL = """
WITH option AS (
    SELECT oid, coalesce(max(option_value) FILTER (WHERE option_name = 'autovacuum_vacuum_threshold'),
                         current_setting('autovacuum_vacuum_threshold'))::float8 AS threshold,
           coalesce(max(option_value) FILTER (WHERE option_name = 'autovacuum_vacuum_scale_factor'),
                    current_setting('autovacuum_vacuum_scale_factor'))::float8 AS factor,
           coalesce(max(option_value) FILTER (WHERE option_name = 'autovacuum_vacuum_insert_threshold'),
                    current_setting('autovacuum_vacuum_insert_threshold'))::float8 AS insert_threshold,
           coalesce(max(option_value) FILTER (WHERE option_name = 'autovacuum_vacuum_insert_scale_factor'),
                    current_setting('autovacuum_vacuum_insert_scale_factor'))::float8 AS insert_factor
    FROM pg_class LEFT JOIN LATERAL pg_options_to_table(reloptions) ON true
    WHERE relname IN ('dhara_task', 'dhara_attempt', 'dhara_minute', 'dhara_worker', 'dhara_link')
      AND relkind = 'r' GROUP BY oid
)
SELECT relname AS table, n_live_tup AS live, n_dead_tup AS dead, n_ins_since_vacuum AS inserted,
       threshold + factor * greatest(reltuples, 0) AS due,
       CASE WHEN insert_threshold < 0 THEN 'Infinity'
            ELSE insert_threshold + insert_factor * greatest(reltuples, 0) END AS insert_due,
       extract(epoch FROM statement_timestamp() - greatest(last_vacuum, last_autovacuum))::float8 AS ago
FROM option JOIN pg_stat_user_tables ON relid = oid JOIN pg_class USING (oid, relname)
WHERE pg_table_is_visible(oid) ORDER BY 1
"""


def check_dead_rows(case: DatabaseContext) -> Iterator[Finding]:
    factor = case.limits.overdue_vacuums
    for row in case.rows(_DEAD_ROWS_SQL):
        last_vacuum = "never" if row.ago is None else f"{format_duration(row.ago)} ago"
        if row.dead > factor * row.due:
            description = (
                f"{row.table} has {row.dead:,} dead rows and {row.live:,} live ones; last vacuum: {last_vacuum}"
            )
            yield DEAD_ROWS.finding(description, table=row.table, dead=row.dead, live=row.live)
        elif row.inserted > factor * row.insert_due:
            description = f"{row.table} has had {row.inserted:,} rows inserted since its last vacuum ({last_vacuum})"
            yield DEAD_ROWS.finding(description, table=row.table, inserted=row.inserted)


LARGE_INDEX = FindingType(
    "dhara.D051", Severity.INFO,
    "The index of ready tasks is bloated",
    "A long backlog has left half-empty pages behind. They use memory, and a worker reads them when it searches the "
    "whole index.",
    "REINDEX INDEX CONCURRENTLY dhara_task_ready;",
)  # fmt: skip
#: Ready tasks are counted only up to this number. If there are more, the index is never reported as too large.
_MAX_COUNTED_TASKS = 100_000


def check_ready_index_size(case: DatabaseContext) -> Iterator[Finding]:
    index_bytes = case.row("SELECT coalesce(pg_relation_size(to_regclass('dhara_task_ready')), 0) AS bytes").bytes
    if index_bytes <= case.limits.small_index_bytes:
        return
    threshold = int(min(index_bytes / case.limits.entry_bytes, _MAX_COUNTED_TASKS)) + 1
    ready_tasks = case.row(
        f"SELECT count(*) AS n FROM (SELECT 1 FROM dhara_task WHERE {WAITING} LIMIT %(threshold)s) AS t",
        threshold=threshold,
    ).n
    if ready_tasks < threshold:
        yield LARGE_INDEX.finding(
            f"{format_bytes(index_bytes)} for {ready_tasks:,} waiting tasks", bytes=index_bytes, waiting=ready_tasks
        )


WRAPAROUND_RISK = FindingType(
    "dhara.D052", Severity.ERROR,
    "A table is approaching transaction ID wraparound",
    "Vacuum could not freeze its old rows. At 2.1 billion transactions the server refuses all writes.",
    "End the transactions that hold an old snapshot (dhara.D060 to dhara.D063). Then run:\n"
    "VACUUM (FREEZE, VERBOSE) {table};",
)  # fmt: skip


def check_transaction_ids(case: DatabaseContext) -> Iterator[Finding]:
    rows = case.rows("""
        SELECT relname AS table, greatest(age(relfrozenxid), mxid_age(relminmxid)) AS age FROM pg_class
        WHERE relkind IN ('r', 't') AND relfrozenxid <> '0' AND pg_table_is_visible(oid) AND relname LIKE 'dhara\\_%%'
        UNION ALL
        SELECT 'the database', greatest(age(datfrozenxid), mxid_age(datminmxid)) FROM pg_database
        WHERE datname = current_database()
        ORDER BY age DESC LIMIT 1""")
    for row in rows:
        if row.age > case.limits.xid_age:
            table = "" if row.table == "the database" else row.table
            yield WRAPAROUND_RISK.finding(f"{row.table} is {row.age:,} transactions old", table=table, age=row.age)


STANDBY = FindingType(
    "dhara.D062", Severity.WARNING,
    "A standby holds an old snapshot",
    "With hot_standby_feedback on, a long query on the standby keeps vacuum from removing dead rows on this server.",
    "End the query on the standby {name}.\n"
    "Or run this on the standby, which may then cancel long queries:\n"
    "ALTER SYSTEM SET hot_standby_feedback = off;\n"
    "SELECT pg_reload_conf();",
)  # fmt: skip
SLOT = FindingType(
    "dhara.D063", Severity.WARNING,
    "A replication slot is far behind",
    "The server retains WAL for the replication slot, which can fill the disk. If it has an xmin, it also prevents "
    "vacuum from removing dead rows.",
    "SELECT pg_drop_replication_slot({quoted});\n"
    "Do this only if the replication slot is no longer in use. To limit how much WAL each one can retain:\n"
    "ALTER SYSTEM SET max_slot_wal_keep_size = '10GB';\n"
    "SELECT pg_reload_conf();",
)  # fmt: skip


def check_replication(case: DatabaseContext) -> Iterator[Finding]:
    """Report standbys and replication slots that hold an old snapshot or retain too much WAL."""
    # If a standby uses a replication slot, its snapshot is held by the slot instead of by its session.
    standbys = case.rows(f"""
        SELECT application_name AS name, greatest(age(backend_xmin), transactions) AS age
        FROM pg_stat_replication AS standby
        LEFT JOIN ({current.SNAPSHOTS}) AS holder ON holder.pid = standby.pid AND kind = 'slot'""")
    for row in standbys:
        if (row.age or 0) > case.limits.xmin_age:
            yield STANDBY.finding(f"{row.name} holds a snapshot that is {row.age:,} transactions old", name=row.name)
    rows = case.rows("""
        SELECT slot_name AS name, quote_literal(slot_name) AS quoted, active, slot_type AS kind,
               coalesce(greatest(age(xmin), age(catalog_xmin)), 0) AS age,
               coalesce(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn), 0)::float8 AS bytes
        FROM pg_replication_slots""")
    for row in rows:
        if row.bytes > case.limits.slot_bytes or (not row.active and row.age > case.limits.xmin_age):
            slot = f"{row.name} ({row.kind}, {'active' if row.active else 'inactive'})"
            description = f"{slot} keeps {format_bytes(row.bytes)} of WAL and the dead rows of {row.age:,} transactions"
            yield SLOT.finding(description, name=row.name, quoted=row.quoted)


LONG_WRITE = FindingType(
    "dhara.D064", Severity.WARNING,
    "A transaction that wrote tasks is still open",
    "Other sessions cannot see the tasks that it enqueued. Workers skip the tasks that it changed, and canceling or "
    "finishing such a task has to wait.",
    "SELECT pg_terminate_backend({pid});\n"
    "This rolls the transaction back, so do it only if the transaction is no longer needed.",
)  # fmt: skip
TABLE_LOCK = FindingType(
    "dhara.D065", Severity.ERROR,
    "A session holds or is waiting for a lock on a whole table",
    "Tasks cannot be enqueued, claimed or finished until the lock is released. The usual causes are a migration, "
    "VACUUM FULL, and CREATE INDEX without CONCURRENTLY.",
    "SELECT pg_terminate_backend({pid});\n"
    "Then repeat the command after SET lock_timeout = '3s'.\n"
    "Or use an alternative that does not block writes, such as CONCURRENTLY or pg_repack.",
)  # fmt: skip
_LOCKS = """
SELECT DISTINCT ON (pid, is_table_lock) pid, coalesce(application_name, '') AS name, usename AS user, mode,
       relation::regclass::text AS table, granted, mode <> ALL (%(row_modes)s) AS is_table_lock,
       extract(epoch FROM statement_timestamp() - CASE WHEN granted THEN xact_start ELSE query_start END)::float8 AS age
FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'relation' AND pid <> pg_backend_pid() AND backend_type = 'client backend'
      AND relation IN (to_regclass('dhara_task'), to_regclass('dhara_worker'))
      AND mode <> ALL (ARRAY['AccessShareLock', 'ShareUpdateExclusiveLock'])
ORDER BY pid, is_table_lock, granted DESC
"""


def check_locks(case: DatabaseContext) -> Iterator[Finding]:
    for row in case.rows(_LOCKS, row_modes=["RowShareLock", "RowExclusiveLock"]):
        session = f"process {row.pid} ({row.user}, {row.name or 'no application_name'})"
        verb = "has held" if row.granted else "has waited for"
        description = f"{session} {verb} {row.mode} on {row.table} for {format_duration(row.age or 0.0)}"
        if row.is_table_lock and (row.age or 0) > case.limits.table_lock_seconds:
            yield TABLE_LOCK.finding(description, pid=row.pid)
        elif row.granted and not row.is_table_lock and (row.age or 0) > case.limits.held_seconds:
            yield LONG_WRITE.finding(description, pid=row.pid)
