import shutil
import subprocess
from uuid import uuid4

import psycopg
import pytest

from django_dhara import registry
from tests.moving.shop import Shop
from tests.workers import harness


@pytest.fixture
def shop(db, tmp_path):
    """A shop with an empty database of its own."""
    name = f"shop_{uuid4().hex}"
    parameters = {**harness.test_database(), "dbname": name}
    with psycopg.connect(**harness.test_database(), autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
        with psycopg.connect(**parameters, autocommit=True) as session:
            shop = Shop(tmp_path, session, parameters)
            yield shop
            shop.close()
        server.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def redis_url(tmp_path):
    """A Redis server of the test's own."""
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    port, log = harness.free_port(), tmp_path / "redis.log"
    words = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", log]
    with subprocess.Popen(words, cwd=tmp_path) as server:
        try:
            harness.until(lambda: log.exists() and "Ready to accept" in log.read_text())
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.kill()


@pytest.fixture
def own_registry(monkeypatch):
    """Other tests do not see the tasks that this one makes."""
    for name in ("_tasks", "limited", "plain_paths"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
