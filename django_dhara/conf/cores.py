"""Chooses the number of child processes for `PROCESSES = "auto"`."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path

#: With two processes for each core, one can compute while the other waits for the database.
PROCESSES_PER_CORE = 2
#: Each child needs memory and a database connection, and a worker cannot supply many more with short tasks.
MAX_PROCESSES = 32

_CGROUP, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def choose_processes() -> int:
    """Return the number of child processes that keeps all available cores busy."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(math.ceil(min([cores, *_cpu_quotas()]) * PROCESSES_PER_CORE), MAX_PROCESSES)


def _cpu_quotas() -> list[float]:
    """Return the CPU limits of this process's container or service, in cores. There are none outside Linux."""
    texts = [_read(_CGROUP / folder / "cpu.max") for folder in _own_cgroups("")]
    for folder in _own_cgroups("cpu"):  # cgroup v1
        texts.append(" ".join(_read(_CGROUP / "cpu" / folder / f"cpu.cfs_{name}_us") for name in ("quota", "period")))
    # Each text has a quota and a period. Without a limit, the quota is "max" or -1.
    pairs = [words for text in texts if len(words := text.split()) == 2 and words[0].isdecimal()]
    return [int(quota) / int(period) for quota, period in pairs]


def _own_cgroups(controller: str) -> list[Path]:
    """Return the relative paths of this process's cgroup and of those above it. In cgroup v2, the controller is ""."""
    lines = [line.partition(":")[2].partition(":/") for line in _read(_OWN_CGROUPS).splitlines()]
    own = Path(next((path for controllers, _, path in lines if controller in controllers.split(",")), ""))
    return [own, *own.parents]


def _read(file: Path) -> str:
    with suppress(OSError):  # the platform has no such file
        return file.read_text()
    return ""
