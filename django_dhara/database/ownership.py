"""Decides whether a connection has its server session to itself.

Only a *private* session may keep settings, locks and prepared statements from one transaction to the next. Every pooler
or proxy reports a process id of its own, whether or not it shares sessions. A probe can prove that it does, but never
that it does not. So a session is private if the process ids match, or if PRIVATE_SESSIONS says so.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any

import psycopg

from django_dhara.conf import project

#: How many times a probe compares the process ids of two connections.
POOLER_CHECKS = 10

CONTRADICTION = (
    "PRIVATE_SESSIONS includes the database {alias!r}, but its pooler shares sessions between connections. Remove the "
    "database from that setting, or connect through a pooler in session mode."
)

#: Whether a probe has found sharing, by alias, host and port. A process probes each address once.
_is_shared: dict[tuple[str, str, int], bool] = {}


class Ownership(Enum):
    #: The process ids match.
    DIRECT = auto()
    #: There is a proxy, and the project has declared its sessions private.
    DECLARED = auto()
    #: There is a proxy, which may share sessions.
    UNKNOWN = auto()
    #: The project has declared the sessions private, but a probe has found that they are shared.
    CONTRADICTED = auto()

    @property
    def is_private(self) -> bool:
        return self in (Ownership.DIRECT, Ownership.DECLARED)


def find_ownership(
    alias: str, raw: psycopg.Connection[Any], *, server_pid: int | None = None, probe: Callable[[], bool] | None = None
) -> Ownership:
    """Find out whose session a connection uses.

    Args:
        server_pid: the result of `pg_backend_pid()`, if the caller has already asked for it.
        probe: returns whether it has found sharing. It is only called to test a declaration.
    """
    if (server_pid or read_server_pid(raw)) == raw.info.backend_pid:
        return Ownership.DIRECT
    return _ownership_behind_proxy(alias, raw, probe)


def is_private_sql(alias: str, raw: psycopg.Connection[Any], probe: Callable[[], bool]) -> str:
    """Return the same answer as an SQL condition, which saves a round trip."""
    is_declared = _ownership_behind_proxy(alias, raw, probe).is_private
    return "true" if is_declared else f"pg_catalog.pg_backend_pid() = {raw.info.backend_pid}"


def _ownership_behind_proxy(alias: str, raw: psycopg.Connection[Any], probe: Callable[[], bool] | None) -> Ownership:
    if alias not in project.read_with_fallbacks().private_sessions:
        return Ownership.UNKNOWN
    address = alias, raw.info.host, raw.info.port
    if probe and address not in _is_shared:
        _is_shared[address] = probe()
    return Ownership.CONTRADICTED if _is_shared.get(address) else Ownership.DECLARED


def read_server_pid(raw: psycopg.Connection[Any]) -> int:
    [(pid,)] = raw.execute("SELECT pg_backend_pid()", prepare=False)
    return int(pid)


def proves_sharing(read_own_pid: Callable[[], int], read_other_pid: Callable[[], int]) -> bool:
    """Probe two connections, without LISTEN or SET, whose effects would remain in a shared session.

    A pooler in transaction mode reveals itself in one of two ways: it assigns the session that the other connection
    has just used, or it assigns a different session each time.
    """
    own_pids, other_pids = set(), set()
    for _ in range(POOLER_CHECKS):
        own_pids.add(read_own_pid())
        other_pids.add(read_other_pid())
        if len(own_pids) > 1 or own_pids & other_pids:
            return True
    return False
