"""One machine of the cluster: a member of etcd, Patroni, and the PostgreSQL server that Patroni runs."""

import json
import os
import re
import shutil
import signal
import subprocess
from base64 import b64encode
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import psycopg

from example_project.localdb import binaries
from example_project.localdb.place import PROJECT
from tests.chaos.cluster.network import NUMBERS

DEPLOY = PROJECT / "deploy/patroni"


def program(name):
    """The path of a program, or None. Debian puts some into a folder that only root has on its PATH."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin")


def spawn(words, log, env):
    """Start a program with only these environment variables."""
    with log.open("ab") as file:
        env = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8", **env}
        return subprocess.Popen(
            words, env=env, cwd="/", stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )


class Node:
    """Runs the files in deploy/patroni, with other addresses, paths and passwords.

    Args:
        account: the passwd entry of the user who runs the programs, or None for the current user.
        dcs: additions to the cluster's settings in patroni.yml.
    """

    def __init__(self, number, network, folder, account, password, dcs):
        self.number, self.name, self.address = number, f"pg-{number}", network.address(number)
        self.folder = folder / self.name
        self._network, self._account, self._password = network, account, password
        self._processes = {}
        (self.folder / "config").mkdir(parents=True)
        shutil.copy(DEPLOY / "patroni.yml", self.folder / "config/1-deploy.yml")
        (self.folder / "config/2-drill.yml").write_text(json.dumps(self._additions(dcs)))
        if account:
            for path in (self.folder, *self.folder.rglob("*")):
                os.chown(path, account.pw_uid, account.pw_gid)

    def _additions(self, dcs):
        """Patroni merges the files of a folder. A watchdog would reset the real machine when a node is frozen."""
        paths = {"unix_socket_directories": str(self.folder), "log_directory": str(self.folder / "log")}
        return {"bootstrap": {"dcs": dcs}, "postgresql": {"parameters": paths}, "watchdog": {"mode": "off"}}

    def _environment(self, file):
        """The variables in one of the files, which are written for pg-1 at 10.0.0.11."""
        variables = {}
        for name, value in re.findall(r"^(\w+)=(.*)$", (DEPLOY / file).read_text(), re.MULTILINE):
            is_own = "," not in value
            filled = value.replace("pg-1", self.name) if is_own else value
            for number in NUMBERS:
                filled = filled.replace(f"10.0.0.1{number}", self.address if is_own else self._network.address(number))
            filled = re.sub(r"^/var/lib/(\w+)/(\d+/)?", rf"{self.folder}/\1-", filled)
            variables[name] = filled.replace("change-me", self._password)
        return variables

    # ---------------------------------------------------------------------------------------------------- the processes

    def start(self):
        self.start_etcd()
        self.start_patroni()

    def start_etcd(self):
        self._start("etcd", [], self._environment("etcd.env"))

    def start_patroni(self):
        paths = {"PATRONI_POSTGRESQL_BIN_DIR": str(binaries.find(self._account)), "HOME": str(self.folder)}
        self._start("patroni", [str(self.folder / "config")], self._environment("patroni.env") | paths)

    def _start(self, name, arguments, env):
        words = self._network.command(self.number, [program(name), *arguments], self._account)
        self._processes[name] = spawn(words, self.folder / f"{name}.log", env)

    def kill_etcd(self):
        etcd = self._processes.pop("etcd")
        etcd.kill()
        etcd.wait()

    def freeze(self):
        """Suspend every process, including those that start meanwhile. Return their ids."""
        frozen = set()
        while found := self._pids() - frozen:
            _signal(found, signal.SIGSTOP)
            frozen |= found
        return frozen

    def thaw(self):
        _signal(self._pids(), signal.SIGCONT)

    def kill(self):
        """Kill every process at the same moment."""
        _signal(self.freeze(), signal.SIGKILL)
        while self._processes:
            self._processes.popitem()[1].wait()

    def _pids(self):
        """Patroni detaches PostgreSQL from itself, so the server is found by the data folder in its arguments."""
        pids, parents = {process.pid for process in self._processes.values()}, {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                parents[int(path.name)] = int((path / "stat").read_text().rpartition(") ")[2].split()[1])
                if f"\0-D\0{self.folder}/".encode() in (path / "cmdline").read_bytes():
                    pids.add(int(path.name))
        while children := {pid for pid, parent in parents.items() if parent in pids} - pids:
            pids |= children
        return pids

    # ---------------------------------------------------------------------------------------------------- questions

    def request(self, path, body=None, seconds=2):
        """Ask Patroni's REST API. Return the status and the text, or (0, the error) if Patroni does not answer."""
        headers = {"Authorization": f"Basic {b64encode(f'patroni:{self._password}'.encode()).decode()}"}
        try:
            with closing(HTTPConnection(self.address, 8008, timeout=seconds)) as connection:
                connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
        except (OSError, HTTPException) as error:
            return 0, str(error)

    def ask(self, statement):
        """Return the first value of a query, or None if this node's PostgreSQL does not answer."""
        where = {"host": self.address, "user": "postgres", "password": self._password, "dbname": "postgres"}
        try:
            with psycopg.connect(**where, port=5432, connect_timeout=2, autocommit=True) as connection:
                return connection.execute(statement).fetchone()[0]
        except psycopg.OperationalError:
            return None

    @property
    def timeline(self):
        """The timeline on which this node writes, or None if it is not a primary."""
        name = self.ask("SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_lsn()) END")
        return name and int(name[:8], 16)

    def promoted_at(self, timeline):
        """When this node began the timeline, in seconds since 1970, according to its log. None if it has not."""
        for path in self.folder.glob("log/*.json"):
            for line in path.read_text(errors="replace").splitlines():
                if f'"selected new timeline ID: {timeline}"' in line:
                    return datetime.fromisoformat(json.loads(line)["timestamp"].replace(" UTC", "Z")).timestamp()
        return None

    def count_in_log(self, text):
        """Count the occurrences of `text` in Patroni's log."""
        return (self.folder / "patroni.log").read_text(errors="replace").count(text)


def _signal(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
