"""Finds out whether a process that has loaded the project can be forked, and separates a fork from that process.

A fork has only the thread that made it, and shares all sockets and open files with its parent. Sentry and OpenTelemetry
start their threads again by themselves, so only their connections need care. The threads of gRPC, which one of
OpenTelemetry's exporters uses, do not survive a fork. Linux only.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import random
import signal
import stat
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from http.client import HTTPConnection
from logging.handlers import TimedRotatingFileHandler
from pathlib import Path
from socket import socket
from types import FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypeVar

from django.core.cache import caches
from django.db import connections

from django_dhara.run.host import output
from django_dhara.telemetry import counters

T = TypeVar("T")

#: The modules whose threads a fork can do without. That of the supervisor only watches the worker's own parent.
HARMLESS_THREADS = ("sentry_sdk.", "opentelemetry.", "django_dhara.management.supervisor.")
#: The name of the background threads of jemalloc, the allocator of pyarrow and others, which works without them.
JEMALLOC_THREAD = "jemalloc_bg_thd"
#: How long Sentry gets to send its events before a fork. Each child would otherwise send them again.
FLUSH_SECONDS = 2.0
#: The modules and functions that return the objects through which Sentry and OpenTelemetry send their data.
_SENDERS = {
    "sentry_sdk": "get_client",
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}
_DESCRIPTORS, _THREADS = Path("/proc/self/fd"), Path("/proc/self/task")
_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)
#: A generator of NumPy that was given no seed has drawn one of 128 bits. A smaller one was chosen on purpose.
_SMALLEST_DRAWN_SEED = 2**96


class _Inventory(NamedTuple):
    """The objects that loading the project has created, and that need care in a fork."""

    files: list[Any]
    generators: list[Any]
    log_handlers: list[Any]


def is_supported() -> bool:
    """Whether this is Linux, with a /proc that shows the ids which this process uses."""
    return sys.platform == "linux" and Path("/proc/self").resolve().name == str(os.getpid())


def close_connections() -> None:
    """Close Django's connections to databases and caches, and its pools. All of them open again when they are used."""
    connections.close_all()
    for connection in connections.all(initialized_only=True):
        if connection.settings_dict["OPTIONS"].get("pool") and hasattr(connection, "close_pool"):
            connection.close_pool()
    used_caches = caches.all(initialized_only=True)
    for each in used_caches:
        each.close()
    if used_caches and (redis := sys.modules.get("redis")):  # the backends for Redis ignore close()
        for pool in _find_referenced(used_caches, redis.ConnectionPool):
            pool.disconnect()
    if (sentry := sys.modules.get("sentry_sdk")) and threading.active_count() > 1:
        sentry.flush(FLUSH_SECONDS)


def find_obstacles(own_descriptors: Iterable[int] = ()) -> list[str]:
    """Describe the threads that a fork would lack, and the sockets and files that it would share."""
    threads = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
    sockets = set(_open_descriptors(stat.S_IFSOCK)).difference(own_descriptors)
    if sockets:
        sockets -= {each.sock.fileno() for each in _find_senders_connections() if each.sock}
    return [
        *(f"the thread {each.name!r}" for each in threads if not f"{_module_of(each)}.".startswith(HARMLESS_THREADS)),
        *_describe_library_threads(),
        *map(_describe_socket, sorted(sockets)),
        *(f"the open file {_path_of(file)}" for file in _take_inventory().files if _is_read_and_written(file)),
    ]


def _describe_library_threads() -> list[str]:
    """Describe the threads that Python cannot see. A library that copes with forks stops them at the first fork."""
    if not _library_threads():
        return []
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning), suppress(OSError):
        if not (pid := os.fork()):
            os._exit(0)
        os.kill(pid, signal.SIGKILL)  # it may be stuck in a library's handler for forks
        os.waitpid(pid, 0)
    inherited = {Path(program).name[:15] for program in (sys.executable, sys.argv[0])}  # by a thread without a name
    names = dict.fromkeys("" if each in inherited else each.rstrip("0123456789-_ ") for each in _library_threads())
    if any(name.startswith("grpc") for name in names):
        return ["the threads of gRPC (for OpenTelemetry, use its HTTP exporter instead)"]
    return [f"a library's threads named {name!r}" if name else "a C library's unnamed threads" for name in names]


def _library_threads() -> list[str]:
    # After a fork, older versions of Python still report the parent's id for the current thread.
    known = {threading.get_native_id(), *(thread.native_id for thread in threading.enumerate())}
    names = []
    for folder in _THREADS.iterdir():
        with suppress(OSError):  # the thread has just ended
            names += [] if int(folder.name) in known else [(folder / "comm").read_text(errors="replace").strip()]
    return [name for name in names if name != JEMALLOC_THREAD]


def fork() -> int:
    """Like `os.fork()`. The fork must call `separate()` next."""
    flush_files()
    gc.freeze()  # a collection in the fork would write to every object, and so copy all their pages
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about the harmless threads
        return os.fork()


def separate(*, keep: Iterable[int]) -> None:
    """Call this in a new fork, so that it shares as little as a new interpreter would. `keep` has its own sockets."""
    os.setsid()
    if set(_open_descriptors(stat.S_IFSOCK)).difference(keep):
        for connection in _find_senders_connections():
            connection.close()
    for descriptor in _open_descriptors(stat.S_IFREG):
        with suppress(OSError):  # the process may no longer have the permission
            _reopen_if_read_only(descriptor)
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]  # noqa: SLF001
        finalizer.atexit = False  # the exit of one child must not delete a `TemporaryDirectory` of all
    _seed_generators()
    for handler in _take_inventory().log_handlers:
        _leave_rotated_file(handler)
        _skip_past_rollover(handler)
    counters.ENQUEUED.take()


def flush_files(*, including_new: bool = False) -> None:
    """Write what files have buffered. A fork would write that again, and does not close its files when it exits."""
    output.flush()
    for file in [*_take_inventory().files, *(_find_instances(_FILES) if including_new else ())]:
        with suppress(OSError, ValueError):  # it is closed, or the project gets the error when it writes again
            file.flush()


@cache
def _take_inventory() -> _Inventory:
    """Look at all objects, once. Forks inherit the result, because looking would copy the memory that they share."""
    gc.unfreeze()
    numpy_kind = getattr(sys.modules.get("numpy.random"), "BitGenerator", random.Random)
    groups: list[tuple[type, ...]] = [_FILES, (random.Random, numpy_kind), (logging.FileHandler,)]
    found = _find_instances(tuple(kind for kinds in groups for kind in kinds))
    return _Inventory(*([each for each in found if isinstance(each, kinds)] for kinds in groups))


def _find_instances(kinds: tuple[type, ...]) -> list[Any]:
    return [each for each in gc.get_objects() if issubclass(type(each), kinds)]


def _is_read_and_written(file: Any) -> bool:
    """Children would read each other's data in such a file, as in a `TemporaryFile`."""
    is_open = isinstance(file, io.FileIO) and not file.closed
    # Before Python 3.15, a file that was opened with "w+" reports the mode "rb+".
    return is_open and file.mode in ("rb+", "wb+") and stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def _path_of(file: io.FileIO) -> Path:
    return (_DESCRIPTORS / str(file.fileno())).readlink()


def _seed_generators() -> None:
    """Python does this only for the functions of `random`."""
    for generator in _take_inventory().generators:
        if isinstance(generator, random.Random):
            random.Random.seed(generator)
        elif (
            type(seed := getattr(getattr(generator, "seed_seq", 0), "entropy", 0)) is int
            and seed >= _SMALLEST_DRAWN_SEED
        ):
            type(generator).__init__(generator)  # a new state would leave the seed from which `spawn()` draws
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()


def _leave_rotated_file(handler: logging.FileHandler) -> None:
    """If another process has rotated the log since the project was loaded, have the handler open the current file."""
    if not ((stream := getattr(handler, "stream", None)) and getattr(handler, "mode", "").startswith("a")):
        return
    with suppress(OSError, ValueError):  # the file is closed, or the process may not look at its folder
        path = Path(handler.baseFilename)
        if not (path.exists() and os.path.samestat(path.stat(), os.fstat(stream.fileno()))):
            handler.stream = None  # as with `delay=True`
            stream.close()


def _skip_past_rollover(handler: logging.FileHandler) -> None:
    """A `TimedRotatingFileHandler` must not repeat a rollover, since it would replace the file of the last period."""
    if isinstance(handler, TimedRotatingFileHandler):
        written_at = time.time()
        with suppress(OSError):  # the next record creates the file
            written_at = Path(handler.baseFilename).stat().st_mtime
        if written_at >= handler.rolloverAt:
            handler.rolloverAt = handler.computeRollover(int(written_at))


def _module_of(thread: threading.Thread) -> str:
    return str(getattr(getattr(thread, "_target", None) or thread, "__module__", ""))


def _open_descriptors(kind: int) -> Iterator[int]:
    """Yield the descriptors of this kind of file, except for the standard streams."""
    for descriptor in [int(path.name) for path in _DESCRIPTORS.iterdir()]:
        with suppress(OSError):  # it was that of the listing
            if descriptor > 2 and stat.S_IFMT(os.fstat(descriptor).st_mode) == kind:
                yield descriptor


def _describe_socket(descriptor: int) -> str:
    with suppress(OSError):  # it is not connected, or has just been closed
        is_blocking = os.get_blocking(descriptor)
        with socket(fileno=os.dup(descriptor)) as copy:
            os.set_blocking(descriptor, is_blocking)  # under a default timeout, the copy has changed that for both
            peer = copy.getpeername()
        return f"a connection to {f'{peer[0]} port {peer[1]}' if isinstance(peer, tuple) else peer or 'a local socket'}"
    return "an open socket"


def _find_senders_connections() -> Iterator[HTTPConnection]:
    getters = (getattr(sys.modules.get(module), name, None) for module, name in _SENDERS.items())
    senders = (get() for get in getters if get)
    return _find_referenced([getattr(sender, "transport", sender) for sender in senders], HTTPConnection)


def _find_referenced(roots: Iterable[Any], kind: type[T]) -> Iterator[T]:
    """Yield the objects of this kind that the roots own. Code, and anything that only code refers to, is skipped."""
    remaining, seen = list(roots), set()
    while remaining:
        if id(each := remaining.pop()) in seen or issubclass(type(each), (type, ModuleType, FunctionType, FrameType)):
            continue
        seen.add(id(each))
        if issubclass(type(each), kind):  # `isinstance()` would evaluate lazy objects
            yield each
        else:
            remaining += gc.get_referents(each)


def _reopen_if_read_only(descriptor: int) -> None:
    """Give the fork its own position in the file. Otherwise, children would read from where another one has stopped."""
    import fcntl

    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
        with (_DESCRIPTORS / str(descriptor)).open("rb", buffering=0) as copy:
            copy.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
            os.dup2(copy.fileno(), descriptor, inheritable=os.get_inheritable(descriptor))
