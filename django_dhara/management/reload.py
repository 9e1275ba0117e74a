"""Restarts a worker when its code changes.

Django's own `run_with_reloader` would run the worker's loop in a thread, which receives no signals, and would install
its own SIGTERM handler. Here the loop stays in the main thread. Another thread watches the files and starts a drain,
after which the process replaces itself.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from django.utils import autoreload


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
        threading.Thread(target=self._watch, name="dhara-reload", daemon=True).start()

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

    def restart(self) -> None:
        """Replace this process with a new one with the same command line."""
        sys.stdout.write(f"{self.changed} changed, restarting.\n")
        sys.stdout.flush()
        os.chdir(self._working_directory)  # in case a task changed directory: arguments may be relative paths
        os.execv(sys.executable, autoreload.get_child_arguments())  # noqa: S606
