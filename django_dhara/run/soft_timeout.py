"""Raises `SoftTimeout` once in a function that has run for too long, so that the function can save its work.

In a coroutine, the exception is raised at the current `await`. On the main thread, where a child process runs its
functions, it is raised by a signal handler, which also interrupts blocking calls. On other threads it is raised the
next time they run Python code.
"""

from __future__ import annotations

import asyncio
import ctypes
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import cache, wraps
from time import monotonic, sleep
from traceback import walk_stack
from types import FrameType
from typing import Any

from psycopg import Cursor, ServerCursor

from django_dhara.errors import SoftTimeout
from django_dhara.run import stacks

#: How often, in seconds, the watcher thread checks for expired soft timeouts while any are active.
CHECK_SECONDS = 0.02
#: `SoftTimeout` is not raised inside these packages. It could break a connection that the function needs to save its
#: work, and `logging` would swallow it. The exception is delayed until the function leaves these packages or
#: `raise_if_due` is called.
_UNINTERRUPTIBLE = (
    "psycopg",
    "psycopg_binary",
    "psycopg_c",
    "psycopg_pool",
    "psycopg2",
    "django.db.backends",
    "django.db.transaction",
    "django_dhara.logs",
    "django_dhara.run.context",
    "importlib",
    "logging",
)
#: `SoftTimeout` is not raised inside these Django functions, because they would swallow it or skip the remaining
#: `on_commit` callbacks.
_CALLBACKS = {"on_commit", "run_and_clear_commit_hooks", "send_robust"}

#: Each thread's deadline, as a monotonic time. To ensure that `SoftTimeout` is raised only once, the exception may only
#: be raised by the code that removes the thread's entry.
_alarms: dict[int, float] = {}
_lock = threading.Lock()
_watcher: threading.Thread | None = None


def call(seconds: float, function: Callable[[], Any]) -> Any:
    """Call a synchronous function with a soft timeout."""
    _patch_cursors()
    thread = threading.current_thread()
    handler = signal.signal(signal.SIGUSR1, _on_signal) if thread is threading.main_thread() else None
    try:
        try:
            _set_alarm(seconds)
            return function()
        finally:
            # If the watcher thread has scheduled a SoftTimeout, it has been raised by now and cannot affect the next
            # run.
            with _lock:
                _alarms.pop(threading.get_ident(), None)
    finally:
        if handler is not None:
            signal.signal(signal.SIGUSR1, handler)


def raise_if_due() -> None:
    """Raise SoftTimeout if this thread's deadline has passed.

    Call this before entering code that must not be interrupted (see `_UNINTERRUPTIBLE`). If a function spends nearly
    all of its time in such code, the watcher thread may never get a chance to interrupt it.
    """
    if not (_alarms and _is_due(thread := threading.get_ident())):
        return
    if not would_be_swallowed() and _alarms.pop(thread, None) is not None:
        raise SoftTimeout


def raise_after_logging() -> None:
    """Like `raise_if_due`, for a `Reporter` that has just received a log line. All handlers have finished by then."""
    if not (_alarms and _is_due(thread := threading.get_ident())):
        return
    frames = (frame for frame, _ in walk_stack(sys._getframe(2)))  # noqa: SLF001
    caller = next((frame for frame in frames if not _is_in_package(frame, "logging", "django_dhara.logs")), None)
    if _can_raise_in(caller) and _alarms.pop(thread, None) is not None:
        raise SoftTimeout


def would_be_swallowed() -> bool:
    """Return whether this thread is in a callback or log handler, where an exception would not reach the task."""
    frames = walk_stack(sys._getframe())  # noqa: SLF001
    return any(frame.f_code.co_name in _CALLBACKS or _is_in_package(frame, "logging") for frame, _ in frames)


@cache
def _patch_cursors() -> None:
    """Patch psycopg's cursors to call `raise_if_due`. This happens the first time the process uses a soft timeout.

    The patch is needed for connections that a task function opens itself, because they bypass Django's execute
    wrappers. The watcher thread cannot interrupt such a function either: a thread that runs queries back to back
    releases the GIL only while it is inside psycopg.
    """
    for cursor, name in ((Cursor, "execute"), (Cursor, "executemany"), (ServerCursor, "execute")):
        setattr(cursor, name, _with_deadline_check(getattr(cursor, name)))


def _with_deadline_check(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if _alarms and _is_due(threading.get_ident()):
            caller: FrameType | None = sys._getframe(1)  # noqa: SLF001
            if (
                caller and _is_in_package(caller, "psycopg") and caller.f_code.co_name == "execute"
            ):  # the method was called by psycopg's `Connection.execute()`
                caller = caller.f_back
            if _can_raise_in(caller):
                raise_if_due()
        return method(*args, **kwargs)

    return wrapper


def _set_alarm(seconds: float) -> None:
    global _watcher
    with _lock:
        _alarms[threading.get_ident()] = monotonic() + seconds
        if _watcher is None or not _watcher.is_alive():
            _watcher = threading.Thread(target=_watch_alarms, name="dhara-soft-timeout", daemon=True)
            _watcher.start()


def _watch_alarms() -> None:
    global _watcher
    while True:
        sleep(CHECK_SECONDS)
        with _lock:
            if not _alarms:
                _watcher = None
                return
            for thread in filter(_is_due, list(_alarms)):
                _interrupt_thread(thread)


def _is_due(thread: int) -> bool:
    return monotonic() >= _alarms.get(thread, float("inf"))


def _interrupt_thread(thread: int) -> None:
    if thread == threading.main_thread().ident:
        signal.pthread_kill(thread, signal.SIGUSR1)
    elif _can_raise_in(sys._current_frames().get(thread)) and _alarms.pop(thread, None) is not None:  # noqa: SLF001
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(SoftTimeout))


def _on_signal(number: int, frame: FrameType | None) -> None:
    if _can_raise_in(frame):
        raise_if_due()


def _can_raise_in(frame: FrameType | None) -> bool:
    """Whether this frame is inside the task function, and not inside code that must not be interrupted."""
    for depth, (stack_frame, _) in enumerate(walk_stack(frame) if frame else ()):
        if stack_frame.f_globals is globals():
            return stack_frame.f_code is call.__code__ and depth > 0
        if _is_in_package(stack_frame, *_UNINTERRUPTIBLE) or stack_frame.f_code.co_name in _CALLBACKS:
            break
    return False


def _is_in_package(frame: FrameType, *packages: str) -> bool:
    module = f"{frame.f_globals.get('__name__')}."
    return any(module.startswith(f"{package}.") for package in packages)


async def acall(seconds: float, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await a coroutine with a soft timeout."""
    timed_coroutine = _TimedCoroutine(coroutine)
    timer = asyncio.get_running_loop().call_later(seconds, timed_coroutine.expire)
    try:
        return await timed_coroutine
    except asyncio.CancelledError as error:
        if timed_coroutine.consume_cancellation():
            raise SoftTimeout from error
        raise
    finally:
        timer.cancel()


class _TimedCoroutine:
    """Wraps a coroutine to deliver a soft timeout.

    In asyncio only cancellation can interrupt an `await`, so this cancels the asyncio task and then converts that
    cancellation to SoftTimeout.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine
        self._task: Any = asyncio.current_task()
        self._has_expired = False

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self._coroutine.send(None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def expire(self) -> None:
        self._has_expired = self._task.cancel()

    def throw(self, error: BaseException) -> Any:
        # A TaskGroup only cancels its subtasks if it receives a real CancelledError.
        modules = {frame.f_globals.get("__name__") for frame, _ in stacks.coroutine_frames(self._coroutine)}
        if (
            isinstance(error, asyncio.CancelledError)
            and "asyncio.taskgroups" not in modules
            and self.consume_cancellation()
        ):
            error = SoftTimeout()
        return self._coroutine.throw(error)

    def consume_cancellation(self) -> bool:
        """Return whether the soft timeout was the only cause of the cancellation. This returns True at most once."""
        has_expired, self._has_expired = self._has_expired, False
        return has_expired and not self._task.uncancel()
