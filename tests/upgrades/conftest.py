"""Fixtures for per-test databases, empty or migrated to one version, and a project with generated migrations."""

from functools import cache
from uuid import uuid4

import pytest
from django.db import connections

from tests.support.processes import Database, test_database
from tests.support.upgrades import checked_out, connected
from tests.upgrades import versions
from tests.upgrades.garden import Garden
from tests.upgrades.versions import NAMES, Version


class Databases:
    """Creates databases on the test server, empty or from a template, and drops them all at the end."""

    def __init__(self):
        self._where = test_database()
        self._server = Database(**self._where | {"dbname": "postgres"})
        self._made = []

    def make(self, template="template1"):
        name = f"test_upgrade_{uuid4().hex[:12]}"
        self._server.rows(f"CREATE DATABASE {name} TEMPLATE {template}")
        self._made.append(Database(**self._where | {"dbname": name}))
        return self._made[-1]

    def replace(self, database, template):
        """Replace a database with a copy of another, and connect to it again."""
        name = database.parameters["dbname"]
        database.close()
        self._server.rows(f"DROP DATABASE {name}")
        self._server.rows(f"CREATE DATABASE {name} TEMPLATE {template}")
        database.connect()

    def close(self):
        for database in self._made:
            database.close()
            self._server.rows(f"DROP DATABASE {database.parameters['dbname']} WITH (FORCE)")
        self._server.close()


@pytest.fixture(scope="session")
def _server(django_db_setup, django_db_blocker):
    """Make sure that the test server is running and that its address is known."""
    with django_db_blocker.unblock():
        connections["default"].ensure_connection()


@pytest.fixture
def databases(_server):
    databases = Databases()
    yield databases
    databases.close()


@pytest.fixture
def database(databases):
    """A new, empty database."""
    return databases.make()


@pytest.fixture
def garden(database, tmp_path):
    """A project that uses `database` and has no migrations yet."""
    garden = Garden(tmp_path, {"default": database.parameters})
    yield garden
    garden.end()


@pytest.fixture(scope="session")
def checkout(tmp_path_factory):
    """Return a function that returns the source folder of a release."""
    return cache(lambda commit: checked_out(commit, tmp_path_factory))


@pytest.fixture
def release():
    """The commit that stands for the previous version. Override or parametrize this to use an older one."""
    return versions.previous()


@pytest.fixture
def folders(checkout, release):
    """The source folder of each version."""
    return {"previous": checkout(release), "present": versions.PROJECT}


@pytest.fixture
def both(folders, database, tmp_path):
    """Both versions on one database."""
    return [Version(name, folders[name], database, tmp_path) for name in NAMES]


@pytest.fixture
def crews(both):
    """A crew of workers for each version, by version name."""
    crews = {version.name: version.crew() for version in both}
    yield crews
    for crew in crews.values():
        crew.end()


@pytest.fixture(scope="session")
def template_of(_server, tmp_path_factory):
    """Return a function that returns the name of a database which the code in a folder has migrated."""
    templates = Databases()

    @cache
    def template_of(folder):
        database = templates.make()
        Version("template", folder, database, tmp_path_factory.mktemp("template")).migrate()
        database.close()  # a database cannot be copied while it has sessions
        return database.parameters["dbname"]

    yield template_of
    templates.close()


@pytest.fixture
def make_tables(both, databases, template_of):
    """Return a function that creates the tables of the named version, and checks their newest migration.

    Call it before anything else uses the database, which it replaces with a copy. Migrating takes much longer.
    """

    def make(name):
        version = both[NAMES.index(name)]
        databases.replace(version.database, template_of(version.folder))
        newest = version.database.value("SELECT max(name) FROM django_migrations WHERE app = 'dhara'")
        assert newest == versions.newest_migration(version.folder)

    return make


@pytest.fixture
def connection(database, settings, django_db_blocker):
    """Make this process enqueue in the database that both versions use."""
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"DATABASE": "upgraded"}}}
    with django_db_blocker.unblock(), connected("upgraded", {"NAME": database.parameters["dbname"]}) as connection:
        yield connection
