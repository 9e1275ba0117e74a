"""File locks that coordinate which process starts the server, and track which processes still use it.

They use flock because the kernel releases it whenever its holder dies.
"""

import os
import time
from contextlib import contextmanager
from pathlib import Path

from example_project.localdb.errors import LocalDatabaseError

try:
    import fcntl
except ImportError:  # On Windows, ensure() raises a helpful error before any lock is taken.
    fcntl = None

_PAUSE_S = 0.02
_LIMIT_S = 600


@contextmanager
def alone(path: Path):
    """Wait for an exclusive lock on the file at `path`, and yield its descriptor."""
    handle = _take(path)
    try:
        yield handle
    finally:
        # Unlock explicitly. Closing is not enough if another thread has forked a child that shares the descriptor.
        fcntl.flock(handle, fcntl.LOCK_UN)
        os.close(handle)


def share(path: Path) -> int:
    """Return a descriptor that counts as one user of `path` until it is closed here and in every forked child."""
    handle = _open(path)
    fcntl.flock(handle, fcntl.LOCK_SH)
    return handle


def unused(path: Path) -> bool:
    """Return whether no process holds a shared lock on `path`. Only reliable while the caller is inside `alone`."""
    # Always open a new descriptor. A forked child shares its parent's lock, so upgrading the lock through the inherited
    # descriptor would succeed and take it away from both.
    handle = _open(path)
    try:
        return _try(handle)
    finally:
        os.close(handle)


def same_file(handle: int, path: Path) -> bool:
    """Return whether `handle` is still the file at `path`: after `rm -rf` of the folder it is not."""
    try:
        return os.path.samestat(os.fstat(handle), path.stat())
    except OSError:
        return False


def _take(path: Path) -> int:
    give_up = time.monotonic() + _LIMIT_S
    while time.monotonic() < give_up:
        handle = _open(path)
        if _try(handle) and same_file(handle, path):
            return handle
        os.close(handle)
        time.sleep(_PAUSE_S)
    raise LocalDatabaseError(f"another process has been starting or stopping the server for {_LIMIT_S} s ({path})")


def _open(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _try(handle: int) -> bool:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
