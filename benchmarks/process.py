"""Runs each driver in its own process group, which is killed when the suite ends."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

FOLDER = Path(__file__).resolve().parent
#: How long a worker may take to exit after SIGTERM.
_STOP_SECONDS = 40
_TAIL_LINES = 12


class DriverFailed(Exception):
    """A driver failed. The message is one line, and `tail` is the end of the driver's output.

    Args:
        what: the message.
    """

    def __init__(self, what: str, tail: str = "") -> None:
        super().__init__(what)
        self.tail = tail


class Process:
    """A running driver. Use it as a context manager, which ends the process.

    Args:
        command: the driver's command.
        words: what it is asked to do.
        variables: all of its environment.
    """

    def __init__(self, command: Sequence[str], words: Sequence[str], variables: Mapping[str, str]) -> None:
        self._words = " ".join(words)
        self._output = tempfile.TemporaryFile()  # noqa: SIM115  # it lives as long as the process
        self._process = subprocess.Popen(
            [*command, *words], cwd=FOLDER, env=dict(variables), stdin=subprocess.DEVNULL, stdout=self._output,
            stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()
        self._output.close()

    @property
    def pid(self) -> int:
        return self._process.pid

    def check(self) -> None:
        """Check that the driver is still running.

        Raises:
            DriverFailed
        """
        if self._process.poll() is not None:
            raise self.failure(f"`{self._words}` ended by itself with exit code {self._process.returncode}")

    def finish(self, seconds: float) -> None:
        """Wait for the driver to exit, with a timeout.

        Raises:
            DriverFailed: it is late, or its exit code is not 0.
        """
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise self.failure(f"`{self._words}` has not ended after {seconds:g} s") from None
        if code:
            raise self.failure(f"`{self._words}` ended with exit code {code}")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the driver for the duration of the block."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Ask the driver to exit, and kill it if it does not. Read its figures before calling this."""
        with suppress(ProcessLookupError):
            self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_STOP_SECONDS)
        self.kill()

    def kill(self) -> None:
        """Kill the remaining processes of the driver."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def failure(self, what: str) -> DriverFailed:
        """An error with the end of the driver's output."""
        self._output.seek(0)
        lines = self._output.read().decode(errors="replace").splitlines()
        return DriverFailed(what, "\n".join(lines[-_TAIL_LINES:]))

    def cpu_seconds(self) -> float:
        """The CPU time that the driver and its children have used so far."""
        return sum(_cpu_seconds(pid) for pid in family([self.pid]))


def family_cpu_seconds(pids: Sequence[int]) -> float:
    """The CPU time of these processes and their descendants, including threads and children that have ended."""
    ticks = 0
    for pid in family(pids):
        with suppress(OSError):
            ticks += sum(map(int, _status(pid)[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def family_megabytes(pids: Sequence[int]) -> float:
    """The PSS of these processes and their descendants, in which each shared page is divided among its users."""
    kilobytes = 0
    for pid in family(pids):
        with suppress(OSError):
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            kilobytes += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return kilobytes / 1024


def parent_of(pid: int) -> int:
    """The id of a process's parent."""
    return int(_status(pid)[1])


def _status(pid: int) -> list[str]:
    """The fields of /proc/PID/stat that follow the name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def family(pids: Sequence[int]) -> list[int]:
    """These processes, followed by their descendants."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            children.setdefault(parent_of(int(folder.name)), []).append(int(folder.name))
    found = list(pids)
    for member in found:
        found.extend(children.get(member, []))
    return found


def _cpu_seconds(pid: int) -> float:
    """Uses the scheduler's count in nanoseconds, because the usual count has a resolution of only 10 ms."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with suppress(OSError):
            total += int(thread.read_text().split()[0])
    return total / 1e9


def wait_until(moment: float) -> None:
    """Sleep until `time.monotonic()` is `moment`."""
    while (left := moment - time.monotonic()) > 0:
        time.sleep(min(left, 1.0))
