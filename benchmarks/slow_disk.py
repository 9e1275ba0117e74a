"""A disk that takes 2 ms to flush, like a cloud disk: a wrapper around the server's `fdatasync`."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.process import DriverFailed

SECONDS = 0.002
_SWITCH = "disk is slow"


def environment(folder: Path) -> dict[str, str]:
    """Build the wrapper in the server's folder. Returns the variables that load it; none without a compiler."""
    if sys.platform != "linux" or not shutil.which("cc"):
        return {}
    library = folder / "slow_disk.so"
    (folder / _SWITCH).unlink(missing_ok=True)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=False)
    return {"LD_PRELOAD": str(library), "SLOW_DISK": str(folder / _SWITCH)} if library.exists() else {}


@contextmanager
def slowed(folder: str, query: Callable[[str], object]) -> Iterator[None]:
    """Slow the disk down for this block.

    Raises:
        DriverFailed: commits are still faster.
    """
    switch = Path(folder, _SWITCH)
    switch.touch()
    try:
        for _ in range(10):
            began = time.perf_counter()
            query("INSERT INTO bench_call VALUES (0)")
            if time.perf_counter() - began < SECONDS:
                raise DriverFailed("the disk is not slow: that needs Linux, cc, and a server that this run has started")
        yield
    finally:
        switch.unlink()
