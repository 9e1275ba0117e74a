"""The private PostgreSQL server of a run. It is durable, can be stopped at any time, and logs every task change."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from copy import copy
from pathlib import Path
from time import monotonic

import psycopg

from example_project.localdb.place import Place
from example_project.localdb.server import Server
from tests.support.clocks import ServerClock
from tests.support.polling import until
from tests.support.processes import Process, url_of

DATABASE, ROLE = "dhara", "app"

#: The size of a clock jump in seconds. Runs with jumps last less than half as long, so a time reveals its offset.
STEP = 3600

#: For tests only. The row lock serializes a task's changes, so `n` gives their order. `verb` is the statement's tag.
TRIGGER_LOG = """
CREATE TABLE chaos_log (
    n bigserial, at timestamptz, id uuid, was text, state text, old_lease bigint, lease bigint, worker uuid, verb text,
    run_at timestamptz, failures int, lost int, interrupted int, snoozed int, asked boolean, newly_asked boolean
);
CREATE FUNCTION chaos_log() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    INSERT INTO chaos_log VALUES (
        DEFAULT, clock_timestamp(), NEW.id, OLD.state, NEW.state, OLD.lease, NEW.lease, NEW.worker_id,
        CASE WHEN NEW.lost > OLD.lost THEN 'rescue'  -- also for the settle after the death of a shared child
             ELSE substring(current_query() FROM '/\\* dhara:(\\w+)') END,
        OLD.run_at, NEW.failures, NEW.lost, NEW.interrupted,
        NEW.snoozed, NEW.cancel_requested_at IS NOT NULL,
        NEW.cancel_requested_at IS NOT NULL AND OLD.cancel_requested_at IS NULL
    );
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_log AFTER UPDATE ON dhara_task FOR EACH ROW
    WHEN (OLD.state <> NEW.state OR OLD.lease <> NEW.lease
          OR OLD.cancel_requested_at IS DISTINCT FROM NEW.cancel_requested_at)
    EXECUTE FUNCTION chaos_log();

CREATE SEQUENCE chaos_slept;
CREATE FUNCTION chaos_slow() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    IF random() < 0.01 THEN
        PERFORM nextval('chaos_slept'), pg_sleep(0.1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_slow AFTER UPDATE ON dhara_task FOR EACH ROW EXECUTE FUNCTION chaos_slow();
ALTER TABLE dhara_task DISABLE TRIGGER chaos_slow;
"""


class ChaosServer:
    """A PostgreSQL server with fsync, which this process starts and stops at will.

    The processes of the run use an unprivileged role, so that limits apply to them and a connection slot stays free for
    the harness.

    Args:
        megabytes: the size of a dedicated disk that can be filled, which needs root. 0 uses /dev/shm if it exists.
        clock: whether the server's clock can be moved.
        settings: PostgreSQL settings.
    """

    def __init__(self, megabytes=0, *, clock=False, **settings):
        base = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        self.folder = Path(tempfile.mkdtemp(prefix="dhara-chaos-", dir=base))
        self._is_mounted = bool(megabytes)
        if megabytes:
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "dhara", self.folder], check=True)
        self.folder.chmod(0o711 if os.geteuid() == 0 else 0o700)
        self._settings = {"max_connections": "150", "shared_buffers": "64MB", **settings}
        self._environment = {}
        self.databases = [DATABASE]
        #: How far the server's clock is ahead of ours, in seconds.
        self.ahead = 0
        if clock:
            self._clock = ServerClock(self.folder)
            self._environment = self._clock.environment
        self.use("first")

    def use(self, name):
        """Switch to the cluster with this name."""
        # Do not use a test profile here, because those turn fsync off.
        self._server = Server(Place(self.folder / name, "crash"))
        self.cluster = self._server.cluster
        self.cluster.settings, self.cluster.environment = self._settings, self._environment

    def sibling(self, name):
        """Another cluster beside this one, with the same settings."""
        other = copy(self)
        other.use(name)
        return other

    def become(self, other):
        """Release this server's cluster and take over that of `other`."""
        self._server.release()
        self._server, self.cluster = other._server, other.cluster

    @property
    def place(self):
        return self._server.place

    @property
    def parameters(self):
        """The psycopg parameters for connecting as the superuser."""
        place = self.place
        return {"dbname": DATABASE, "host": str(place.sockets), "port": place.port, "user": place.user}

    @property
    def log_folders(self):
        """The folders that have a `log` folder, if the server collects its log."""
        return [self.place.data]

    @property
    def socket(self):
        return self.place.socket

    @property
    def url(self):
        """The database URL for the processes of the run."""
        return url_of({**self.parameters, "user": ROLE})

    def start(self):
        self._server.ensure(DATABASE)

    def prepare(self, log, *, keys_are_unique=True):
        """Create all tables and the trigger log."""
        self._create_role()
        self.ask(f"ALTER DATABASE {DATABASE} OWNER TO {ROLE}")
        words = [sys.executable, "manage.py", "migrate", "--run-syncdb", "-v0"]
        env = {"DJANGO_SETTINGS_MODULE": "tests.chaos.settings", "DATABASE_URL": self.url}
        migrate = Process(words, log, **env)
        assert migrate.ends() == 0, migrate.log
        self.ask(TRIGGER_LOG)
        if not keys_are_unique:
            self.ask("ALTER TABLE dhara_task DROP CONSTRAINT IF EXISTS dhara_task_key")
            self.ask("DROP INDEX IF EXISTS dhara_task_key")

    def _create_role(self):
        self.ask(f"CREATE ROLE {ROLE} LOGIN")

    def connect(self, **options):
        """Open a direct connection, bypassing any proxy or pooler, and the isolation level that a profile has set."""
        options = {"options": r"-c default_transaction_isolation=read\ committed"} | options
        return psycopg.connect(**self.parameters | options, autocommit=True, application_name="nemesis")

    def copy_database(self, name):
        """Add a database with the same tables and triggers."""
        self.ask(f"CREATE DATABASE {name} TEMPLATE {DATABASE} OWNER {ROLE}")
        self.databases.append(name)

    def ask_each(self, statement, *values):
        """Run one statement in each database, and return all rows."""
        return [row for name in self.databases for row in self.ask(statement, *values, dbname=name)]

    def ask(self, statement, *values, **options):
        """Run one statement in a new session and return its rows."""
        with self.connect(**options) as connection:
            cursor = connection.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

    def value(self, statement, *values):
        [[value]] = self.ask(statement, *values)
        return value

    def started_at(self):
        return self.value("SELECT extract(epoch FROM pg_postmaster_start_time())::float8")

    def step_clock(self, seconds):
        """Move the clock of every server process by this many seconds."""
        self.ahead += seconds
        self._clock.set_offset(self.ahead)

    def now(self):
        """The server's time, in seconds since 1970."""
        return float(self.value("SELECT extract(epoch FROM clock_timestamp())::float8"))

    def clock_offset(self):
        """The offset that converts a database time, in seconds since 1970, to a history time."""
        before = monotonic()
        now = self.now()
        return (before + monotonic()) / 2 - now + self.ahead

    def crash(self):
        """Stop the server abruptly, and return once it has exited."""
        pid = self.cluster.pid()
        os.kill(pid, signal.SIGQUIT)
        until(lambda: self.cluster.pid() is None)

    def terminate(self, where):
        """End sessions, chosen by a condition on pg_stat_activity; returns how many are gone."""
        with self.connect() as connection:
            names = ", ".join(f"'{name}'" for name in self.databases)
            pids = f"SELECT pid FROM pg_stat_activity WHERE datname IN ({names}) AND pid <> pg_backend_pid()"
            chosen = {pid for (pid,) in connection.execute(f"{pids} AND ({where})")}
            for pid in chosen:
                connection.execute("SELECT pg_terminate_backend(%s)", [pid])
            until(lambda: not chosen & {pid for (pid,) in connection.execute(pids)})
        return len(chosen)

    def log_lines(self, text):
        """Count the occurrences of `text` in the server's log."""
        return self.place.log.read_text(errors="replace").count(text) if self.place.log.exists() else 0

    def destroy(self):
        self.end()
        if self._is_mounted:
            subprocess.run(["umount", "-l", self.folder], check=False)
        shutil.rmtree(self.folder, ignore_errors=True)

    def end(self):
        """Stop the server and release it."""
        with suppress(OSError):
            self._server.stop()
        self._server.release()
