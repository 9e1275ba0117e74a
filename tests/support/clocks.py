"""Processes whose clocks are wrong."""

import atexit
import mmap
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

import pytest

LIBRARY = next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)
needs_faketime = pytest.mark.skipif(LIBRARY is None, reason="needs libfaketime (apt-get install faketime)")
#: If the times of files were faked too, Python would compile every module again, and spoil the cache for all others.
FAKED = {"LD_PRELOAD": str(LIBRARY), "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}
needs_compiler = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"),
    reason="needs Linux and a C compiler (apt-get install gcc libc6-dev)",
)


class ServerClock:
    """The clock of a PostgreSQL server that starts with `environment`. The server must be able to enter `folder`."""

    def __init__(self, folder):
        self._file = folder / "server_clock"
        self._file.write_bytes(bytes(8))
        self._file.chmod(0o644)  # the server may run as another OS user
        self.environment = {"LD_PRELOAD": str(_build_library("server_clock")), "SERVER_CLOCK": str(self._file)}

    def set_offset(self, seconds):
        """Put the server's clock this many seconds ahead of ours."""
        with self._file.open("r+b") as file, mmap.mmap(file.fileno(), 8) as mapped, memoryview(mapped) as view:
            view.cast("q")[0] = seconds


def wrong_clock(offset, speed):
    """The environment of a Python process whose wall clock is `offset` seconds ahead, and runs at this speed."""
    return {"LD_PRELOAD": str(_build_library("worker_clock")), "CLOCK_OFFSET": str(offset), "CLOCK_SPEED": str(speed)}


@cache
def _build_library(name):
    """The library cannot be in a server's folder, because /dev/shm may forbid running code."""
    folder = Path(tempfile.mkdtemp(prefix="dhara-clock-"))
    atexit.register(shutil.rmtree, folder)
    library = folder / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name(f"{name}.c")], check=True)
    for path in (folder, library):
        path.chmod(0o755)
    return library
