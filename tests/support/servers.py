"""Fixtures for workers on the test database, a proxy in front of it, and a separate server that tests can stop."""

import atexit
import os
import re
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from time import sleep

import psycopg
import pytest

from example_project.localdb import binaries
from example_project.localdb.place import Place
from example_project.localdb.server import Server
from tests.support import processes
from tests.support.polling import TIMEOUT, until
from tests.support.processes import Crew, Database, Proxy


@pytest.fixture
def database(transactional_db):
    """The test's database, through a session of its own."""
    database = Database(**processes.test_database())
    database.connection.execute("DELETE FROM app_effect")  # a killed worker's orphan may have outlasted its test
    yield database
    database.close()


@pytest.fixture
def crew(database, tmp_path):
    """Starts workers on the test's database, and ends them before its tables are emptied."""
    crew = Crew(tmp_path, database, DHARA_TEST_DB=database.parameters["dbname"])
    yield crew
    crew.end()


@pytest.fixture(params=["spawn", "auto"], ids=["spawn", "fork"])
def both_start_methods(request, monkeypatch):
    """Run the test with new interpreters as children, and with forks."""
    monkeypatch.setitem(processes.DEFAULTS, "DHARA_START_METHOD", request.param)


@pytest.fixture
def proxy(database):
    """A breakable proxy to the test database. Pass its `env` to a worker to connect through it."""
    where = database.parameters
    proxy = Proxy(Path(where["host"]) / f".s.PGSQL.{where['port']}")
    proxy.env = {"DATABASE_URL": f"postgresql://{where['user']}@127.0.0.1:{proxy.port}/{where['dbname']}"}
    yield proxy
    proxy.close()


class OwnServer:
    """A PostgreSQL server that a test may stop. Its data is unpacked from `archive`, if that is given."""

    def __init__(self, folder, settings=None, archive=None):
        # Use a durable profile, not a test profile, so that commits survive a crash.
        self.folder = folder
        self._server = Server(Place(folder / "crash", "crash"))
        self.cluster = self._server.cluster
        self.cluster.settings |= settings or {}
        place = self._server.place
        if archive:
            place.prepare()
            archive.seek(0)
            subprocess.run(["tar", "-xpf", "-"], cwd=place.base, stdin=archive, check=True)
        self.start()
        self.parameters = {"dbname": "dhara", "host": str(place.sockets), "port": place.port, "user": place.user}
        self.env = {"DATABASE_URL": processes.url_of(self.parameters)}
        self.database = None

    def connect(self):
        self.database = Database(**self.parameters)
        return self.database

    def start(self):
        self._server.ensure("dhara")

    def stop(self):
        """End the server at once, as a crash would, and be sure that it is gone."""
        if self.database is not None:
            self.database.close()
        pid = self.cluster.pid()
        os.kill(pid, signal.SIGQUIT)
        until(lambda: self.cluster.pid() is None)
        return pid

    def close(self):
        self._server.stop()
        self._server.release()


class Standby:
    """A read-only streaming replica of a server, which can be promoted."""

    def __init__(self, folder, primary):
        place = Place(folder / "standby", "standby")
        self._server = Server(place)
        place.prepare()
        programs = binaries.find(place.account())
        account, where = place.account(), primary.parameters
        rights = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []} if account else {}
        copy = [programs / "pg_basebackup", "-R", "-c", "fast", "-h", where["host"], "-U", where["user"]]
        if account:
            place.base.chmod(0o777)  # for the new folder inside
        subprocess.run([*copy, "-D", place.data], check=True, cwd="/", **rights)
        self._server.ensure("dhara")
        self.parameters = {**where, "host": str(place.sockets)}
        self.database = Database(**self.parameters)

    def has_all_of(self, primary):
        """Wait until the standby has replayed everything that the primary has written so far."""
        written = primary.database.value("SELECT pg_current_wal_lsn()::text")
        until(lambda: self.database.value("SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", written))

    def promote(self):
        assert self.database.value("SELECT pg_promote(wait => true)")

    def close(self):
        self.database.close()
        self._server.stop()
        self._server.release()


@pytest.fixture
def pair():
    """A primary, which may be stopped for good, and its standby; made anew for each test."""
    with an_own_server() as primary:
        primary.connect()
        standby = Standby(primary.folder, primary)
        yield primary, standby
        standby.close()
        primary.database.close()


@contextmanager
def an_own_server():
    """A server with all tables, and nothing else in it."""
    with _temporary_server(_migrated_cluster()) as server:
        yield server


@cache
def _migrated_cluster():
    """An archive of a cluster with all tables. Unpacking it is much faster than running initdb and the migrations."""
    archive = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - it is needed until the tests end
    atexit.register(archive.close)
    with _temporary_server() as server:
        words = [processes.sys.executable, "manage.py", "migrate", "--run-syncdb", "-v0"]
        migrate = processes.Process(words, server.folder / "migrate.log", **server.env)
        assert migrate.ends() == 0, migrate.log
        server.close()
        place = server.cluster.place
        subprocess.run(["tar", "-cf", "-", place.data.name], cwd=place.base, stdout=archive, check=True)
    return archive


@contextmanager
def _temporary_server(archive=None):
    folder = Path(tempfile.mkdtemp(prefix="dhara-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None))
    folder.chmod(0o711 if os.geteuid() == 0 else 0o700)
    server = OwnServer(folder, archive=archive)
    try:
        yield server
    finally:
        server.close()
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="session")
def own_cluster():
    """A server to stop, which the tests of a process share."""
    with an_own_server() as server:
        yield server


@pytest.fixture
def server(own_cluster):
    """The server to stop, up and empty."""
    own_cluster.start()
    database = own_cluster.connect()
    database.rows("TRUNCATE dhara_task, dhara_attempt, dhara_worker, dhara_command, dhara_minute, app_effect")
    yield own_cluster
    own_cluster.start()
    own_cluster.database.close()


@pytest.fixture
def server_crew(server, tmp_path):
    """Starts workers on the server that can be stopped."""
    crew = Crew(tmp_path, server.database, **server.env)
    yield crew
    crew.end()


class Pooler:
    """PgBouncer in transaction mode in front of the test database. As by default, it ignores no startup parameter."""

    PROGRAM = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")

    def __init__(self, folder, parameters, account):
        self._folder, self._account = folder, account
        self.port = processes.free_port()
        self.parameters = {**parameters, "host": "127.0.0.1", "port": self.port}
        where, name = parameters, parameters["dbname"]
        (folder / "ini").write_text(
            f"[databases]\n{name} = host={where['host']} port={where['port']} user={where['user']}\n[pgbouncer]\n"
            f"listen_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\nauth_type = any\n"
            "pool_mode = transaction\ndefault_pool_size = 5\nmax_client_conn = 300\nserver_reset_query =\n"
            f"admin_users = {where['user']}\n"
        )
        user = f"{where['user']}@127.0.0.1:{self.port}/{name}"
        self.env = {"DATABASE_URL": f"postgresql://{user}"}
        self._process = None
        self.start()

    def start(self):
        """Start PgBouncer, and wait until it accepts connections."""
        account = self._account
        rights = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []} if account else {}
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen([self.PROGRAM, self._folder / "ini"], stdout=log, stderr=log, **rights)
        until(self._answers)

    def _answers(self):
        assert self._process.poll() is None, self.log
        try:
            psycopg.connect(**self.parameters).close()
        except psycopg.OperationalError:
            return False
        return True

    @property
    def log(self):
        return (self._folder / "log").read_text()

    def kill(self):
        """Kill PgBouncer, which drops all of its connections."""
        self._process.kill()
        self._process.wait(TIMEOUT)

    def restart(self, seconds=0.0, mode="transaction"):
        """Kill PgBouncer, wait for `seconds`, and start it again in the given pool mode."""
        self.kill()
        ini = self._folder / "ini"
        ini.write_text(re.sub("pool_mode = .*", f"pool_mode = {mode}", ini.read_text()))
        sleep(seconds)
        self.start()

    @property
    def configuration(self):
        return (self._folder / "ini").read_text()

    def use(self, text):
        """Start it again with another configuration."""
        self.kill()
        (self._folder / "ini").write_text(text)
        self.start()

    def sessions(self):
        """The settings and LISTEN channels of each of the pooler's server sessions, by process id."""
        found = {}
        clients = [psycopg.connect(**self.parameters, prepare_threshold=None) for _ in range(5)]
        for client in clients:  # concurrent transactions, so that each gets its own session
            [row] = client.execute(
                "SELECT pg_backend_pid(), current_setting('statement_timeout'), current_setting('plan_cache_mode'),"
                " current_setting('default_transaction_isolation'), current_setting('search_path'),"
                " ARRAY(SELECT pg_listening_channels())"
            ).fetchall()
            found[row[0]] = row[1:]
        for client in clients:
            client.commit()
            client.close()
        return found


@pytest.fixture
def pooler(database):
    """The test database behind PgBouncer. Pass its `env` to a worker to connect through it."""
    if not Pooler.PROGRAM:
        pytest.skip("needs pgbouncer (apt-get install --no-install-recommends pgbouncer)")
    account = Place.of().account()
    folder = Path(tempfile.mkdtemp(prefix="dhara-pooler-"))
    folder.chmod(0o755)
    pooler = Pooler(folder, database.parameters, account)
    yield pooler
    pooler.kill()
    print(f"--- pgbouncer:\n{pooler.log}")
    shutil.rmtree(folder)
