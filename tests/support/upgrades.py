"""Checkouts of releases, and interrupted migrations."""

import os
from contextlib import contextmanager, suppress

import pytest
from django.db import connections
from django.db.migrations.executor import MigrationExecutor

from tests.upgrades import versions


def checked_out(commit, tmp_path_factory):
    """Return the folder of a release. The processes of a test run share it, so that it is compiled only once."""
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"release-{commit}"
    if not folder.exists():
        unfinished = tmp_path_factory.mktemp("unfinished")
        try:
            versions.files_of(commit, unfinished)
        except (versions.NoHistory, FileNotFoundError) as error:
            pytest.skip(f"needs the history of the repository: {error}")
        with suppress(OSError):  # another process was faster
            unfinished.rename(folder)
    return folder


ZERO, NEWEST = [("dhara", None)], None


class Cut(Exception):
    """Simulates the process dying in the middle of a migration."""


class Cutter:
    """Interrupts a migration before each statement that it has not seen yet."""

    def __init__(self):
        self._seen = set()

    def __call__(self, execute, sql, params, many, context):
        key = str(sql), *(value for value in params or () if isinstance(value, str))
        if key not in self._seen and not str(sql).lstrip().startswith(("SELECT", "SAVEPOINT", "RELEASE", "ROLLBACK")):
            self._seen.add(key)
            raise Cut(sql)
        return execute(sql, params, many, context)

    def __len__(self):
        return len(self._seen)


@contextmanager
def connected(alias, settings):
    connections.settings[alias] = {**connections.settings["default"], "TEST": {}, **settings}
    try:
        yield connections[alias]
    finally:
        connections[alias].close()
        del connections[alias], connections.settings[alias]


def migrate(connection, targets=NEWEST):
    executor = MigrationExecutor(connection)
    if any(name and (app, name) not in executor.loader.graph for app, name in targets or ()):
        executor.loader.replace_migrations = False  # Django 5.2 does this itself only when it migrates backwards
        executor.loader.build_graph()
    executor.migrate(targets or executor.loader.graph.leaf_nodes("dhara"))


def tables(connection):
    return {name for name in connection.introspection.table_names() if name.startswith("dhara_")}


def migrate_with_cuts(connection, targets=NEWEST):
    cutter = Cutter()
    while True:
        try:
            with connection.execute_wrapper(cutter):
                migrate(connection, targets)
        except Cut:
            continue
        return len(cutter)
