"""Moves the connections of a process to the new primary after a failover, if the settings name several addresses.

A primary that is frozen still accepts connections and acknowledges packets, so no keepalive detects it. Each new
connection would wait for that host first, and a query on an existing one would wait forever. A proxy avoids both by
closing connections and by routing new ones. Without a proxy, this module does the same for a worker's process.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple

import psycopg

#: An IP address or the folder of a Unix socket, and a port.
Address = tuple[str, int]


class Primary(NamedTuple):
    """A server that accepts writes."""

    #: The name in the settings.
    host: str
    address: Address
    #: When the server started. Several addresses can lead to the same server, and then this is the same, too.
    started_at: str


class _Socket(NamedTuple):
    alias: str
    address: Address
    #: Tells this socket from a later file that has the same descriptor.
    inode: int


#: The current primary of each database alias.
primaries: dict[str, Primary] = {}
#: The sockets to shut down after a failover, by their descriptors. Some of them have been closed since.
_sockets: dict[int, _Socket] = {}
#: Hosts are tried in the order of these numbers, which are 0 by default. The keys are (host, port).
_ranks: dict[tuple[str, int], float] = {}


def try_first(host: str, port: int) -> None:
    """Move a host that has accepted a connection to the front of its list."""
    _ranks[host, port] = -monotonic()


def try_last(host: str, port: int) -> None:
    """Move a host that has stopped responding to the end of its list."""
    _ranks[host, port] = monotonic()


def sort_hosts(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the connection parameters with their hosts in the order in which to try them."""
    hosts = str(parameters.get("host") or parameters.get("hostaddr") or "").split(",")
    if len(hosts) == 1:
        return dict(parameters)
    lists = {name: str(parameters.get(name) or "").split(",") for name in ("host", "hostaddr", "port")}
    ports = lists["port"] if len(lists["port"]) == len(hosts) else lists["port"][:1] * len(hosts)
    ranks = [_ranks.get((host, _port_number(port)), 0.0) for host, port in zip(hosts, ports, strict=True)]
    order = sorted(range(len(hosts)), key=ranks.__getitem__)
    # A list of another length is either a single port for all hosts, or a mistake for psycopg to report.
    reordered = {name: ",".join(each[i] for i in order) for name, each in lists.items() if len(each) == len(hosts)}
    return {**parameters, **reordered}


def _port_number(port: str) -> int:
    port = (port or os.environ.get("PGPORT", "")).strip()
    return int(port) if port.isdecimal() else 5432


def address_of(connection: psycopg.Connection[Any]) -> Address:
    pgconn = connection.pgconn
    return os.fsdecode(pgconn.hostaddr or pgconn.host), _port_number(pgconn.port.decode())


def watch(alias: str, connection: psycopg.Connection[Any]) -> None:
    """Have this connection shut down if another server becomes the primary of its alias."""
    descriptor = connection.fileno()
    _sockets[descriptor] = _Socket(alias, address_of(connection), os.fstat(descriptor).st_ino)


def follow(alias: str, primary: Primary) -> bool:
    """Record the primary, and return whether it has replaced another one.

    If so, the connections to all other addresses are shut down, and their queries fail as if the server had crashed.
    """
    previous, primaries[alias] = primaries.get(alias, primary), primary
    try_first(primary.host, primary.address[1])
    if previous.address == primary.address or previous.started_at == primary.started_at:
        return False
    for descriptor, watched in _sockets.copy().items():
        if watched.alias == alias and watched.address != primary.address:
            shut_down(descriptor, watched.inode)
    return True


def shut_down(descriptor: int, inode: int) -> None:
    """Wake the thread that waits on this socket. Only that thread may close the connection.

    The thread could close the descriptor at any moment, so the check and the shutdown use a duplicate.
    """
    with suppress(OSError):  # the connection has been closed already
        duplicate = os.dup(descriptor)
        if os.fstat(duplicate).st_ino != inode:
            os.close(duplicate)
            return
        with socket.socket(fileno=duplicate) as stale:
            stale.shutdown(socket.SHUT_RDWR)
