"""Captures the current stacks of threads and coroutines, as readable text or as the traceback of a timed-out run.

Formatting a stack reads source files, so each request runs on its own thread, not on the control loop. The code keeps
running while its frames are read, so line numbers may be slightly out of date. Variables are never read.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from itertools import islice
from types import FrameType, TracebackType
from typing import Any

from django_dhara.encoding.tracebacks import clean_text
from django_dhara.run.host import background

#: The maximum number of frames in a stack (the innermost are kept), and the maximum size of its text.
MAX_FRAMES, MAX_BYTES = 60, 20_000
#: The module that calls task functions, and the functions in it that run user code.
_EXECUTION_MODULE, _ENTRY_FUNCTIONS = "django_dhara.run.execution", ("find", "execute", "aexecute")

#: A callback that receives the response to a stack request. The response is stored in `Command.answer`.
AnswerCallback = Callable[[Any], None]

#: The possible responses to a stack request when no stack is available.
ELSEWHERE, WAITS, ENDED, SILENT = (
    {"problem": problem} for problem in ("not running here", "not started", "ended", "silent")
)


def request_stack(callback: AnswerCallback, capture: Callable[[], Any]) -> None:
    """On a new thread, call `capture()` to capture a stack, and pass the result to `callback`."""
    background.start(lambda: callback(capture()))


#: Frames with their line numbers, outermost first.
Frames = list[tuple[FrameType, int]]


def format_all_stacks() -> dict[str, str]:
    """Return the formatted stacks of all threads in this process, keyed by thread name."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return {
        clean_text(f"{names.get(ident, 'thread')} {ident}", max_bytes=200): format_frames(_collect_frames(frame))
        for ident, frame in sys._current_frames().items()  # noqa: SLF001
    }


def thread_frames(ident: int | None) -> Frames:
    """Return a thread's stack, starting at the call of the task function. It is empty if there is no such thread."""
    frame = sys._current_frames().get(ident or 0)  # noqa: SLF001
    return _strip_outer_frames(_collect_frames(frame)) if frame else []


def summarize(thread: threading.Thread) -> str:
    """Return the names of the functions that a thread is in, on one line and with the innermost first."""
    frames = [frame for frame, _ in reversed(thread_frames(thread.ident))]
    return " < ".join(f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}" for frame in frames)


def coroutine_frames(coroutine: Any) -> Frames:
    """Return the stack of a suspended coroutine, including the frames of everything that it is awaiting."""
    return _strip_outer_frames([*_walk_await_chain(coroutine)][-MAX_FRAMES:])


def as_traceback(frames: Frames) -> TracebackType | None:
    """Build a traceback from the frames, as if an exception had been raised in the innermost one."""
    result = None
    for frame, line in reversed(frames):
        result = TracebackType(result, frame, frame.f_lasti, line)
    return result


def _strip_outer_frames(frames: Frames) -> Frames:
    """Remove the outer frames of the thread or event loop, which are the same for every run."""
    for index, (frame, _) in enumerate(frames):
        if frame.f_globals.get("__name__") == _EXECUTION_MODULE and frame.f_code.co_name in _ENTRY_FUNCTIONS:
            return frames[index:]
    return frames


def _collect_frames(frame: FrameType) -> Frames:
    innermost = islice(traceback.walk_stack(frame), MAX_FRAMES)
    return [(each, line or each.f_code.co_firstlineno) for each, line in innermost][::-1]


def _walk_await_chain(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of a coroutine and of everything it awaits, outermost first, as far as Python exposes them."""
    awaitable = coroutine
    while awaitable is not None:
        for prefix, await_attribute in (("cr", "cr_await"), ("gi", "gi_yieldfrom"), ("ag", "ag_await")):
            frame = getattr(awaitable, f"{prefix}_frame", None)
            if frame is not None:
                yield frame, frame.f_lineno or frame.f_code.co_firstlineno
                awaitable = getattr(awaitable, await_attribute)
                break
        else:
            return


def format_frames(frames: Frames) -> str:
    """Format a stack as text, without the values of variables."""
    try:
        lines = traceback.StackSummary.extract(iter(frames)).format()
    except Exception as error:
        lines = [f"  the stack could not be formatted: {type(error).__name__}\n"]
    return clean_text("".join(lines)[-MAX_BYTES // 2 :], max_bytes=MAX_BYTES)
