"""Fixtures that make `TASKS["default"]` a sharded backend with three shards.

Each shard has a database alias and a connection of its own. `home` uses the test database's own tables, and `eu` and
`us` use copies of them in two schemas. tests/processes/test_shards.py uses three real servers instead.
"""

from unittest.mock import patch

import pytest
from django.db import OperationalError, connections

from django_dhara.admin.overview_page.shard_table import _reads
from django_dhara.models import Task
from tests.support import processes

SHARDS = {"home": "default", "eu": "db_eu", "us": "db_us"}
_CONNECTION_KEYS = {"host", "port", "user", "password"}
_TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND tablename ~ '^(dhara|app)_'"


def sharded_tasks(backend="django_dhara.backend.DharaBackend", shard_options=None, **options):
    """A TASKS setting. `options` are those of the sharded backend."""
    options = {"SHARDS": list(SHARDS), "ROUTER": "tests.app.sharded.by_tenant", **options}
    return {
        "default": {"BACKEND": "django_dhara.shards.ShardedBackend", "OPTIONS": options},
        **{
            shard: {"BACKEND": backend, "QUEUES": [], "OPTIONS": {"DATABASE": database, **(shard_options or {})}}
            for shard, database in SHARDS.items()
        },
    }


@pytest.fixture(scope="module")
def shard_schemas(django_db_setup):
    session = processes.Database(**processes.test_database())
    tables, schemas = [table for (table,) in session.rows(_TABLES)], ("db_eu", "db_us")
    for schema in schemas:
        copies = "".join(f"CREATE TABLE {schema}.{table} (LIKE {table} INCLUDING ALL);" for table in tables)
        session.rows(f"CREATE SCHEMA {schema}; {copies} INSERT INTO {schema}.dhara_sweep SELECT * FROM dhara_sweep")
    emptied = [f"{schema}.{table}" for schema in schemas for table in tables if table != "dhara_sweep"]
    yield lambda: session.rows("".join(f"DELETE FROM {table};" for table in emptied))
    session.rows(f"DROP SCHEMA {', '.join(schemas)} CASCADE")
    session.close()


@pytest.fixture
def shards(shard_schemas, transactional_db, settings, django_db_blocker):
    """Use this together with `shard_schemas`, which the test module must import too."""
    shard_schemas()
    where = processes.test_database()
    server = {"NAME": where["dbname"], **{key.upper(): where[key] for key in where.keys() & _CONNECTION_KEYS}}
    for alias in ("db_eu", "db_us"):
        path = f"{alias},public,frozen,pg_catalog"  # the schema `frozen` exists only with `frozen_clock`
        own = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"options": f"-c search_path={path}"}}
        connections.settings[alias] = connections.settings["default"] | server | own
    settings.TASKS = sharded_tasks()
    # Without `unblock()`, Django's tests would refuse to connect to these aliases.
    with django_db_blocker.unblock(), patch.dict(_reads, clear=True):
        yield
    for alias in ("db_eu", "db_us"):
        connections[alias].close()
        del connections[alias], connections.settings[alias]


def stored():
    """The (shard, function name) of every task, oldest first. Each must be in its own shard's tables."""
    rows = []
    for shard, database in SHARDS.items():
        for id_, backend, function in Task.objects.using(database).values_list("id", "backend", "function"):
            assert backend == shard
            rows.append((id_, shard, function.rpartition(".")[2]))
    return [row[1:] for row in sorted(rows)]


def take_down(shard):
    """End the shard's session, and refuse new ones, for the rest of the test."""
    connections[SHARDS[shard]].ensure_connection()
    connections.settings[SHARDS[shard]] |= {"PORT": 1}
    with pytest.raises(OperationalError), connections[SHARDS[shard]].cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(5)")
