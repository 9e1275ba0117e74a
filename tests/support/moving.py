"""A project with another queue, and its Redis."""

import shutil
import subprocess
from uuid import uuid4

import psycopg
import pytest

from tests.moving.shop import Shop
from tests.support import processes


@pytest.fixture
def shop(db, tmp_path):
    """A shop with an empty database of its own."""
    name = f"shop_{uuid4().hex}"
    parameters = {**processes.test_database(), "dbname": name}
    with psycopg.connect(**processes.test_database(), autocommit=True) as server:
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
    port, log = processes.free_port(), tmp_path / "redis.log"
    words = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", log]
    with subprocess.Popen(words, cwd=tmp_path) as server:
        try:
            processes.until(lambda: log.exists() and "Ready to accept" in log.read_text())
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.kill()
