"""Processes that use a private PostgreSQL."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from example_project.localdb.cluster import Cluster
from example_project.localdb.place import PROJECT, Place
from tests.support.polling import TIMEOUT, exit_code, until

ROOT = os.geteuid() == 0

#: A script that uses the server. It prints "up" once connected and again for each input line, and exits at end of
#: input.
USER = """
import sys
from example_project.localdb import server
local = server.for_profile()
local.ensure("dhara")
print("up", flush=True)
for line in sys.stdin:
    local.ensure("dhara")
    print("up", flush=True)
"""

#: A minimal Django project that uses the engine. It calls `django.setup()`, so tests can append their own code.
DJANGO = """
import sys
from django.conf import settings
from example_project import localdb
settings.configure(
    DATABASES={"default": localdb.database()},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
import django
django.setup()
from django.core.management import call_command, execute_from_command_line
from django.db import connection
"""


class Lab:
    """One cluster in `home`, and the processes of one test."""

    def __init__(self, home: Path, profile: str = "test") -> None:
        self.home = home
        self.processes: list[subprocess.Popen] = []
        self.cluster = Cluster(Place(home / profile, profile))
        self.base = self.cluster.place.base
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("PG", "DATABASE_URL", "DJANGO"))}
        self.env |= {"LOCALDB_HOME": str(home), "LOCALDB_PROFILE": profile, "PYTHONPATH": str(PROJECT)}

    def spawn(self, code: str, **env: str) -> subprocess.Popen:
        """Start a Python process in a group of its own, so that a test can kill it with everything it started."""
        process = subprocess.Popen(
            [sys.executable, "-c", code],
            env=self.env | env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.processes.append(process)
        return process

    def user(self) -> subprocess.Popen:
        """Start a process that uses the server, and wait until the server answers it."""
        process = self.spawn(USER)
        heard(process)
        return process

    def run(self, code: str, **env: str) -> str:
        """Run Python code to its clean end and return what it printed."""
        process = self.spawn(code, **env)
        out, err = process.communicate(timeout=TIMEOUT)
        assert process.returncode == 0, err
        return out

    def command(self, *words: str, **env: str) -> subprocess.CompletedProcess:
        """Run `python -m example_project.localdb`."""
        command = [sys.executable, "-m", "example_project.localdb", *words]
        return subprocess.run(command, env=self.env | env, capture_output=True, text=True, timeout=TIMEOUT, check=False)

    def is_up(self) -> bool:
        return self.cluster.reply() == "ready"

    def postmasters(self) -> list[int]:
        """Return the process ids of all postmasters on this lab's data directory, according to `ps`."""
        listing = subprocess.run(["ps", "-eww", "-o", "pid=,args="], capture_output=True, text=True, check=True).stdout
        lines = (line.split(None, 1) for line in listing.splitlines() if f"-D {self.cluster.place.data}" in line)
        return [int(pid) for pid, args in lines if args.split()[0].endswith("postgres")]

    def kill_server(self) -> int:
        """Kill the postmaster with SIGKILL, wait until it is gone, and return its process id."""
        pid = self.cluster.pid()
        os.kill(pid, signal.SIGKILL)
        until(lambda: self.cluster.pid() is None)
        return pid

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout, process.stderr):
                stream.close()
        end(*self.postmasters())
        shutil.rmtree(self.home, ignore_errors=True)
        if not self.cluster.place.sockets.is_relative_to(self.home):
            shutil.rmtree(self.cluster.place.sockets, ignore_errors=True)


def end(*postmasters: int) -> None:
    """Stop servers immediately with SIGQUIT. SIGKILL would leak their shared memory once their data is deleted."""
    for pid in postmasters:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGQUIT)
    for pid in postmasters:
        until(lambda pid=pid: not _lives(pid))


def _lives(pid: int) -> bool:
    state = subprocess.run(["ps", "-p", str(pid), "-o", "stat="], capture_output=True, text=True, check=False).stdout
    return bool(state) and not state.startswith("Z")


def heard(process: subprocess.Popen, word: str = "up") -> None:
    """Wait for the process to say `word`."""
    line = process.stdout.readline()
    assert line == f"{word}\n", line or process.stderr.read()


def leave(process: subprocess.Popen) -> None:
    """Let the process end cleanly."""
    process.stdin.close()
    assert exit_code(process) == 0, process.stderr.read()
