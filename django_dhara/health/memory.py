"""Measures the memory used by this process and its children, and the memory still available. Linux only."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

_PROC, _CGROUP = Path("/proc"), Path("/sys/fs/cgroup")


def resident(children: Iterable[int] = ()) -> int | None:
    """Return the resident memory of this process and the given child processes in bytes, or None if unknown.

    The `resource` module is not used because it only reports peak usage. Shared memory, such as library code, is
    counted once for each process.
    """
    own_bytes = resident_of("self")
    return None if own_bytes is None else own_bytes + sum(resident_of(pid) or 0 for pid in children)


def proportional(children: Iterable[int]) -> int | None:
    """Like `resident`, but divide shared memory among the processes that share it, as forks do with most of theirs.

    This takes a few milliseconds for each process.
    """
    total = 0
    for process in "self", *map(str, children):
        kilobytes = _search_file(_PROC / process / "smaps_rollup", r"Pss: +(\d+) kB")
        total += int(kilobytes) * 1024 if kilobytes else resident_of(process) or 0
    return total or None


def resident_of(process: int | str) -> int | None:
    """Return the resident memory of one process in bytes, or None if unknown."""
    try:
        pages = (_PROC / str(process) / "statm").read_text().split()[1]
    except (OSError, MemoryError):  # there is no /proc, the child has exited, or a function has used up the memory
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def available() -> int | None:
    """Return the bytes of memory available on the machine and within any cgroup limit, or None if unknown."""
    kilobytes = _search_file(_PROC / "meminfo", r"MemAvailable: +(\d+) kB")
    candidates = [
        *([int(kilobytes) * 1024] if kilobytes else []),
        *_cgroup_free_bytes(_CGROUP, "0:", "memory.max", ("anon", "shmem")),
        # cgroup v1
        *_cgroup_free_bytes(
            _CGROUP / "memory", r"\d+:[^:]*\bmemory\b[^:]*", "memory.limit_in_bytes", ("total_rss", "total_shmem")
        ),
    ]
    return min(candidates, default=None)


def _cgroup_free_bytes(root: Path, hierarchy: str, limit_file: str, fields: Iterable[str]) -> Iterator[int]:
    """Yield the bytes left under the memory limit of this process's cgroup, and of each one above it.

    Cached files do not count as used memory, because the kernel evicts them before it kills a process. It cannot evict
    the files of a tmpfs, which are in `shmem`.
    """
    own_group = Path(_search_file(_PROC / "self/cgroup", rf"{hierarchy}:/(.*)") or "")
    for group in own_group, *own_group.parents:
        if limit := _search_file(root / group / limit_file, r"(\d+)"):
            used = (_search_file(root / group / "memory.stat", rf"{field} (\d+)") for field in fields)
            yield int(limit) - sum(int(size or 0) for size in used)


def _search_file(file: Path, pattern: str) -> str | None:
    try:
        match = re.search(f"^{pattern}$", file.read_text(), re.MULTILINE)
    except (OSError, MemoryError):  # the platform is not Linux, or the limit is not set
        return None
    return match[1] if match else None
