"""Checks the database servers, in `manage.py check --database ALIAS` and before `migrate`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from traceback import walk_stack
from typing import NamedTuple

from django.core.checks import CheckMessage, Error, Warning
from django.db import connections

from django_dhara.checks.backends import check_atomic_functions
from django_dhara.checks.connections import queue_databases
from django_dhara.tasks.backends import dhara_backends

#: The oldest PostgreSQL that Django 6.1 supports and that the tests run on.
MIN_POSTGRESQL = 15


def check_servers(databases: Collection[str]) -> Iterator[CheckMessage]:
    """Check each database server that holds a queue, and the tasks that wait there."""
    backends = list(dhara_backends())
    for database in queue_databases(backends):
        if database in databases:
            server = _fetch_server_settings(database)
            yield from _check_server(database, server)
            if server.logged is None:
                yield from _check_search_path(database)
            if server.isolation in ("repeatable read", "serializable"):
                setting_name = f"default_transaction_isolation of the server of DATABASES[{database!r}]"
                for backend in backends:
                    if database in queue_databases([backend]):
                        yield from check_atomic_functions(backend.alias, setting_name)
            if _is_run_by_check():
                from django_dhara.checks import waiting

                yield from waiting.check_waiting_calls(database, backends)


def _is_run_by_check() -> bool:
    """Return whether `manage.py check` is running the checks, rather than `migrate` or the test runner.

    A waiting task must not stop those two. Django does not tell a check who runs it, so look at the callers.
    """
    callers = {(frame.f_globals.get("__name__"), frame.f_code.co_name) for frame, _ in walk_stack(None)}
    is_check = ("django.core.management.commands.check", "handle") in callers
    return is_check and ("django.test.runner", "run_checks") not in callers


class ServerSettings(NamedTuple):
    """The settings of the database server and of the task table. `logged` is None if the table does not exist."""

    version: int
    recovering: bool
    isolation: str
    autovacuum: bool
    table_autovacuum: bool
    logged: bool | None
    not_durable: str


def _fetch_server_settings(database: str) -> ServerSettings:
    with connections[database].cursor() as cursor:
        cursor.execute(
            """
            SELECT current_setting('server_version_num')::int / 10000,
                   pg_is_in_recovery(),
                   current_setting('default_transaction_isolation'),
                   current_setting('autovacuum')::bool,
                   coalesce((SELECT option_value::bool FROM pg_class, pg_options_to_table(reloptions)
                             WHERE oid = to_regclass('dhara_task') AND option_name = 'autovacuum_enabled'), true),
                   (SELECT relpersistence = 'p' FROM pg_class WHERE oid = to_regclass('dhara_task')),
                   (SELECT coalesce(string_agg(name, ', ' ORDER BY name), '') FROM pg_settings
                    WHERE name IN ('fsync', 'full_page_writes', 'synchronous_commit') AND setting = 'off')
            """
        )
        return ServerSettings(*cursor.fetchone())


def _check_server(database: str, server: ServerSettings) -> Iterator[CheckMessage]:
    if server.version < MIN_POSTGRESQL:
        yield Error(
            f"DATABASES[{database!r}] is PostgreSQL {server.version}.",
            hint=f"django_dhara needs PostgreSQL {MIN_POSTGRESQL} or later.",
            id="dhara.E010",
        )
    if server.recovering:
        yield Error(
            f"DATABASES[{database!r}] is a standby, which is read-only.",
            hint="Point it to the primary; with several hosts, set OPTIONS['target_session_attrs'] to 'read-write'.",
            id="dhara.E011",
        )
    if server.logged is False:
        yield Warning(
            f"The table dhara_task in DATABASES[{database!r}] is UNLOGGED: PostgreSQL empties it after a crash.",
            hint="ALTER TABLE dhara_task SET LOGGED;",
            id="dhara.W010",
        )
    if not (server.autovacuum and server.table_autovacuum):
        yield Warning(
            f"autovacuum is off for dhara_task in DATABASES[{database!r}]: every claim also has to read all finished "
            "tasks.",
            hint="Turn autovacuum on, for the server and for this table.",
            id="dhara.W011",
        )
    if server.not_durable:
        yield Warning(
            f"The server of DATABASES[{database!r}] may lose committed tasks in a crash: {server.not_durable} is off.",
            hint="Turn it on if you cannot afford to lose tasks.",
            id="dhara.W012",
        )


_HIDDEN_SCHEMA = """
SELECT relnamespace::regnamespace::text, current_setting('search_path') FROM pg_class
WHERE relname = 'django_migrations' AND to_regclass('django_migrations') IS NULL AND pg_has_role(relowner, 'USAGE')
ORDER BY oid LIMIT 1
"""


def _check_search_path(database: str) -> Iterator[CheckMessage]:
    with connections[database].cursor() as cursor:
        cursor.execute(_HIDDEN_SCHEMA)
        rows = cursor.fetchall()
    for schema, path in rows:
        yield Warning(
            f"DATABASES[{database!r}] has Django's tables in the schema {schema}, which is not in its search_path "
            f"({path}). `migrate` creates all tables again, empty.",
            hint=f"If those tables belong to this site, add {schema} to the end of the search_path, and drop any "
            "empty copies that `migrate` has made.",
            id="dhara.W028",
        )
