"""Keeps a worker's exit deadline from interfering while the main thread saves the process's coverage.

coverage.py saves in `atexit`, and has patched `os._exit()` to do so too. Two threads that save at once crash SQLite.
"""

import os
import posix
import sys
from threading import current_thread, main_thread
from time import sleep
from traceback import walk_stack


def protect_saves():
    save_and_exit = os._exit

    def exit_process(code):
        if current_thread().name != "dhara-deadline":
            save_and_exit(code)
        while _is_saving():
            sleep(0.05)
        posix._exit(code)

    os._exit = exit_process


def _is_saving():
    frames = walk_stack(sys._current_frames()[main_thread().ident])
    return any(frame.f_globals.get("__name__") == "coverage.control" for frame, _ in frames)
