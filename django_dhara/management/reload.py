"""Restarts a worker when its code changes, and keeps the process alive while the code is broken.

Django's own `run_with_reloader` would run the worker's loop in a thread, which receives no signals, and would install
its own SIGTERM handler. Here the loop stays in the main thread. Another thread watches the files and starts a drain,
after which the process replaces itself.

Broken code can raise before the command is even imported, so `wait_for_fix()` has three callers: the command, for tasks
and system checks; `handle_uncaught()`, for the loading of apps; and `rerun.py`, for everything after a restart.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from django.conf import settings
from django.core.management.base import SystemCheckError
from django.utils import autoreload

from django_dhara.management import console
from django_dhara.telemetry import log_lines

_RERUN_SCRIPT = str(Path(__file__).with_name("rerun.py"))
#: The environment variable that passes the time of a restart to the new process.
_RESTARTED_AT = "_DHARA_RESTARTED_AT"
#: How often the files are checked while the code is broken.
POLL_SECONDS = 0.3


class Reloader(autoreload.StatReloader):
    """Watches the project's files in a background thread, which starts when the instance is created.

    Args:
        stop: called when a file has changed.
    """

    def __init__(self, stop: Callable[[], None]) -> None:
        super().__init__()
        self.changed: Path | None = None
        self._stop = stop
        self._working_directory = Path.cwd()
        self._thread = threading.Thread(target=self._watch, name="dhara-reload", daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        autoreload.autoreload_started.send(sender=self)
        for _ in self.tick():
            if self.changed is not None:
                self._stop()
                return

    def notify_file_changed(self, path: str | os.PathLike[str]) -> None:
        """Record the change, unless a signal receiver such as the template loader has already handled it."""
        if not any(is_handled for _, is_handled in autoreload.file_changed.send(sender=self, file_path=path)):
            self.changed = Path(path)

    def catch_up(self) -> None:
        """Wait for one more check of the files. A new child process can fail on a change that was not noticed yet."""
        self._thread.join(2.5 * self.SLEEP_TIME)

    def restart(self) -> None:
        """Replace this process with a new one with the same command line."""
        os.chdir(self._working_directory)  # in case a task changed directory: arguments may be relative paths
        _restart(self.changed)


def is_wanted(*, reload: bool | None, burst: bool) -> bool:
    """Return whether a worker with these options reloads."""
    return bool(settings.DEBUG and not burst) if reload is None else reload


def handle_uncaught(error: BaseException) -> None:
    """Wait for a fix if the command line starts a reloading worker. Otherwise return, so that the process ends."""
    from django_dhara.management import flags

    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("-h", "--help", "--version", action="store_true")
    parser.add_argument("--log-format")
    flags.add_switch(parser, "--burst", "DHARA_BURST", "")  # type: ignore[arg-type]
    flags.add_switch(parser, "--reload", "DHARA_RELOAD", "", default=None)  # type: ignore[arg-type]
    options, _ = parser.parse_known_args(sys.argv[2:])
    if isinstance(error, Exception) and not options.help and is_wanted(reload=options.reload, burst=options.burst):
        console.setup_logging(options.log_format)
        wait_for_fix(error)


def wait_for_fix(error: Exception) -> NoReturn:
    """Show the error, and restart when a file changes. SIGTERM and SIGINT end the process with exit code 0."""
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: sys.exit(0))
    culprits = set(_files_of(error))
    modules = {*culprits, *autoreload.iter_all_python_module_files()}
    before = _snapshot(modules)
    console.setup_logging()
    # The message of a failed system check says everything, so its traceback is left out.
    shown = (type(error), error, None if isinstance(error, SystemCheckError) else error.__traceback__)
    console.report(log_lines.WORKER_BROKEN, sys.stderr, exc_info=shown)
    changed = _saved_during_startup(culprits, before)
    while changed is None:
        time.sleep(POLL_SECONDS)
        changed = min((path for path, _ in before.items() ^ _snapshot(modules).items()), default=None)
    _restart(changed)


def _files_of(error: BaseException | None) -> Iterator[Path]:
    """Yield the files that an error and its causes refer to. A module that fails to import is not in `sys.modules`."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        names = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        if isinstance(error, SyntaxError) and error.filename:
            names.append(error.filename)
        yield from (Path(name).resolve() for name in names if not name.startswith("<"))
        error = error.__cause__ or error.__context__


def _snapshot(modules: set[Path]) -> dict[Path, float]:
    """Return the modification times of the modules, and of the project's files beside them: a fix may be a new file."""
    libraries = tuple(os.path.realpath(sysconfig.get_path(name)) for name in ("stdlib", "purelib", "platlib"))
    folders = {folder for folder in {path.parent for path in modules} if not str(folder).startswith(libraries)}
    times = {}
    for path in modules.union(*(folder.glob("[!.]*.py") for folder in folders)):
        with suppress(OSError):  # a missing file is left out, so its return counts as a change
            times[path] = path.stat().st_mtime
    return times


def _saved_during_startup(culprits: set[Path], times: dict[Path, float]) -> Path | None:
    """Return a file of the error that was saved again since the last restart, so the error may be fixed already."""
    restarted_at = float(os.environ.get(_RESTARTED_AT, "inf"))
    return min((path for path in culprits if restarted_at < times.get(path, 0) <= time.time()), default=None)


def _restart(changed: Path | None) -> NoReturn:
    console.report(log_lines.WORKER_RESTARTS, sys.stdout, path=str(changed))
    sys.stderr.flush()
    os.environ[_RESTARTED_AT] = str(time.time())
    os.execv(sys.executable, _restart_arguments())  # noqa: S606


def _restart_arguments() -> list[str]:
    """Return the command line of this process, with `rerun.py` inserted after the interpreter's own options."""
    if _RERUN_SCRIPT in sys.orig_argv:
        return [sys.executable, *sys.orig_argv[1:]]
    arguments = [str(argument) for argument in autoreload.get_child_arguments()]
    target = next(index for index, each in enumerate(arguments) if index and not each.startswith(("-W", "-X")))
    return [*arguments[:target], _RERUN_SCRIPT, *arguments[target:]]
