"""Checks for the database server's version, settings, connections, notifications and clock, and for poolers."""

from __future__ import annotations

import os
import select
from collections.abc import Collection, Iterator
from datetime import date
from time import monotonic, time
from typing import Any

import psycopg
from django.db import connections
from psycopg import pq

from django_dhara.database.notify import Listener
from django_dhara.database.ownership import Ownership
from django_dhara.database.session import Busy, Disconnected, Session
from django_dhara.doctor.context import BackendContext, DatabaseContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_count, format_duration
from django_dhara.health import connection_limits
from django_dhara.health.connection_limits import OWN_CONNECTIONS
from django_dhara.lifecycle import QueueSelection
from django_dhara.stats import current
from django_dhara.tasks import registry
from django_dhara.tasks.shards import can_store

#: The last day of support for each version, from postgresql.org/support/versioning.
END_OF_LIFE = {15: date(2027, 11, 11), 16: date(2028, 11, 9), 17: date(2029, 11, 8), 18: date(2030, 11, 14)}

SESSIONS_HIDDEN = FindingType(
    "dhara.D003", Severity.INFO,
    "This role cannot see the sessions of other roles",
    "The doctor may miss sessions that hold an old snapshot, a lock or the notification queue.",
    "GRANT pg_read_all_stats TO {role};",
)  # fmt: skip


def check_session_visibility(case: DatabaseContext) -> Iterator[Finding]:
    row = case.row("""
        SELECT current_user AS role, quote_ident(current_user) AS quoted,
               pg_has_role(current_user, 'pg_read_all_stats', 'USAGE') AS is_member""")
    if not row.is_member:
        yield SESSIONS_HIDDEN.finding(f"{row.role} is not a member of pg_read_all_stats", role=row.quoted)


TOO_OLD = FindingType(
    "dhara.D010", Severity.ERROR,
    "PostgreSQL is older than the supported versions",
    "django_dhara is tested on PostgreSQL 15 and later.",
    "Upgrade the server to a version from 15 to 18.",
)  # fmt: skip
END_OF_LIFE_PASSED = FindingType(
    "dhara.D011", Severity.WARNING,
    "This version of PostgreSQL is no longer maintained",
    "This version no longer receives fixes for security issues or for bugs that cause data loss.",
    "Upgrade the server with pg_upgrade, or follow your hosting provider's instructions.",
)  # fmt: skip
UNTESTED_ENGINE = FindingType(
    "dhara.D026", Severity.WARNING,
    "This database engine is untested",
    "The queue's guarantees depend on PostgreSQL's row locks, advisory locks and notifications. CockroachDB and "
    "YugabyteDB use the same protocol, but django_dhara has not been tested on them.",
    "Keep the queue in a PostgreSQL database, and name its alias in the backend's option DATABASE.",
)  # fmt: skip
#: Other engines that use PostgreSQL's protocol, by the text that identifies them in `version()`.
_OTHER_ENGINES = {"CockroachDB": "CockroachDB", "-YB-": "YugabyteDB"}


def check_server_version(case: DatabaseContext) -> Iterator[Finding]:
    # Not `case.row()`, because another engine may not know the settings that it uses to limit a query.
    [(version,)] = case.session.execute("/* dhara:doctor */ SELECT version()")
    if engine := next((name for mark, name in _OTHER_ENGINES.items() if mark in version), None):
        yield UNTESTED_ENGINE.finding(f"{engine}, which reports {version!r}", engine=engine, version=version)
        return
    row = case.row("""SELECT current_setting('server_version') AS text, current_date AS today,
                             current_setting('server_version_num')::int / 10000 AS major""")
    end_of_life = END_OF_LIFE.get(row.major)
    if row.major < min(END_OF_LIFE):
        yield TOO_OLD.finding(f"PostgreSQL {row.text}", version=row.text)
    elif end_of_life and (end_of_life - row.today).days < case.limits.end_of_life_days:
        yield END_OF_LIFE_PASSED.finding(f"PostgreSQL {row.text} is maintained until {end_of_life}", version=row.text)


NOT_DURABLE = FindingType(
    "dhara.D012", Severity.ERROR,
    "A server crash can corrupt the database",
    "With fsync or full_page_writes off, a crash can leave partially written pages on disk.",
    "ALTER SYSTEM SET {name} = on;\n"
    "SELECT pg_reload_conf();",
)  # fmt: skip
ASYNC_COMMIT = FindingType(
    "dhara.D013", Severity.WARNING,
    "A server crash can lose enqueued tasks",
    "With synchronous_commit off, PostgreSQL confirms a commit before it is on disk. A crash loses the commits "
    "of the last half second.",
    "{undo}",
)  # fmt: skip


def check_durability(case: DatabaseContext) -> Iterator[Finding]:
    for name in ("fsync", "full_page_writes"):
        if case.settings[name] == "off":
            yield NOT_DURABLE.finding(f"{name} is off", name=name)
    if case.settings["synchronous_commit"] == "off":
        yield ASYNC_COMMIT.finding("synchronous_commit is off", undo=reset_instructions(case, "synchronous_commit"))


AUTOVACUUM_OFF = FindingType(
    "dhara.D014", Severity.ERROR,
    "Autovacuum is off on the server",
    "Every task leaves at least two dead rows behind. Without vacuum they pile up, and claiming tasks gets slower.",
    "{undo}",
)  # fmt: skip


def check_autovacuum(case: DatabaseContext) -> Iterator[Finding]:
    for name, note in (("autovacuum", ""), ("track_counts", ", without which autovacuum never starts")):
        if case.settings[name] == "off":
            yield AUTOVACUUM_OFF.finding(f"{name} is off{note}", name=name, undo=reset_instructions(case, name))


ISOLATION = FindingType(
    "dhara.D015", Severity.WARNING,
    "The default isolation level is stricter than READ COMMITTED",
    "At this level, some operations fail with a serialization error instead of waiting for a conflicting session: "
    "canceling a task, retrying a task, and enqueuing with an idempotency key. Also, a task with atomic=True cannot "
    "store its outcome if its lease was renewed while it ran.",
    "{undo}",
)  # fmt: skip


def check_isolation_level(case: DatabaseContext) -> Iterator[Finding]:
    level = case.settings["default_transaction_isolation"]
    if level in ("repeatable read", "serializable"):
        instructions = reset_instructions(case, "default_transaction_isolation")
        yield ISOLATION.finding(f"default_transaction_isolation is '{level}'", undo=instructions)


DATE_STYLE = FindingType(
    "dhara.D028", Severity.ERROR,
    "The server returns times in a style that psycopg cannot read",
    "enqueue() raises an error after inserting the task, workers exit, and the doctor cannot run its other checks.",
    "If PGDATESTYLE or DATABASES['{database}']['OPTIONS']['options'] sets the style, remove it there. Otherwise, run "
    "this as each role that your project uses, and restart its processes:\n"
    "ALTER ROLE SESSION_USER IN DATABASE {name} SET DateStyle = 'ISO';",
)  # fmt: skip


def check_date_style(case: DatabaseContext) -> Iterator[Finding]:
    row = case.row("SELECT current_setting('DateStyle') AS style, quote_ident(current_database()) AS name")
    if not row.style.startswith("ISO"):
        yield DATE_STYLE.finding(f"DateStyle is '{row.style}'", database=case.database, name=row.name)


SHORT_TIMEOUT = FindingType(
    "dhara.D016", Severity.WARNING,
    "A server timeout is too short",
    "Enqueuing waits until the commit is on disk. Finishing or canceling a task waits if another session has locked "
    "its row. With such a short timeout, these statements fail under load, and their retries add to the load.",
    "{undo}",
)  # fmt: skip


def check_short_timeouts(case: DatabaseContext) -> Iterator[Finding]:
    for name in ("statement_timeout", "lock_timeout"):
        value = float(case.settings[name])
        if 0 < value < case.limits.timeout_ms:
            yield SHORT_TIMEOUT.finding(f"{name} is {value:g} ms", name=name, undo=reset_instructions(case, name))


SESSION_TIMEOUT = FindingType(
    "dhara.D017", Severity.WARNING,
    "A server timeout can terminate running tasks or listening sessions",
    "transaction_timeout and idle_in_transaction_session_timeout end the transaction of a function with atomic=True "
    "whose own timeout is longer. idle_session_timeout ends the sessions that listen for new tasks. Until a worker "
    "has reconnected, it finds new tasks only by polling.",
    "{undo}",
)  # fmt: skip


def check_session_timeouts(case: DatabaseContext) -> Iterator[Finding]:
    aliases = {backend.alias for backend in case.backends}
    longest_timeout = max(_atomic_timeouts(aliases), default=0.0)
    for name in ("transaction_timeout", "idle_in_transaction_session_timeout"):  # transaction_timeout: PostgreSQL 17+
        value = float(case.settings.get(name, 0)) / 1000
        if 0 < value < longest_timeout:
            description = (
                f"{name} is {format_duration(value)}, "
                f"and a function with atomic=True may take {format_duration(longest_timeout)}"
            )
            yield SESSION_TIMEOUT.finding(description, name=name, undo=reset_instructions(case, name))
    name = "idle_session_timeout"
    value = float(case.settings[name]) / 1000
    if value and case.session.is_private and any(backend.settings.notify for backend in case.backends):
        description = f"{name} is {format_duration(value)}"
        yield SESSION_TIMEOUT.finding(description, name=name, undo=reset_instructions(case, name))


def _atomic_timeouts(aliases: Collection[str]) -> Iterator[float]:
    for path in registry.paths():
        task: Any = registry.known(path)
        if getattr(task, "atomic", False) and any(can_store(alias, task.backend) for alias in aliases):
            yield task.timeout or 0.0


NO_IDLE_TIMEOUT = FindingType(
    "dhara.D018", Severity.INFO,
    "A forgotten transaction can stay open forever",
    "A session that is idle in a transaction holds its locks and prevents vacuum from removing dead rows until the "
    "transaction ends.",
    "ALTER DATABASE {database}\n"
    "SET idle_in_transaction_session_timeout = '10min';",
)  # fmt: skip
#: One day. An idle_in_transaction_session_timeout longer than this is treated as no timeout at all.
_LONGEST_IDLE_MS = 86_400_000


def check_idle_timeout(case: DatabaseContext) -> Iterator[Finding]:
    value = float(case.settings["idle_in_transaction_session_timeout"])
    if value == 0 or value > _LONGEST_IDLE_MS:
        name = case.row("SELECT quote_ident(current_database()) AS name").name
        limit = format_duration(value / 1000) if value else "0 (no limit)"
        yield NO_IDLE_TIMEOUT.finding(f"idle_in_transaction_session_timeout is {limit}", database=name)


TOO_FEW_CONNECTIONS = FindingType(
    "dhara.D019", Severity.WARNING,
    "The workers may open more connections than the server allows",
    "Each worker may open a connection for each of its threads or child processes, and three of its own. Occasionally "
    "it opens a few more, which are not counted here: for the child processes that run suspects, and for the process "
    "that renews leases when the worker is blocked. When no connection is free, workers wait, and both task "
    "functions and web requests fail.",
    "Run fewer workers, lower --concurrency, or use a pooler (docs/topics/database.md, PgBouncer).\n"
    "Alternatively, raise the limit and restart the server:\n"
    "ALTER SYSTEM SET max_connections = {wanted};",
)  # fmt: skip
CONNECTIONS_USED = FindingType(
    "dhara.D020", Severity.ERROR,
    "Almost all connections are in use",
    "Once they run out, the server refuses new connections. Your application then cannot enqueue tasks, and task "
    "functions fail.",
    "Close idle sessions, or use a pooler (docs/topics/database.md, PgBouncer). To list the sessions:\n"
    "SELECT usename, application_name, state, count(*)\n"
    "FROM pg_stat_activity\n"
    "GROUP BY 1, 2, 3 ORDER BY 4 DESC;",
)  # fmt: skip
_WORKER_CONNECTIONS_SQL = f"""
SELECT coalesce(sum(concurrency + {OWN_CONNECTIONS}), 0)::int AS connections, count(*)::int AS workers
FROM dhara_worker WHERE {current.is_alive_sql()}
"""


def check_connection_count(case: DatabaseContext) -> Iterator[Finding]:
    if not case.session.is_private:
        return  # many connections may share one session
    for row in connection_limits.read_limits(case.execute):
        # A pooler keeps sessions open that are free for the next client.
        if not case.session.is_pooled and row.used >= row.max_allowed * case.limits.connection_share:
            description = f"{row.used} of {row.max_allowed} connections are used ({row.name})"
            yield CONNECTIONS_USED.finding(description, used=row.used, most=row.max_allowed)
        if case.has_table:
            demand = case.row(_WORKER_CONNECTIONS_SQL)
            if demand.connections > row.max_allowed:
                description = (
                    f"{format_count(demand.workers, 'worker')} may open {demand.connections} connections, "
                    f"but the limit is {row.max_allowed} ({row.name})"
                )
                yield TOO_FEW_CONNECTIONS.finding(description, wanted=demand.connections + 20, most=row.max_allowed)


ASYNC_CONNECTIONS = FindingType(
    "dhara.D029", Severity.WARNING,
    "Async functions may use up the connections",
    "An `async def` function keeps its connection from its first query until it ends, unless ASYNC_CONNECTIONS makes "
    "it share. When no connection is free, both task functions and web requests fail. The doctor counts the running "
    "workers, or one if there is none. It reads ASYNC_CONCURRENCY and ASYNC_CONNECTIONS from its own settings and "
    "environment.",
    "Lower ASYNC_CONNECTIONS or CONCURRENCY in the backend's OPTIONS until there is room for your site.\n"
    "See docs/topics/database.md, Connections.",
)  # fmt: skip


def check_async_connections(case: DatabaseContext) -> Iterator[Finding]:
    if not case.session.is_private or case.unapplied:
        return
    workers = [counts for backend in case.backend_contexts() for counts in _count_worker_connections(backend)]
    for_others, for_coroutines = map(sum, zip(*workers, strict=True))
    total, limit = for_others + for_coroutines, connection_limits.lowest_limit(case.execute)
    if for_coroutines and for_others <= limit.max_allowed <= total:  # a bound cannot help if the others are too many
        description = (
            f"{format_count(len(workers), 'worker')} may open {total} connections, {for_coroutines} of them for async "
            f"functions, but the limit is {limit.max_allowed} ({limit.name})"
        )
        yield ASYNC_CONNECTIONS.finding(description, connections=total, most=limit.max_allowed)


def _count_worker_connections(backend: BackendContext) -> Iterator[tuple[int, int]]:
    """Yield two numbers for each worker: the connections that are not for `async def` functions, and those that are."""
    workers = [(worker.concurrency, worker.queues, worker.exclude_queues) for worker in backend.alive]
    for slots, queues, exclude in workers or [(backend.options.slots, [], [])]:
        selection = QueueSelection(backend.alias, tuple(queues), tuple(exclude))
        yield slots + OWN_CONNECTIONS, connection_limits.count_for_coroutines(backend.options, selection)


POOLED = FindingType(
    "dhara.D021", Severity.INFO,
    "Django connects through a connection pooler",
    "The pooler may share sessions between connections. So workers use no prepared statements, reuse no connections "
    "and set no timeouts on the server, and dhara_migrate must bypass the pooler.",
    "If each connection has a session of its own, as in session mode, add this database to DHARA['PRIVATE_SESSIONS'].\n"
    "In transaction mode, set DISABLE_SERVER_SIDE_CURSORS = True for it. See docs/topics/database.md, PgBouncer.",
)  # fmt: skip
NOT_PRIVATE = FindingType(
    "dhara.D126", Severity.ERROR,
    "PRIVATE_SESSIONS includes a database whose sessions are shared",
    "Settings, locks and prepared statements would reach the pooler's other clients. Workers and dhara_migrate refuse "
    "to start if they notice that.",
    "Remove this database from PRIVATE_SESSIONS, or connect through a pooler in session mode.",
)  # fmt: skip


def check_pooler(case: DatabaseContext) -> Iterator[Finding]:
    if case.session.ownership is Ownership.CONTRADICTED:
        yield NOT_PRIVATE.finding("a connection did not keep its session to itself from one transaction to the next")
    elif not case.session.is_private:
        yield POOLED.finding("the server's process id differs from the one reported when connecting")


UNSAFE_CANCEL = FindingType(
    "dhara.D128", Severity.WARNING,
    "libpq or PgBouncer is too old to cancel statements safely",
    "A slow cancel request freezes a worker with libpq before 17, and can crash PgBouncer before 1.21. The doctor "
    "cannot recognize PgBouncer 1.20, or one that has options in ignore_startup_parameters.",
    "Upgrade to {wanted} or later.",
)  # fmt: skip


def check_cancel_requests(case: DatabaseContext) -> Iterator[Finding]:
    if (major := min(pq.version(), pq.__build_version__) // 10_000) < 17:
        yield UNSAFE_CANCEL.finding(f"psycopg has libpq {major} here", wanted="libpq 17, as in psycopg[binary] 3.2.3,")
    if case.session.is_pooled:  # PgBouncer tells its version only to admins, but accepts `options` only since 1.20
        parameters: dict[str, Any] = {"options": "-c application_name=dhara", "connect_timeout": 2}
        try:
            psycopg.connect(**connections[case.database].get_connection_params() | parameters).close()
        except psycopg.OperationalError as error:  # another pooler may reject it too, with a different message
            if "unsupported startup parameter: options" in str(error):
                yield UNSAFE_CANCEL.finding("PgBouncer behaves like a version before 1.20", wanted="PgBouncer 1.21")


HOST_LIST_OPTIONS = FindingType(
    "dhara.D027", Severity.WARNING,
    "The list of hosts lacks options that a failover needs",
    "Without target_session_attrs, Django connects to the first host that answers, even if that is a read-only "
    "standby. Without connect_timeout, it waits for two minutes if a host does not answer.",
    "In OPTIONS of DATABASES['{database}'], set 'target_session_attrs': 'read-write' and 'connect_timeout': 2.",
)  # fmt: skip


def check_host_list(case: DatabaseContext) -> Iterator[Finding]:
    parameters = connections[case.database].get_connection_params()
    if "," not in str(parameters.get("host") or parameters.get("hostaddr") or ""):
        return
    attributes = parameters.get("target_session_attrs") or os.environ.get("PGTARGETSESSIONATTRS")
    timeout = parameters.get("connect_timeout") or os.environ.get("PGCONNECT_TIMEOUT") or 0
    is_set = {"target_session_attrs": attributes in ("read-write", "primary"), "connect_timeout": str(timeout) != "0"}
    if missing := [name for name in is_set if not is_set[name]]:
        yield HOST_LIST_OPTIONS.finding(f"several hosts without {' and '.join(missing)}", database=case.database)


NO_NOTIFICATIONS = FindingType(
    "dhara.D022", Severity.WARNING,
    "Notifications are not being delivered",
    "Enqueueing a task does not wake the workers, so new tasks wait up to POLL_SECONDS for the next poll.",
    "In OPTIONS of TASKS['{backend}'], set LISTEN_DSN to a connection string that bypasses the pooler.\n"
    "Alternatively, set NOTIFY = False there to stop sending notifications that nobody receives.",
)  # fmt: skip
CANNOT_LISTEN = FindingType(
    "dhara.D023", Severity.WARNING,
    "The listening connection cannot be opened",
    "Workers keep trying to connect. Until they succeed, they find new tasks only by polling.",
    "Correct or remove LISTEN_DSN in OPTIONS of TASKS['{backend}'].",
)  # fmt: skip


def check_notifications(case: BackendContext) -> Iterator[Finding]:
    """Check that notifications arrive: listen as a worker does, and send one from another session."""
    options = case.options
    if not options.notify:
        return
    listen_session = Session(options.database, "dhara doctor", deadline_seconds=5.0, dsn=options.listen_dsn)
    try:
        listen_session.open()
        if listen_session.shares_sessions(case.db.session) or not _receives_notification(
            listen_session, case.db.session, case.alias
        ):
            yield NO_NOTIFICATIONS.finding("a test notification did not arrive", backend=case.alias)
    except (Disconnected, Busy, psycopg.Error) as error:
        yield CANNOT_LISTEN.finding(" ".join(str(error).split()), backend=case.alias)
    finally:
        listen_session.close()


def _receives_notification(listen_session: Session, notify_session: Session, alias: str) -> bool:
    listener = Listener(listen_session.raw, alias)
    listener.test(notify_session)
    poll = select.poll()
    poll.register(listen_session.raw.fileno(), select.POLLIN)
    while listener.is_receiving is None and not listener.overdue():
        poll.poll(100)
        listener.read_notified_queues()
    return bool(listener.is_receiving)


NOTIFY_QUEUE = FindingType(
    "dhara.D024", Severity.WARNING,
    "The notification queue is filling up",
    "The server keeps all notifications while a listening session stays in a transaction. When the queue is full, "
    "tasks can still be enqueued, but wait until a worker polls, for up to POLL_SECONDS. Any of your own transactions "
    "that use NOTIFY will fail on commit.",
    "Find the listening session with the oldest open transaction:\n"
    "SELECT pid, usename, application_name, xact_start\n"
    "FROM pg_stat_activity\n"
    "WHERE state LIKE 'idle in transaction%'\n"
    "ORDER BY xact_start;\n"
    "Then end that session:\n"
    "SELECT pg_terminate_backend(PID);",
)  # fmt: skip


def check_notification_queue(case: DatabaseContext) -> Iterator[Finding]:
    usage = case.row("SELECT pg_notification_queue_usage() AS usage").usage
    if usage > case.limits.notify_share:
        yield NOTIFY_QUEUE.finding(f"{usage:.0%} of the notification queue is used", usage=usage)


SKEW = FindingType(
    "dhara.D025", Severity.WARNING,
    "This machine's clock differs from the server's",
    "Due times, leases and retries use only the server's clock. However, any run_after that your code computes from "
    "this machine's clock will be off by the same amount, and log timestamps will not match the times in the admin.",
    "Synchronize both machines with NTP. To check the synchronization status, run one of these commands:\n"
    "chronyc tracking\n"
    "timedatectl timesync-status",
)  # fmt: skip


def check_clock_skew(case: DatabaseContext) -> Iterator[Finding]:
    sent_at, start_time = time(), monotonic()
    server_time = case.row("SELECT extract(epoch FROM clock_timestamp())::float8 AS now").now
    round_trip = monotonic() - start_time
    skew = server_time - (sent_at + round_trip / 2)
    if abs(skew) - round_trip > case.limits.skew_seconds:
        direction = "behind" if skew > 0 else "ahead of"
        yield SKEW.finding(f"this machine is {format_duration(abs(skew))} {direction} the server", seconds=skew)


def reset_instructions(case: DatabaseContext, name: str) -> str:
    """Return instructions for resetting a setting where it was set: in Django, or on the role, database or server."""
    if name in str(connections.settings[case.database].get("OPTIONS", {}).get("options", "")):
        return f"Remove {name} from DATABASES['{case.database}']['OPTIONS']['options']."
    overrides = case.rows(
        """
        SELECT CASE WHEN setrole = 0 THEN '' ELSE ' ROLE ' || quote_ident(pg_get_userbyid(setrole)) END AS role,
               CASE WHEN setdatabase = 0 THEN '' ELSE ' DATABASE ' || quote_ident(current_database()) END AS database
        FROM pg_db_role_setting, unnest(setconfig) AS entry
        WHERE split_part(entry, '=', 1) = %(name)s
              AND (setdatabase = 0 OR setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database()))
              AND (setrole = 0 OR pg_get_userbyid(setrole) = current_user)
        ORDER BY setrole DESC, setdatabase DESC""",
        name=name,
    )
    commands = [
        f"ALTER{row.role}{' IN' if row.role and row.database else ''}{row.database} RESET {name};" for row in overrides
    ]
    return "\n".join(commands) or f"ALTER SYSTEM RESET {name};\nSELECT pg_reload_conf();"
