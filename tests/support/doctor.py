"""Workers and aliases for the doctor to examine."""

from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest
from django.db import connections

from django_dhara.database import sql
from django_dhara.doctor import Limits, overview
from django_dhara.doctor.context import BackendContext
from django_dhara.tasks.backends import backend_of
from tests.app.tasks import add


def shared_findings():
    """The doctor's findings about the overview's problems, read through this test's connection and clock."""
    db = SimpleNamespace(database="default", limits=Limits(), attempt=lambda name, read: read())
    db.execute = lambda statement, parameters, **settings: sql.on("default")(statement, parameters)
    return list(overview.check_problems(BackendContext(db, backend_of(add))))


@contextmanager
def an_alias(name, **settings):
    connections.databases[name] = {**connections.databases["default"], **settings}
    try:
        yield
    finally:
        with suppress(AttributeError):
            del connections[name]
        del connections.databases[name]


WORKER = {"name": "one", "host": "here", "pid": 1, "version": "2.1.0", "queues": "[]", "exclude_queues": "[]"}
WORKER |= {"backend": "default", "concurrency": 5, "lease_seconds": 30}


@pytest.fixture
def worker(patient):
    """The row of a worker that was alive `silent` seconds ago."""

    def make(silent=0.0, age=0.0, **columns):
        values = {**WORKER, **columns}
        patient.database.rows(
            f"INSERT INTO dhara_worker (id, {', '.join(values)}, heartbeat_at, started_at) VALUES (gen_random_uuid(),"
            f" {', '.join(['%s'] * len(values))}, now() - %s * interval '1 s', now() - %s * interval '1 s')",
            *values.values(), silent, age,
        )  # fmt: skip

    return make
