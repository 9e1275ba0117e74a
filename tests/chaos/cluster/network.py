"""The network of a cluster: addresses on loopback, or a namespace for each node, so that packets can be dropped."""

import os
import random
import socket
import subprocess
import sys
from pathlib import Path

from tests.support.polling import until

NUMBERS = (1, 2, 3)
_CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 1)"


class NoNamespace(Exception):
    """This process may not create a network namespace."""


def isolated(words):
    """Return a command that runs `words` in a new network namespace, which has only its own loopback interface."""
    unshare = ["unshare", "--net", *([] if os.geteuid() == 0 else ["--map-current-user", "--keep-caps"])]
    trial = [*unshare, "ip", "link", "add", "name", "one", "type", "veth", "peer", "name", "other"]
    try:
        subprocess.run(trial, check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise NoNamespace(str(getattr(error, "stderr", error)).strip()) from error
    return [*unshare, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *words]


class Loopback:
    """Each node has its own address on loopback. The addresses are random, so that two runs can use the same ports."""

    def __init__(self):
        self._prefix = f"127.{random.SystemRandom().randint(1, 254)}.{random.SystemRandom().randint(1, 254)}"
        self.proxy_address = f"{self._prefix}.10"

    def address(self, number):
        return f"{self._prefix}.{number}"

    def command(self, number, words, account=None):
        """Return a command that runs `words` on this node, as the user with this passwd entry."""
        ids = ["setpriv", f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--clear-groups"] if account else []
        return [*ids, *words]

    def open(self):
        """Loopback needs no setup."""

    def close(self):
        """Loopback needs no cleanup."""


class Namespaces(Loopback):
    """Each node has a namespace. This process's own namespace has the workers, and routes between the nodes."""

    def __init__(self):
        super().__init__()
        self._holders = {}

    def address(self, number):
        return f"10.0.{number}.2"

    def command(self, number, words, account=None):
        return ["nsenter", f"--net=/proc/{self._holders[number].pid}/ns/net", *super().command(number, words, account)]

    def open(self):
        if [name for _, name in socket.if_nameindex()] != ["lo"]:
            raise NoNamespace("this process is in the machine's own network; use `python -m tests.chaos.cluster`")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for number in NUMBERS:
            self._add(number)

    def _add(self, number):
        holder = self._holders[number] = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        until(lambda: Path(f"/proc/{holder.pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink())
        router = f"10.0.{number}.1"
        _ip(f"link add name node{number} type veth peer name eth0 netns {holder.pid}")
        _ip(f"address add {router}/24 dev node{number}", f"link set node{number} up")
        inside = ("link set lo up", f"address add {self.address(number)}/24 dev eth0", "link set eth0 up")
        _ip(*inside, f"route add default via {router}", prefix=self.command(number, []))

    def cut(self, number):
        """Silently drop all packets between this node and the others. The workers still reach every node."""
        _ip(*(f"rule add {rule} blackhole" for rule in self._rules(number)))

    def mend(self, number):
        _ip(*(f"rule delete {rule} blackhole" for rule in self._rules(number)))

    def _rules(self, number):
        for other in set(NUMBERS) - {number}:
            yield f"from {self.address(number)} to {self.address(other)}"
            yield f"from {self.address(other)} to {self.address(number)}"

    def times_out(self, number, address, port):
        """Whether an attempt to connect from this node gets no answer at all."""
        words = self.command(number, [sys.executable, "-S", "-c", _CONNECT, address, str(port)])
        return "TimeoutError" in subprocess.run(words, check=False, capture_output=True, text=True).stderr

    def close(self):
        """Delete the links first, because sockets that are still closing can keep a namespace alive for minutes."""
        for number, holder in self._holders.items():
            _ip(f"link delete node{number}")
            holder.communicate()


def _ip(*commands, prefix=()):
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)
