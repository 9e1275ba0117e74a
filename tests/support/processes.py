"""Support for worker tests: real `manage.py dhara_worker` processes, and ways to break what they rely on.

A test waits for events by polling the database (`until`). It also verifies that its fault really happened: that a
process is stopped, that a session is gone, or that a restarted server has a new start time.
"""

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from time import sleep
from urllib.parse import quote, urlencode
from weakref import WeakSet

import django
import psycopg
from django.db import connections
from psycopg.types.json import Json

from django_dhara.conf import Options
from example_project.localdb.place import PROJECT
from tests.support.children import descendants_of, freeze
from tests.support.launcher import Launchers
from tests.support.polling import NEVER, TIMEOUT, exit_code, until

#: What every worker of a test runs with, unless the test says otherwise. The lease is the default one, which a busy
#: machine does not use up; the marker `lease` changes it. The end of a drain must not be what lets a worker stop.
DEFAULTS = {
    "DHARA_LEASE_SECONDS": Options().lease_seconds,
    "DHARA_SWEEP_SECONDS": 0.3,
    "DHARA_POLL_SECONDS": 0.2,
    "DHARA_DRAIN_SECONDS": NEVER,
}
MAX_LOST = Options().max_lost
#: How long a process may take to save its coverage before it is killed. That needs about half a second of CPU time.
SAVE_COVERAGE_SECONDS = 2.0

launchers = Launchers()
#: The instances of `Process` and `Database`, which `diagnosis.py` examines when a wait has run out.
all_processes, all_databases = WeakSet(), WeakSet()


def url_of(parameters):
    """A DATABASE_URL: with it a worker uses Django's own engine, which starts no server."""
    where = urlencode({"host": parameters["host"], "port": parameters["port"]}, quote_via=quote, safe="/")
    return f"postgresql://{parameters['user']}@/{parameters['dbname']}?{where}"


def free_port():
    """A TCP port that nobody listens on."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


#: The logger of Django's own receivers, and of the backport's.
DJANGOS_LOGGER = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"


class Process:
    """A running management command, with its output in a file.

    Args:
        folder: the project in which the command looks for its code first. It falls back to this project.
        settings: the settings module of that project.
    """

    def __init__(self, words, log, folder=PROJECT, settings="tests.settings", **env):
        self._path = log
        environ = {k: v for k, v in os.environ.items() if not k.startswith(("DHARA_", "DJANGO_"))}
        environ |= {"DJANGO_SETTINGS_MODULE": settings, "PYTHONUNBUFFERED": "1", "TEST_STACKS": "1"}
        environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([str(folder), str(PROJECT)]))
        environ |= {name: str(value) for name, value in (DEFAULTS | env).items()}
        with log.open("ab") as file:
            if launcher := launchers.of(words, environ, folder):
                self.popen = launcher.start(words, environ, folder, file)
            else:
                self.popen = subprocess.Popen(
                    words,
                    env=environ,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    cwd=folder,
                    start_new_session=True,
                )
        self.pid = self.popen.pid
        all_processes.add(self)

    @property
    def log(self):
        """What it has written so far."""
        return self._path.read_text(errors="replace")

    @property
    def lives(self):
        return self.popen.poll() is None

    def says(self, *texts):
        """Wait until all of these are in its output."""
        until(lambda: all(text in self.log for text in texts), what=" and ".join(map(repr, texts)))

    def signal(self, number):
        os.kill(self.pid, number)

    def ends(self, *, within=TIMEOUT):
        """Wait for its end and return the exit code."""
        return exit_code(self.popen, within=within)

    def stop(self, *, within=TIMEOUT):
        """SIGTERM; returns the exit code."""
        self.signal(signal.SIGTERM)
        return self.ends(within=within)

    def interrupt(self):
        """A second SIGTERM, late enough not to count as a repeat of one that was handled; returns the exit code."""
        sleep(1)
        return self.stop()

    def kill(self):
        """Kill the process group with SIGKILL, as abruptly as the out-of-memory killer would."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        exit_code(self.popen)

    def save_coverage(self):
        """Let a process that is about to be killed write down what it has run, if that is being measured."""
        if "COVERAGE_PROCESS_START" in os.environ and self.lives:
            with suppress(OSError, subprocess.TimeoutExpired):  # it may have just ended, or be stuck
                self.signal(signal.SIGXCPU)  # see tests/settings.py
                self.popen.wait(0 if self._stat()[0] == "T" else SAVE_COVERAGE_SECONDS)

    @contextmanager
    def frozen(self):
        """Suspend the process with SIGSTOP for the duration of the block."""
        freeze(self.pid)
        yield
        assert self._stat()[0] == "T", "it did not stay frozen"
        self.signal(signal.SIGCONT)

    @property
    def cpu_seconds(self):
        user, system = self._stat()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    @property
    def megabytes(self):
        return int(self._stat()[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6

    def _stat(self):
        return Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2].split()


class Database:
    """A direct psycopg connection to a database, outside Django."""

    def __init__(self, **parameters):
        self.parameters = parameters
        self.connect()
        all_databases.add(self)

    def connect(self):
        self.connection = psycopg.connect(**self.parameters, autocommit=True)

    def rows(self, statement, *values):
        cursor = self.connection.execute(statement, values or None)
        return cursor.fetchall() if cursor.description else []

    def value(self, statement, *values):
        [[value]] = self.rows(statement, *values)
        return value

    def add(self, name, *args, **columns):
        """A task of tests/app/tasks.py, as an enqueue would insert it."""
        values = {"backend": "default", "queue": "default", "function": f"tests.app.tasks.{name}", **columns}
        values["payload"] = Json({"args": args, "kwargs": {}})
        insert = f"INSERT INTO dhara_task (id, {', '.join(values)}) VALUES (gen_random_uuid()"
        id_ = self.value(f"{insert}{', %s' * len(values)}) RETURNING id", *values.values())
        self.rows("SELECT pg_notify('dhara_default', %s)", values["queue"])
        return id_

    def task(self, id_):
        """A task's row, by column."""
        cursor = self.connection.execute("SELECT * FROM dhara_task WHERE id = %s", [id_])
        columns = [column.name for column in cursor.description]
        return dict(zip(columns, cursor.fetchone(), strict=True))

    def states(self, *ids):
        """The states of these tasks, in order. Without ids, the set of the states of all tasks."""
        found = dict(self.rows("SELECT id, state FROM dhara_task"))
        return [found[id_] for id_ in ids] if ids else set(found.values())

    def effects(self, name=None):
        """The number of effects that task functions have recorded, optionally only those with this name."""
        return self.value("SELECT count(*) FROM app_effect WHERE task = coalesce(%s::text, task)", name)

    def history(self, id_):
        """How the failed, lost and interrupted runs of a task ended."""
        return [ended for (ended,) in self.rows("SELECT ended FROM dhara_attempt WHERE task_id = %s ORDER BY id", id_)]

    def clients(self, condition="true", *values):
        """Count the database's other sessions. An autovacuum worker is in `pg_stat_activity` too, and is left out."""
        others = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        return self.value(f"SELECT count(*) FROM pg_stat_activity WHERE {others} AND {condition}", *values)

    def sessions(self, like):
        """Server processes of sessions by their application_name."""
        statement = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE %s"
        return {pid for (pid,) in self.rows(statement, like)}

    def terminate(self, like):
        """Terminate sessions by their application_name, and wait until they are gone."""
        ended = self.sessions(like)
        for pid in ended:
            self.rows("SELECT pg_terminate_backend(%s)", pid)
        until(lambda: not ended & self.sessions(like))
        return ended

    def close(self):
        self.connection.close()


class Crew:
    """The processes of one test on one database; `project` is the folder of the code that they run."""

    def __init__(self, folder, database, project=PROJECT, **env):
        self._folder, self._project, self._env = folder, project, env
        self.database = database
        self._processes = []

    def start(self, *flags, **env):
        """A worker, ready to claim."""
        worker = self.run("dhara_worker", *flags, **env)
        until(lambda: self.is_ready(worker) or not worker.lives)
        assert worker.lives, worker.log
        return worker

    def is_ready(self, worker):
        """Whether the worker has registered and entered its main loop."""
        statement = """
            SELECT 1 FROM dhara_worker AS worker JOIN pg_stat_activity AS session
                ON session.application_name = left('dhara worker ' || worker.id, 21)
            WHERE worker.pid = %s
              AND session.query ~ 'dhara:(claim|rescue|stats|reaper|prune|owned|next|has_held|has_dead_rows)|pg_notify'
        """  # none of these statements runs while the worker is still connecting
        return self.database.rows(statement, worker.pid)

    def run(self, *words, prefix=(), **env):
        """Start any management command."""
        log = self._folder / f"process-{len(self._processes)}.log"
        words = [*prefix, sys.executable, "manage.py", *words]
        process = Process(words, log, self._project, **{**self._env, **env})
        self._processes.append(process)
        return process

    def id_of(self, worker):
        rows = self.database.rows("SELECT id FROM dhara_worker WHERE pid = %s ORDER BY started_at DESC", worker.pid)
        return rows[0][0] if rows else None

    def rescue(self, worker, max_lost=MAX_LOST):
        """Kill a worker, unless it is dead, and rescue its tasks at once, as a reaper would after their leases."""
        from django_dhara import lifecycle  # the chaos runs import this module before they set Django up

        worker.kill()
        id_ = self.id_of(worker)
        self.database.terminate(f"dhara % {str(id_)[:8]}%")  # its last claim may still be in progress
        expire = (
            "UPDATE dhara_task SET lease_until = now() - interval '1 day' WHERE state = 'RUNNING' AND worker_id = %s"
        )
        self.database.rows(expire, id_)

        def execute(statement, parameters):
            return self.database.connection.execute(statement, parameters).fetchall()

        def is_done():  # a rescue skips locked rows
            lifecycle.rescue(execute, "default", "default", max_lost=max_lost, grace_seconds=0)
            return not self.database.rows("SELECT 1 FROM dhara_task WHERE state = 'RUNNING' AND worker_id = %s", id_)

        until(is_done)

    def end(self):
        """Kill what is left, and print what was written: pytest shows it when the test has failed."""
        for process in self._processes:
            process.save_coverage()
            descendants = descendants_of(process.pid) if process.lives else []
            process.kill()
            for pid in descendants:  # in their own sessions, they would go on writing while the next test runs
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            print(f"--- {process.popen.args}, exit code {process.popen.returncode}:\n{process.log}")
        if self.database.connection.closed:
            return  # the test has stopped the server, so no sessions are left
        # The server does not notice that a client is gone while it is still executing that client's query.
        busy = "datname = current_database() AND state = 'active' AND pid <> pg_backend_pid()"
        self.database.rows(f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE {busy}")


class Proxy:
    """A TCP proxy to PostgreSQL's Unix socket that can be made slow, unresponsive or broken.

    Args:
        target: the path of the socket. Changing it affects only new connections.
    """

    def __init__(self, target):
        self.target = str(target)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._flows = Event()
        self._flows.set()
        self._sockets = set()
        self.delay = 0.0
        #: Whether to refuse new connections.
        self.refuses = False
        self.refused = 0
        #: The number of chunks that were forwarded, and of those that had to wait during a freeze.
        self.passed = self.held = 0
        #: The next statement that contains this text loses its response, and its connection is closed.
        self.swallows = b""
        self.swallowed = 0
        Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                self._lead(self._listener.accept()[0])

    def _lead(self, client):
        server = socket.socket(socket.AF_UNIX)
        self._sockets |= {client, server}  # before the check, or a connection could escape a refusal and a cut
        try:
            if self.refuses:
                raise ConnectionRefusedError
            server.connect(self.target)
        except OSError:
            self.refused += 1
            self._sockets -= {client, server}
            client.close()
            server.close()
            return
        doomed = Event()
        back = Thread(target=self._pump, args=(server, client, doomed, self._answers), daemon=True)
        back.start()
        Thread(target=self._serve, args=(client, server, doomed, back), daemon=True).start()

    def _serve(self, client, server, doomed, back):
        self._pump(client, server, doomed, self._asks)
        back.join()
        client.close()
        server.close()

    def _pump(self, source, target, doomed, passes):
        with suppress(OSError):
            while data := source.recv(65536):
                self.held += not self._flows.is_set()
                self._flows.wait()
                if self.delay:
                    sleep(self.delay)
                if not passes(data, doomed):
                    break
                target.sendall(data)
                self.passed += 1
        self._end(source, target)

    def _end(self, *ends):
        for end in ends:
            self._sockets.discard(end)
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _asks(self, data, doomed):
        if self.swallows and self.swallows in data:
            self.swallows = b""
            doomed.set()
        return True

    def _answers(self, data, doomed):
        self.swallowed += doomed.is_set()
        return not doomed.is_set()

    def freeze(self):
        """Stop forwarding data without closing any connection, like a network partition."""
        self.held = 0
        self._flows.clear()

    def thaw(self):
        self._flows.set()

    def cut(self):
        """Close all connections, and return the number of sockets closed."""
        ends = list(self._sockets)
        self._end(*ends)
        return len(ends)

    def close(self):
        self.thaw()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()


def test_database():
    """What psycopg needs to reach the database of this test run."""
    parameters = connections["default"].get_connection_params()
    return {name: parameters[name] for name in ("dbname", "host", "port", "user")}
