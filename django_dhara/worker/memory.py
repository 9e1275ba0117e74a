"""The memory of this process and its children, and how much is left, where the kernel reports that (Linux)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

_PROC, _CGROUP = Path("/proc"), Path("/sys/fs/cgroup")


def resident(children: Iterable[int] = ()) -> int | None:
    """Bytes of resident memory of this process and the given child processes; None if unknown.

    The module `resource` only has the peak, which never shows that memory was freed. Memory that processes share, such
    as the code of libraries, is counted for each.
    """
    own = _read_resident_bytes("self")
    return None if own is None else own + sum(_read_resident_bytes(str(pid)) or 0 for pid in children)


def _read_resident_bytes(process: str) -> int | None:
    try:
        pages = (_PROC / process / "statm").read_text().split()[1]
    except OSError:  # no /proc, or a child that has ended
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def available() -> int | None:
    """Bytes that are left on the machine, and under the limit of the container or service; None if unknown."""
    group = _CGROUP / (_search_file(_PROC / "self/cgroup", r"0::/(.*)") or "")
    kilobytes = _search_file(_PROC / "meminfo", r"MemAvailable: +(\d+) kB")
    found = [
        int(kilobytes) * 1024 if kilobytes else None,
        _get_cgroup_free_bytes(group, "memory.max", "anon"),
        _get_cgroup_free_bytes(_CGROUP / "memory", "memory.limit_in_bytes", "total_rss"),  # cgroup v1
    ]
    return min((each for each in found if each is not None), default=None)


def _get_cgroup_free_bytes(group: Path, limit_file: str, field: str) -> int | None:
    """Return the bytes left under a cgroup's limit. Cached files do not count as used, since the kernel drops them
    before it kills a process."""
    limit, used = _search_file(group / limit_file, r"(\d+)"), _search_file(group / "memory.stat", rf"{field} (\d+)")
    return int(limit) - int(used) if limit and used else None


def _search_file(file: Path, line: str) -> str | None:
    try:
        found = re.search(f"^{line}$", file.read_text(), re.MULTILINE)
    except OSError:  # not Linux, or no such limit
        return None
    return found[1] if found else None
