"""Three nodes under Patroni, and HAProxy. To the rest of the harness, they look like one server: the current leader."""

import json
import secrets
import shutil

from tests.chaos.cluster.network import NUMBERS, Loopback, Namespaces
from tests.chaos.cluster.node import DEPLOY, Node, program, spawn
from tests.chaos.server import DATABASE, ROLE, ChaosServer
from tests.support.polling import until

#: The longest wait for the cluster to reach a state, in seconds. It only ends a run that is stuck.
TIMEOUT = 120
_STREAMED = "SELECT (SELECT received_tli FROM pg_stat_wal_receiver WHERE status = 'streaming')"


def wait_for(condition, what):
    """Like `until`, but poll less often, because each question opens connections."""
    return until(condition, within=TIMEOUT, what=what, pause=0.2)


class Cluster(ChaosServer):
    """The cluster in deploy/patroni.

    Args:
        drill: a `Drill` from `profiles.py`.
        logs: the folder that receives the logs of the nodes at the end.
        settings: the PostgreSQL settings that the checker needs.
    """

    def __init__(self, drill, logs, **settings):
        super().__init__()
        self.network = Namespaces() if drill.needs_namespaces else Loopback()
        self._is_synchronous, self._logs, self._password = drill.is_synchronous, logs, secrets.token_hex(16)
        dcs = {"postgresql": {"parameters": {**settings, "log_timezone": "UTC"}}}
        if not drill.is_synchronous:
            dcs |= {"synchronous_mode": False, "synchronous_mode_strict": False}
        account = self.place.account()
        self.nodes = [Node(number, self.network, self.folder, account, self._password, dcs) for number in NUMBERS]
        self.leader = self.nodes[0]
        self._haproxy = None

    @property
    def standbys(self):
        return [node for node in self.nodes if node is not self.leader]

    @property
    def log_folders(self):
        return [node.folder for node in self.nodes]

    @property
    def parameters(self):
        hosts = ",".join(node.address for node in (self.leader, *self.standbys))
        login = {"dbname": DATABASE, "user": "postgres", "password": self._password}
        return {"host": hosts, "port": 5432, "target_session_attrs": "read-write", "connect_timeout": 5, **login}

    @property
    def url(self):
        return self.url_by("hosts", self.leader.number - 1)

    def url_by(self, route, first=0):
        """The URL of the database, with the options that the manual recommends.

        Args:
            route: "haproxy" or "hosts".
            first: the index of the node with which the list of hosts begins.
        """
        login, options = f"postgresql://{ROLE}:{self._password}", "target_session_attrs=read-write&connect_timeout=2"
        hosts = [f"{self.nodes[(first + step) % len(NUMBERS)].address}:5432" for step in range(len(NUMBERS))]
        where = f"{self.network.proxy_address}:5000" if route == "haproxy" else ",".join(hosts)
        return f"{login}@{where}/{DATABASE}?{options}"

    def start(self):
        """Create the cluster, unless it exists."""
        if self._haproxy is not None:
            return
        self.network.open()
        addresses = {f"PG_{node.number}": node.address for node in self.nodes} | {"LISTEN": self.network.proxy_address}
        words = [program("haproxy"), "-db", "-f", DEPLOY / "haproxy.cfg"]
        self._haproxy = spawn(words, self._logs / "haproxy.log", addresses)
        for node in self.nodes:
            node.start()
        self.wait_until_healthy()
        with self.connect(dbname="postgres") as connection:
            connection.execute(f"CREATE DATABASE {DATABASE}")

    def _create_role(self):
        self.ask(f"CREATE ROLE {ROLE} LOGIN PASSWORD '{self._password}'")

    def wait_until_healthy(self):
        """Wait until there is a leader with two standbys, both of which may be promoted."""
        wait_for(self._is_healthy, "a leader with two standbys")

    def _is_healthy(self):
        self.leader = next((node for node in self.nodes if node.request("/primary")[0] == 200), self.leader)
        # A former leader may stream its old timeline for a moment, before Patroni stops it for a rewind.
        timeline = self.leader.timeline
        is_streaming = timeline and all(node.ask(_STREAMED) == timeline for node in self.standbys)
        return is_streaming and len(self._candidates()) == len(self.standbys)

    def successor(self):
        """The name of a standby that Patroni may promote, or None."""
        return next(iter(self._candidates()), None)

    def _candidates(self):
        status, text = self.leader.request("/cluster")
        members = json.loads(text)["members"] if status == 200 else ()
        role = "sync_standby" if self._is_synchronous else "replica"
        return [member["name"] for member in members if member["role"] == role]

    def wait_for_promotion(self, timeline):
        """Wait until a standby has left this timeline. Make it `leader`, and return the time of its promotion."""
        self.leader = wait_for(
            lambda: next((node for node in self.standbys if node.promoted_at(timeline + 1)), None), "a promotion"
        )
        wait_for(lambda: self.leader.timeline, "the end of the promotion")
        return self.leader.promoted_at(timeline + 1)

    def end(self):
        if self._haproxy is not None:
            self._haproxy.kill()
            self._haproxy.wait()
        for node in self.nodes:
            node.kill()
            for path in (*node.folder.glob("*.log"), *node.folder.glob("log/*.json")):
                shutil.copy(path, self._logs / f"{node.name}-{path.name}")
        self.network.close()
