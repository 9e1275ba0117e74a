"""Interrupts a running function by raising an exception in it, at a place where that does no harm.

- A soft timeout raises `SoftTimeout` once, so that the function can save its work. In a coroutine, it is raised at the
  current `await`. On the main thread, where a child process runs its functions, it is raised by a signal handler,
  which also interrupts blocking calls. On other threads it is raised the next time they run Python code.
- A cutoff raises `CancelledError` on a thread, in the same way. Both also reach a coroutine's `sync_to_async` calls.
- A cancellation raises `CancelledError` in a child process, in such a way that its connections stay usable.
"""

from __future__ import annotations

import asyncio
import ctypes
import signal
import sys
import threading
from asyncio import CancelledError
from collections.abc import Callable, Coroutine, Iterator
from functools import cache, wraps
from math import inf
from time import monotonic, sleep
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any

from psycopg import Cursor, ServerCursor

from django_dhara.errors import SoftTimeout
from django_dhara.run import cutoff
from django_dhara.run.host import greenlets, stacks

if TYPE_CHECKING:
    from django_dhara.run.state import Run

#: How often, in seconds, the watcher thread checks the alarms while any are set.
CHECK_SECONDS = 0.02
#: An exception in these packages could break a connection that the function needs to save its work, and `logging`
#: would swallow it.
_UNINTERRUPTIBLE = (
    "psycopg",
    "psycopg_binary",
    "psycopg_c",
    "psycopg_pool",
    "psycopg2",
    "django.db.backends",
    "django.db.transaction",
    "django_dhara.logs",
    "django_dhara.run.connections",
    "django_dhara.run.context",
    "django_dhara.run.cutoff",
    "importlib",
    "logging",
)
#: These Django functions would swallow an exception, or skip the remaining `on_commit` callbacks.
_CALLBACKS = {"on_commit", "run_and_clear_commit_hooks", "send_robust"}
#: The ORM's writes call one of these. An exception during such a write marks the caller's transaction for rollback.
_WRITE_BLOCKS = frozenset({"atomic", "mark_for_rollback_on_error"})
#: Both we and the function call these packages, so their frames belong to their caller.
_SHARED = sys.stdlib_module_names | {"asgiref", "django"}
#: A log line passes through these on its way from the function to the `Reporter`.
_LOG_PACKAGES = ("logging", "django_dhara.logs", "django_dhara.run.state")

#: Raising `CancelledError` inside these packages would leave a query or a transaction unfinished.
_DATABASE_PACKAGES = ("psycopg", "django.db.backends", "django.db.transaction")
#: A cancellation is postponed for at most this long while the function is in the middle of a database operation.
MAX_POSTPONED_SECONDS = 1.0

#: Each thread's alarm. Only the code that removes an entry may raise its exception, so that happens once.
_alarms: dict[int, Alarm] = {}
_lock = threading.Lock()
_watcher: threading.Thread | None = None


# --------------------------------------------------------------------------------------------------------------- alarms


class Alarm:
    """Raises an exception in one synchronous call, and never after it. Any thread may set it, even before the call."""

    def __init__(self) -> None:
        self.error: type[BaseException] = SoftTimeout
        self.due, self._thread = inf, 0
        self._run: Run | None = None

    def call(self, function: Callable[[], Any]) -> Any:
        """`set()` writes `due` before it reads `_thread`. This does the opposite, so it rarely needs the lock."""
        self._thread = thread = threading.get_ident()
        try:
            if self.error is CancelledError:
                raise CancelledError
            if self.due < inf:
                with _lock:
                    self._watch()
            return function()
        finally:
            self._thread = 0
            if self.due < inf:
                with _lock:  # if another thread has scheduled the exception, it has been raised by now
                    _alarms.pop(thread, None)
                    self._run = None  # which refers to this alarm

    def set(self, error: type[BaseException], seconds: float = 0.0) -> None:
        """Have this exception raised after a delay. Nothing follows a CancelledError, so that the call can clean up."""
        _patch_cursors()
        with _lock:
            if self.error is not CancelledError:
                self.error, self.due, self._run = error, monotonic() + seconds, cutoff.active_run.get()
                self._watch()

    def clear(self) -> None:
        """Raise nothing any more, because the call has stopped and is cleaning up."""
        with _lock:
            self.error = CancelledError
            _alarms.pop(self._thread, None)

    def _watch(self) -> None:
        global _watcher
        if thread := self._thread:
            _alarms[thread] = self
            _interrupt_thread(thread)
        if _alarms and (_watcher is None or not _watcher.is_alive()):
            _watcher = threading.Thread(target=_watch_alarms, name="dhara-alarms", daemon=True)
            _watcher.start()

    def can_raise_in(self, frame: FrameType | None) -> bool:
        """Whether this frame is inside the call, and not inside code that must not be interrupted."""
        if not (is_soft := self.error is SoftTimeout) and _is_own_code(frame):
            return False
        for each in _frames_from(frame):
            if each.f_globals is globals():
                return each.f_code is Alarm.call.__code__ and each is not frame
            if _is_in_package(each, *_UNINTERRUPTIBLE) or _would_swallow(each) or (is_soft and _is_write(each)):
                break
        return False

    def take(self) -> bool:
        """Return whether the caller must now raise the exception."""
        if is_taken := _alarms.pop(self._thread, None) is not None:
            cutoff.note_interruption(self._run)
        return is_taken


def call_with_soft_timeout(seconds: float, function: Callable[[], Any], alarm: Alarm | None = None) -> Any:
    """Call a synchronous function with a soft timeout."""
    alarm = alarm or Alarm()
    handler = signal.signal(signal.SIGUSR1, _on_signal) if _gets_signals(threading.get_ident()) else None
    try:
        with greenlets.on_resume(_raise_if_safe):
            alarm.set(SoftTimeout, seconds)
            return alarm.call(function)
    finally:
        if handler is not None:
            signal.signal(signal.SIGUSR1, handler)


def raise_if_due() -> None:
    """Raise SoftTimeout if this thread's deadline has passed. During a write of the ORM, do so before the next one.

    Call this before entering code that must not be interrupted (see `_UNINTERRUPTIBLE`). If a function spends nearly
    all of its time in such code, the watcher thread may never get a chance to interrupt it.
    """
    if not (_alarms and (alarm := _due_alarm(threading.get_ident())) and alarm.error is SoftTimeout):
        return
    frames = list(_frames_from(sys._getframe(1)))  # noqa: SLF001
    if any(map(_is_write, frames)):
        if sys.getprofile() is None:
            sys.setprofile(_raise_before_write)
    elif not any(map(_would_swallow, frames)) and alarm.take():
        raise SoftTimeout


def _raise_before_write(frame: FrameType, event: str, argument: object) -> None:
    """A profile function, because Django has no hook before a write. Python removes it when it raises."""
    if threading.get_ident() not in _alarms:
        sys.setprofile(None)
    elif event == "call" and _is_write(frame):
        _raise_if_safe(frame.f_back)


def raise_after_logging() -> None:
    """Like `raise_if_due`, for a `Reporter` that has just received a log line. All handlers have finished by then."""
    if _alarms and (alarm := _due_alarm(threading.get_ident())):
        frames = _frames_from(sys._getframe(2))  # noqa: SLF001
        caller = next((frame for frame in frames if not _is_in_package(frame, *_LOG_PACKAGES)), None)
        if alarm.can_raise_in(caller) and alarm.take():
            raise alarm.error


@cache
def _patch_cursors() -> None:
    """Patch psycopg's cursors to raise the exception of a due alarm. This happens when the process sets its first one.

    The patch is needed for connections that a task function opens itself, because they bypass Django's execute
    wrappers. The watcher thread cannot interrupt such a function either: a thread that runs queries back to back
    releases the GIL only while it is inside psycopg.
    """
    for cursor, name in ((Cursor, "execute"), (Cursor, "executemany"), (ServerCursor, "execute")):
        setattr(cursor, name, _with_deadline_check(getattr(cursor, name)))


def _with_deadline_check(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if _alarms and _due_alarm(threading.get_ident()):
            caller: FrameType | None = sys._getframe(1)  # noqa: SLF001
            if caller and _is_in_package(caller, "psycopg") and caller.f_code.co_name == "execute":
                caller = caller.f_back  # the method was called by psycopg's `Connection.execute()`
            _raise_if_safe(caller)
        return method(*args, **kwargs)

    return wrapper


def _watch_alarms() -> None:
    global _watcher
    while True:
        sleep(CHECK_SECONDS)
        with _lock:
            if not _alarms:
                _watcher = None
                return
            for thread in list(_alarms):
                _interrupt_thread(thread)


def _due_alarm(thread: int) -> Alarm | None:
    """Return the thread's alarm if it is due. It waits while the function cleans up after another reason to stop."""
    if (alarm := _alarms.get(thread)) is None or monotonic() < alarm.due:
        return None
    handled: Any = sys._current_exceptions().get(thread)  # noqa: SLF001
    return None if cutoff.is_stop_error(handled if sys.version_info >= (3, 12) else handled and handled[1]) else alarm


def _gets_signals(thread: int) -> bool:
    """Windows lacks the signal, so a test's main thread is interrupted there like any other thread."""
    return thread == threading.main_thread().ident and hasattr(signal, "SIGUSR1")


def _interrupt_thread(thread: int) -> None:
    """The other thread may move on while its stack is examined, so its frame is read again at the end."""
    if (alarm := _due_alarm(thread)) is None:
        return
    frames = sys._current_frames  # noqa: SLF001
    if _gets_signals(thread):
        signal.pthread_kill(thread, signal.SIGUSR1)
    elif alarm.can_raise_in(frame := frames().get(thread)) and frame is frames().get(thread) and alarm.take():
        _raise_on_thread(thread, alarm.error)


def _raise_on_thread(thread: int, exception: type[BaseException]) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(exception))


def _on_signal(number: int, frame: FrameType | None) -> None:
    _raise_if_safe(greenlets.function_frame(frame))


def _raise_if_safe(frame: FrameType | None) -> None:
    alarm, own_frames = _due_alarm(threading.get_ident()), _frames_from(sys._getframe(1))  # noqa: SLF001
    if alarm and alarm.can_raise_in(frame) and not any(map(_would_swallow, own_frames)) and alarm.take():
        greenlets.raise_in_function(alarm.error)


def _frames_from(frame: FrameType | None) -> Iterator[FrameType]:
    return (each for each, _ in (walk_stack(frame) if frame else ()))


def _would_swallow(frame: FrameType) -> bool:
    """Whether an exception inside this call would not reach the task."""
    return frame.f_code.co_name in _CALLBACKS or _is_in_package(frame, "logging")


def _is_write(frame: FrameType) -> bool:
    """Whether this is a call such as `save()`, `update()` or `delete()`."""
    has_block = not _WRITE_BLOCKS.isdisjoint(frame.f_code.co_names)
    return has_block and _is_in_package(frame, "django.db.models", "django.contrib.contenttypes.fields")


def _is_own_code(frame: FrameType | None) -> bool:
    """Whether the thread works for this package at the moment, rather than for a function that we have called."""
    packages = (str(each.f_globals.get("__name__")).partition(".")[0] for each in _frames_from(frame))
    return next((name for name in packages if name not in _SHARED), None) == "django_dhara"


def _is_in_package(frame: FrameType, *packages: str) -> bool:
    module = f"{frame.f_globals.get('__name__')}."
    return any(module.startswith(f"{package}.") for package in packages)


async def acall_with_soft_timeout(seconds: float, coroutine: Coroutine[Any, Any, Any], thread: Any = None) -> Any:
    """Await a coroutine with a soft timeout. `thread` is the `BorrowedThread` for its `sync_to_async` calls."""
    timed_coroutine = _TimedCoroutine(coroutine, thread.alarms if thread else {})
    timer = asyncio.get_running_loop().call_later(seconds, timed_coroutine.expire)
    try:
        return await timed_coroutine
    except CancelledError as error:
        if timed_coroutine.consume_cancellation():
            raise SoftTimeout from error
        raise
    finally:
        timer.cancel()


class _TimedCoroutine:
    """Wraps a coroutine to deliver a soft timeout.

    In asyncio only cancellation can interrupt an `await`, so this cancels the asyncio task and then converts that
    cancellation to SoftTimeout. A `sync_to_async` call that is no longer awaited gets the exception too, because the
    calls with which the function saves its work would wait for it.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], alarms: dict[Alarm, Any]) -> None:
        self._coroutine, self._alarms = coroutine, alarms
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
        self._task.get_loop().call_later(CHECK_SECONDS, self._stop_calls, self._alarms.copy())

    def _stop_calls(self, alarms: dict[Alarm, Any]) -> None:
        """By now, the cancellation has reached every asyncio task that is not shielded from it."""
        for alarm, caller in alarms.items():
            if caller is self._task or (caller and caller.cancelling()):
                alarm.set(SoftTimeout)

    def throw(self, error: BaseException) -> Any:
        # A TaskGroup only cancels its subtasks if it receives a real CancelledError.
        modules = {frame.f_globals.get("__name__") for frame, _ in stacks.coroutine_frames(self._coroutine)}
        if isinstance(error, CancelledError) and "asyncio.taskgroups" not in modules and self.consume_cancellation():
            error = SoftTimeout()
        return self._coroutine.throw(error)

    def consume_cancellation(self) -> bool:
        """Return whether the soft timeout was the only cause of the cancellation. This returns True at most once."""
        has_expired, self._has_expired = self._has_expired, False
        return has_expired and not self._task.uncancel()


# -------------------------------------------------------------------------------------------------------- cancellations


class Canceler:
    """Cancels the synchronous function on the main thread of a child process, by sending that thread SIGTERM.

    Args:
        is_running: returns whether a run's function is still running.
    """

    def __init__(self, is_running: Callable[[Run], bool]) -> None:
        self._is_running = is_running
        self._run: Run | None = None
        #: True if the signal arrived during a database operation, and so has to be sent again.
        self._is_postponed = False
        self._deadline = 0.0

    def cancel(self, run: Run) -> None:
        self._run, self._deadline = run, monotonic() + MAX_POSTPONED_SECONDS
        threading.Thread(target=self._resend_signal, args=(run,), name="dhara-stop", daemon=True).start()
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def _resend_signal(self, run: Run) -> None:
        while self._run is run and self._is_running(run):
            if self._is_postponed:
                self._is_postponed = False
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
            sleep(0.005)

    def on_signal(self, frame: FrameType | None) -> None:
        """Raise CancelledError in the function, the same exception that `async def` functions get."""
        exception = exception_for(frame)
        if exception is None and monotonic() < self._deadline:
            self._is_postponed = self._run is not None
        else:
            self.raise_if_canceled(exception or CancelledError)

    def raise_if_canceled(self, exception: type[CancelledError] = CancelledError) -> None:
        run, self._run = self._run, None
        if run is not None and self._is_running(run) and not run.was_stopped:
            run.was_stopped = True
            run.note_stop_seen()
            cutoff.note_interruption(run)
            greenlets.raise_in_function(exception)


class QueryInterrupted(CancelledError, KeyboardInterrupt):
    """A CancelledError raised during a query.

    It also subclasses KeyboardInterrupt, because only that exception makes psycopg cancel the query cleanly and read
    the server's response.
    """


def exception_for(frame: FrameType | None) -> type[CancelledError] | None:
    """Return the exception to raise in this frame.

    Return None if a database operation is in progress, in which case the caller must try again later.
    """
    if frame is None:
        return CancelledError
    is_waiting = _is_in_package(frame, "psycopg.connection") and frame.f_code.co_name == "wait"
    if is_waiting or _is_in_package(frame, "psycopg.waiting"):
        return QueryInterrupted
    is_in_database = any(_is_in_package(caller, *_DATABASE_PACKAGES) for caller in _frames_from(frame))
    return None if is_in_database else CancelledError
