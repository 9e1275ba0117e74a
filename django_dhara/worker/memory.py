"""Measures the memory used by this process and its children, and the memory still available. Linux only."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

_PROC, _CGROUP = Path("/proc"), Path("/sys/fs/cgroup")


def resident(children: Iterable[int] = ()) -> int | None:
    """Return the resident memory of this process and the given child processes in bytes, or None if unknown.

    The `resource` module is not used because it only reports peak usage. Shared memory, such as library code, is
    counted once for each process.
    """
    own_bytes = resident_of("self")
    return None if own_bytes is None else own_bytes + sum(resident_of(pid) or 0 for pid in children)


def resident_of(process: int | str) -> int | None:
    """Return the resident memory of one process in bytes, or None if unknown."""
    try:
        pages = (_PROC / str(process) / "statm").read_text().split()[1]
    except OSError:  # /proc does not exist, or the child process has exited
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def available() -> int | None:
    """Return the bytes of memory available on the machine and within any cgroup limit, or None if unknown."""
    group = _CGROUP / (_search_file(_PROC / "self/cgroup", r"0::/(.*)") or "")
    kilobytes = _search_file(_PROC / "meminfo", r"MemAvailable: +(\d+) kB")
    candidates = [
        int(kilobytes) * 1024 if kilobytes else None,
        _get_cgroup_free_bytes(group, "memory.max", "anon"),
        _get_cgroup_free_bytes(_CGROUP / "memory", "memory.limit_in_bytes", "total_rss"),  # cgroup v1
    ]
    return min((size for size in candidates if size is not None), default=None)


def _get_cgroup_free_bytes(group: Path, limit_file: str, field: str) -> int | None:
    """Return the bytes left under a cgroup's memory limit.

    Cached files do not count as used memory, because the kernel evicts them before it kills a process.
    """
    limit, usage = _search_file(group / limit_file, r"(\d+)"), _search_file(group / "memory.stat", rf"{field} (\d+)")
    return int(limit) - int(usage) if limit and usage else None


def _search_file(file: Path, pattern: str) -> str | None:
    try:
        match = re.search(f"^{pattern}$", file.read_text(), re.MULTILINE)
    except OSError:  # the platform is not Linux, or the limit is not set
        return None
    return match[1] if match else None
