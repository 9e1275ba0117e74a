"""Predicts whether an exception that a function is handling will go on to end the run.

A fallback and a cleanup look alike at run time: both are steps that start while an exception is being handled. Only the
source code shows the difference. The prediction merely chooses between two safe courses, retrying first or storing the
failure, so a wrong one cannot make a task contradict its steps.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any

from django_dhara.errors import Cancel, Discard

_TRY, _WITH = ast.Try | ast.TryStar, ast.With | ast.AsyncWith
#: These packages call the task's function. Their handlers are not part of the task.
_CALLERS = ("django_dhara.run.", "asgiref.", "asyncio.", "threading.")
#: How many causes of an exception are examined. They can form a cycle.
MAX_CHAIN = 20


class Fate(Enum):
    """What becomes of an exception after the code that is handling it."""

    #: The `except` block recovers from it, or there is no source code to read.
    CAUGHT = auto()
    #: It may be raised again, but the function may also recover or give up for good.
    UNCERTAIN = auto()
    #: It ends the run, as a failure that can be retried.
    ESCAPES = auto()


def find_unwinding(error: BaseException) -> tuple[BaseException, Fate]:
    """Return the exception that the function is handling, and its fate.

    If the function recovers from that exception, but is in the cleanup for an earlier one, return the earlier one.
    """
    fate, earlier = _fate_of(error), error.__context__
    if fate is Fate.CAUGHT and earlier is not None:
        running_frames = [frame for frame, _ in walk_stack(sys._getframe())]  # noqa: SLF001
        for _ in range(MAX_CHAIN):
            if _head(earlier)[0] in running_frames and (earlier_fate := _fate_of(earlier)) is not Fate.CAUGHT:
                return earlier, earlier_fate
            if (earlier := earlier.__context__) is None:
                break
    return error, fate


def _head(error: BaseException) -> tuple[FrameType | None, int]:
    """Return the outermost frame that an exception has reached, and the line at which it arrived there."""
    # asgiref raises the exception again on the thread that it calls, which adds a frame.
    entries = (entry for entry in walk_tb(error.__traceback__) if not _module(entry[0]).startswith("asgiref."))
    return next(entries, (None, 0))


def _fate_of(error: BaseException) -> Fate:
    frame, raised_at = _head(error)
    block = frame and _handling_block(frame, raised_at)
    if frame is None or block is None:
        return Fate.CAUGHT
    cls: type | None = type(error)
    if isinstance(block, ast.ExceptHandler):
        if not any(isinstance(node, ast.Raise) for node in _exits(block, frame.f_lineno)):
            return Fate.CAUGHT
        cls = _raised_by(block, frame, type(error), frame.f_lineno)
    for outer, outer_frame in _enclosing_blocks(frame, raised_at):
        cls = cls and _after(outer, outer_frame, cls)
    return Fate.UNCERTAIN if cls is None or issubclass(cls, Discard | Cancel) else Fate.ESCAPES


def _handling_block(frame: FrameType, raised_at: int) -> ast.AST | None:
    """Return the `except` block that the frame is in, or the statement whose `finally` block or exit is running."""
    line = frame.f_lineno
    for node in _nodes_around(frame):
        if not node.lineno <= raised_at <= node.end_lineno:
            continue
        if isinstance(node, _WITH) and line < node.body[0].lineno <= raised_at:
            return node
        if isinstance(node, _TRY):
            if _contains(node.finalbody, line) and not _contains(node.finalbody, raised_at):
                return node
            if _contains(node.body, raised_at) and _contains(node.handlers, line):
                return next(handler for handler in node.handlers if _contains([handler], line))
    return None


def _enclosing_blocks(innermost: FrameType, raised_at: int) -> Iterator[tuple[Any, FrameType]]:
    """Yield the `try` and `with` statements that the exception has yet to pass, from the inside out."""
    for frame, line in walk_stack(innermost):
        if _module(frame).startswith(_CALLERS):
            return
        for node in () if _module(frame) == "contextlib." else _nodes_around(frame):
            is_inside_handler = frame is innermost and node.lineno > raised_at
            if not is_inside_handler and (isinstance(node, _WITH) or _contains(node.body, line)):
                yield node, frame


def _after(node: Any, frame: FrameType, cls: type) -> type | None:
    """Return the class of the exception that leaves a `try` or `with` statement, or None if it may be caught."""
    if isinstance(node, _WITH):
        calls = [item.context_expr for item in node.items if isinstance(item.context_expr, ast.Call)]
        suppressed = [argument for call in calls if _resolve(call.func, frame) is suppress for argument in call.args]
        return None if any(_catches(argument, frame, cls) for argument in suppressed) else cls
    handler = next((handler for handler in node.handlers if _catches(handler.type, frame, cls)), None)
    return cls if handler is None else _raised_by(handler, frame, cls, handler.lineno)


def _catches(expression: ast.expr | None, frame: FrameType, cls: type) -> bool:
    if isinstance(expression, ast.Tuple):
        return any(_catches(item, frame, cls) for item in expression.elts)
    try:
        return issubclass(cls, _resolve(expression, frame))
    except TypeError:  # a bare `except`, or an expression that is not a name
        return True


def _raised_by(handler: ast.ExceptHandler, frame: FrameType, cls: type, line: int) -> type | None:
    """Return the class of the exception with which a handler ends after this line, or None if it may end otherwise."""
    for node in _exits(handler, line):
        if not isinstance(node, ast.Raise):
            return None
        if node in handler.body or _is_in_block_of(line, node, handler):
            raised = _resolve(node.exc.func if isinstance(node.exc, ast.Call) else node.exc, frame)
            return raised if isinstance(raised, type) else cls
    return None


def _is_in_block_of(line: int, statement: ast.stmt, outer: ast.AST) -> bool:
    blocks = (block for node in ast.walk(outer) for _, block in ast.iter_fields(node) if isinstance(block, list))
    return any(statement in block and _contains(block, line) for block in blocks)


def _exits(node: ast.AST, line: int, *, in_loop: bool = False) -> Iterator[ast.stmt]:
    """Yield the statements from this line on that leave a block, in order."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Raise | ast.Return) or (isinstance(child, ast.Break | ast.Continue) and not in_loop):
            if (child.end_lineno or 0) >= line:
                yield child
        elif not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
            yield from _exits(child, line, in_loop=in_loop or isinstance(child, ast.For | ast.AsyncFor | ast.While))


def _resolve(expression: ast.expr | None, frame: FrameType) -> Any:
    """Return the value of a name such as `errors.Declined`, or None for any other expression."""
    if isinstance(expression, ast.Attribute):
        with suppress(Exception):  # a property or a lazy object can raise anything, and then the value is unknown
            return getattr(_resolve(expression.value, frame), expression.attr)
    if isinstance(expression, ast.Name):
        scopes = (frame.f_locals, frame.f_globals, frame.f_builtins)
        return next((scope[expression.id] for scope in scopes if expression.id in scope), None)
    return None


def _nodes_around(frame: FrameType) -> list[Any]:
    """Return the `try` and `with` statements of the frame's function around its current line, from the inside out."""
    code = frame.f_code
    nodes = _statements("".join(linecache.getlines(code.co_filename, frame.f_globals)))
    return [node for node in nodes if code.co_firstlineno < node.lineno <= frame.f_lineno <= node.end_lineno]


@lru_cache(maxsize=32)
def _statements(source: str) -> list[Any]:
    try:
        nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, _TRY | _WITH)]
    except (SyntaxError, ValueError):  # the file has changed since it was imported
        return []
    return sorted(nodes, key=lambda node: -node.lineno)


def _contains(block: list[Any], line: int) -> bool:
    return bool(block) and block[0].lineno <= line <= block[-1].end_lineno


def _module(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}."
