"""Captures the current stacks of threads and coroutines, as readable text or as the traceback of a timed-out run.

Formatting a stack reads source files, so each request runs on its own thread, not on the control loop. The code keeps
running while its frames are read, so line numbers may be slightly out of date. Variables are never read.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from types import FrameType, TracebackType
from typing import Any

from django_dhara.encoding.payload import clean_text

#: The maximum number of frames in a stack (the innermost are kept), and the maximum size of its text.
MAX_FRAMES, MAX_BYTES = 60, 20_000
#: The module that calls task functions, and the functions in it that run user code.
_CALLER, _STEPS = "django_dhara.run.execution", ("find", "execute", "aexecute")

#: A callback that receives the answer to a stack request. The answer is stored in `Command.answer`.
AnswerCallback = Callable[[Any], None]

#: The possible answers when no stack is available.
ELSEWHERE, WAITS, ENDED, SILENT = (
    {"problem": problem} for problem in ("not running here", "not started", "ended", "silent")
)


def request_stack(tell: AnswerCallback, look: Callable[[], Any]) -> None:
    """Call `look` on a thread of its own, and `tell` with its result."""
    run_in_thread(lambda: tell(look()))


def run_in_thread(call: Callable[[], Any]) -> None:
    """Run `call` on a new thread, or on the current thread if no thread can be started."""
    try:
        threading.Thread(target=call, name="dhara-stack", daemon=True).start()
    except RuntimeError:
        call()


#: Frames with their line numbers, outermost first.
Frames = list[tuple[FrameType, int]]


def format_all_stacks() -> dict[str, str]:
    """The stacks of all threads of this process, by the thread's name."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return {
        clean_text(f"{names.get(ident, 'thread')} {ident}", max_bytes=200): format_frames(_collect_frames(frame))
        for ident, frame in sys._current_frames().items()  # noqa: SLF001
    }


def thread_frames(ident: int | None) -> Frames:
    """The stack of a run on the given thread, starting at the call of its function. Empty if there is no such
    thread."""
    frame = sys._current_frames().get(ident or 0)  # noqa: SLF001
    return _strip_outer_frames(_collect_frames(frame)) if frame else []


def coroutine_frames(coroutine: Any) -> Frames:
    """The stack of a suspended coroutine, including the frames of everything that it is awaiting."""
    return _strip_outer_frames([*_walk_await_chain(coroutine)][-MAX_FRAMES:])


def as_traceback(frames: Frames) -> TracebackType | None:
    """A traceback like that of an exception raised at the innermost frame."""
    found = None
    for frame, line in reversed(frames):
        found = TracebackType(found, frame, frame.f_lasti, line)
    return found


def _strip_outer_frames(frames: Frames) -> Frames:
    """Remove the outer frames of the thread or event loop, which are the same for every run."""
    for index, (frame, _) in enumerate(frames):
        if frame.f_globals.get("__name__") == _CALLER and frame.f_code.co_name in _STEPS:
            return frames[index:]
    return frames


def _collect_frames(frame: FrameType) -> Frames:
    """The frames of a stack, outermost first."""
    found: Frames = []
    each: FrameType | None = frame
    while each is not None and len(found) < MAX_FRAMES:
        found.append((each, each.f_lineno or each.f_code.co_firstlineno))
        each = each.f_back
    return found[::-1]


def _walk_await_chain(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    """The frames of a coroutine and of what it awaits, outermost first, as far as Python exposes them."""
    inner = coroutine
    while inner is not None:
        for prefix, awaited in (("cr", "cr_await"), ("gi", "gi_yieldfrom"), ("ag", "ag_await")):
            frame = getattr(inner, f"{prefix}_frame", None)
            if frame is not None:
                yield frame, frame.f_lineno or frame.f_code.co_firstlineno
                inner = getattr(inner, awaited)
                break
        else:
            return


def format_frames(frames: Frames) -> str:
    """A stack as text, without the values of variables."""
    try:
        lines = traceback.StackSummary.extract(iter(frames)).format()
    except Exception as problem:
        lines = [f"  the stack could not be formatted: {type(problem).__name__}\n"]
    return clean_text("".join(lines)[-MAX_BYTES // 2 :], max_bytes=MAX_BYTES)
