"""Restarts a worker when its code changes, and keeps the process alive while the code is broken.

Django's own `run_with_reloader` is not used. It would install its own SIGTERM handler and run the worker's loop in a
background thread, where signals are not received. Here the loop stays in the main thread, and another thread watches
the files. When a file changes, the worker drains and the process restarts itself.

Broken code can raise an exception before the command is even imported, so `wait_for_fix()` is called from three places.
The command calls it for errors in task modules and system checks, `handle_uncaught()` for errors while apps are
loading, and `rerun.py` for any error after a restart.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NoReturn

from django.conf import settings
from django.core.management.base import SystemCheckError
from django.utils import autoreload

from django_dhara.management import console
from django_dhara.run.host import forks, output, terminal_mode
from django_dhara.telemetry import log_lines

_RERUN_SCRIPT = str(Path(__file__).with_name("rerun.py"))
#: The environment variable that passes the time of a restart to the new process.
_RESTART_TIME_ENV_VAR = "_DHARA_RESTARTED_AT"
#: How often the files are checked while the code is broken.
POLL_SECONDS = 0.3
#: The packages and modules whose frames come before the project's own in the traceback of a failed import.
_STARTUP_PACKAGES = frozenset({"__main__", "runpy", "importlib", "django", "django_dhara"})


class Reloader(autoreload.StatReloader):
    """Watches the project's files in a background thread, which starts when the instance is created.

    Args:
        stop: called when a file has changed.
        was_signaled: returns whether the worker has received a stop signal, in which case it will not restart.
    """

    def __init__(self, stop: Callable[[], None], was_signaled: Callable[[], bool]) -> None:
        super().__init__()
        self.changed: Path | None = None
        self._stop, self._was_signaled = stop, was_signaled
        self._working_directory = Path.cwd()
        self._has_read_files = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="dhara-reload", daemon=True)
        self._thread.start()
        # The first look at a file only records its time, so a change before that would never be noticed.
        while self._thread.is_alive() and not self._has_read_files.wait(POLL_SECONDS):
            pass

    def _watch(self) -> None:
        autoreload.autoreload_started.send(sender=self)
        for _ in self.tick():
            if self.changed is not None:
                if not self._was_signaled():
                    _report_change(self.changed)
                self._stop()
                return

    def snapshot_files(self) -> Iterator[tuple[Path, float]]:
        yield from super().snapshot_files()
        self._has_read_files.set()

    def watched_files(self, include_globs: bool = True) -> Iterator[Path]:
        """Yield the files that Django watches, and the project's modules that only a child may have imported."""
        from django_dhara.tasks import sources

        yield from super().watched_files(include_globs)
        if _has_children():
            yield from (path for _, path in sources.project_files())

    def notify_file_changed(self, path: str | os.PathLike[str]) -> None:
        """Record the changed file, unless a `file_changed` receiver, such as the template loader's, has handled it.

        A receiver resets only the caches of this process, which is not enough for children.
        """
        answers = autoreload.file_changed.send(sender=self, file_path=path)
        if _has_children() or not any(is_handled for _, is_handled in answers):
            self.changed = Path(path)

    def catch_up(self) -> None:
        """Wait for the watcher thread to check the files once more.

        A new child process can fail because of a code change that the watcher has not detected yet.
        """
        self._thread.join(2.5 * self.SLEEP_TIME)

    def restart(self) -> None:
        """Restart this process with the same command line."""
        os.chdir(self._working_directory)  # a task may have changed it, and arguments may be relative paths
        _restart()


def _has_children() -> bool:
    # This module must load even if the settings are broken.
    from django_dhara.run.processes.child_starter import ChildStarter

    return ChildStarter.has_started


def is_wanted(*, reload: bool | None, burst: bool) -> bool:
    """Return whether auto-reload is enabled, given the --reload and --burst options."""
    return bool(settings.DEBUG and not burst) if reload is None else reload


def handle_uncaught(error: BaseException) -> None:
    """Handle an uncaught startup error. If auto-reload is enabled for this worker, wait for the code to be fixed.

    Otherwise, return and let the process exit.
    """
    from django_dhara.management import flags

    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("-h", "--help", "--version", action="store_true")
    parser.add_argument("--log-format")
    flags.add_switch(parser, "--burst", "DHARA_BURST", "")  # type: ignore[arg-type]
    flags.add_switch(parser, "--reload", "DHARA_RELOAD", "", default=None)  # type: ignore[arg-type]
    options, _ = parser.parse_known_args(sys.argv[2:])
    reload = "--noreload" not in sys.argv if sys.argv[1:2] == ["dhara_dev"] else options.reload
    if isinstance(error, Exception) and not options.help and is_wanted(reload=reload, burst=options.burst):
        console.setup_logging(options.log_format)
        wait_for_fix(error)


def wait_for_fix(error: Exception) -> NoReturn:
    """Show the error, and restart when a file changes. SIGTERM and SIGINT end the process with exit code 0."""
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, _exit_cleanly)
    traceback_files = set(_traceback_files(error))
    modules = {*traceback_files, *autoreload.iter_all_python_module_files()}
    initial_mtimes = _get_mtimes(modules)
    if isinstance(error, SystemCheckError):  # the log would show Django's color codes as text
        error.args = (re.sub(r"\x1b\[[\d;]*m", "", str(error)),)
    console.setup_logging()
    console.report(log_lines.WORKER_BROKEN, sys.stderr, exc_info=(type(error), error, _traceback_to_show(error)))
    changed_file = _find_file_changed_since_restart(traceback_files, initial_mtimes)
    while changed_file is None:
        time.sleep(POLL_SECONDS)
        changed_file = min((path for path, _ in initial_mtimes.items() ^ _get_mtimes(modules).items()), default=None)
    _report_change(changed_file)
    _restart()


def _exit_cleanly(*_: object) -> NoReturn:
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, signal.SIG_IGN)  # a repeat of the signal must not cut the exit short
    sys.exit(0)


def _traceback_to_show(error: Exception) -> TracebackType | None:
    """Return the part of an error's traceback that helps to find the problem. JSON output gets all frames."""
    if isinstance(error, SystemCheckError):  # the message already describes the problem
        return None
    if console.is_json():
        return error.__traceback__
    entry = error.__traceback__
    while entry and entry.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _STARTUP_PACKAGES:
        entry = entry.tb_next
    # A syntax error shows its own file and line. Any other error needs frames, even if none is in the project's code.
    return entry if entry or isinstance(error, SyntaxError) else error.__traceback__


def _traceback_files(error: BaseException | None) -> Iterator[Path]:
    """Yield the source files that appear in the tracebacks of an error and its causes.

    These files must be watched explicitly, because a module that fails to import is not in `sys.modules`.
    """
    seen_ids: set[int] = set()
    while error is not None and id(error) not in seen_ids:
        seen_ids.add(id(error))
        names = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        if isinstance(error, SyntaxError) and error.filename:
            names.append(error.filename)
        yield from (Path(name).resolve() for name in names if not name.startswith("<"))
        error = error.__cause__ or error.__context__


def _get_mtimes(modules: set[Path]) -> dict[Path, float]:
    """Return the modification times of the given modules and of the project's other files in the same folders.

    The folders are scanned because the error may be fixed by adding a new file.
    """
    library_paths = tuple(os.path.realpath(sysconfig.get_path(name)) for name in ("stdlib", "purelib", "platlib"))
    folders = {folder for folder in {path.parent for path in modules} if not str(folder).startswith(library_paths)}
    mtimes = {}
    for path in modules.union(*(folder.glob("[!.]*.py") for folder in folders)):
        with suppress(OSError):  # skip missing files; creating one later is detected as a change
            mtimes[path] = path.stat().st_mtime
    return mtimes


def _find_file_changed_since_restart(traceback_files: set[Path], mtimes: dict[Path, float]) -> Path | None:
    """Return a file from the error's traceback that was modified after the last restart, or None.

    If there is such a file, the error may already be fixed.
    """
    restarted_at = float(os.environ.get(_RESTART_TIME_ENV_VAR, "inf"))
    return min((path for path in traceback_files if restarted_at < mtimes.get(path, 0) <= time.time()), default=None)


def _report_change(changed_file: Path) -> None:
    console.report(log_lines.WORKER_RESTARTS, sys.stdout, path=str(changed_file))


def _restart() -> NoReturn:
    output.flush()
    forks.kill_pools()
    terminal_mode.restore()
    os.environ[_RESTART_TIME_ENV_VAR] = str(time.time())
    os.execv(sys.executable, _restart_arguments())  # noqa: S606


def _restart_arguments() -> list[str]:
    """Return the command line of this process, with `rerun.py` inserted after the interpreter's own options."""
    if _RERUN_SCRIPT in sys.orig_argv:
        return [sys.executable, *sys.orig_argv[1:]]
    arguments = [str(argument) for argument in autoreload.get_child_arguments()]
    script_index = next(index for index, arg in enumerate(arguments) if index and not arg.startswith(("-W", "-X")))
    return [*arguments[:script_index], _RERUN_SCRIPT, *arguments[script_index:]]
