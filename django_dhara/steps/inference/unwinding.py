"""Predicts whether an exception that a function is handling will go on to end the run.

A fallback and a cleanup look alike at run time: both are steps that start while an exception is being handled. Only the
source code shows the difference. The prediction chooses between two safe courses: retrying first, or storing the
failure. If the source code is missing, or its lines have moved since the import, the task is retried first.
"""

from __future__ import annotations

import ast
import linecache
import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import suppress
from dis import get_instructions
from functools import lru_cache, partial
from traceback import walk_stack, walk_tb
from types import CodeType, FrameType
from typing import Any

from django.core.exceptions import ObjectDoesNotExist

from django_dhara.encoding.exceptions import causes, linked
from django_dhara.errors import Cancel, Discard, Snooze
from django_dhara.steps.inference.raised import INCOMPLETE, predict_statement, predict_text, resolve
from django_dhara.steps.running.handling import (
    CALLERS,
    Handling,
    closed_for,
    head_of,
    is_held_back,
    is_running,
    module_of,
)
from django_dhara.steps.running.step_methods import StepMethods

_TRY, _WITH = ast.Try | ast.TryStar, ast.With | ast.AsyncWith
_STEP_METHODS = {prefix + name for name in ("step", "each", "sleep", "receive", "run") for prefix in ("", "a")}


def find_handling(is_own: Callable[[BaseException | None], bool], latest: BaseException | None) -> Handling | None:
    """Return the exception that this thread or coroutine is handling. `latest` is that of the most recent step.

    If the function recovers from that exception, but is in the cleanup for an earlier one, return the earlier one.
    """
    if latest is not None and is_held_back(latest):
        return _predict(latest)
    if (error := sys.exception()) is None or not is_own(error):
        return None
    handling = _predict(error)
    if not handling.may_continue:
        context = linked(error, "__context__")
        if context is None and isinstance(error, GeneratorExit):  # that of an asynchronous generator has no context
            context = closed_for()
        for earlier in causes(context, by_context=True):
            if is_own(earlier) and is_running(head_of(earlier)[0]) and (outer := _predict(earlier)).may_continue:
                return outer
    return handling


def _predict(error: BaseException) -> Handling:
    frame, raised_at = head_of(error)
    if frame is None or isinstance(error, GeneratorExit):  # it may come from a `break`
        return Handling(error)
    # Unless the worker has canceled the function, a timeout has. That turns the cancellation into a TimeoutError.
    outgoing: BaseException | None = TimeoutError() if isinstance(error, CancelledError) else error
    statement, handler = _handling_block(frame, raised_at)
    if statement is None and module_of(frame) != "contextlib.":
        return Handling(error, outgoing, may_continue=True) if _read_source(frame) is None else Handling(error)
    exits = [*_exits(handler, frame.f_lineno)] if handler else []
    # A handler that leaves also skips the steps after the `try`. But a task may clean up once its row has been deleted.
    leaves = handler is None or (bool(exits) and not isinstance(error, ObjectDoesNotExist))
    find_skipped = partial(_skipped_literals, error, frame, statement, leaves=leaves)
    handling = Handling(error, skips_steps=leaves or _skips_steps(statement, frame, error), find_skipped=find_skipped)
    if handler is not None:
        if not any(isinstance(node, ast.Raise) for node in exits):
            is_condition = not (exits or handling.skips_steps or _decides_later_code(handler, error))
            return handling._replace(
                is_condition=is_condition, last_step=_find_last_step(handler, frame) if is_condition else None
            )
        outgoing = _raised_by(handler, frame, outgoing or error, frame.f_lineno)
    snooze = outgoing if isinstance(outgoing, Snooze) and outgoing is not error else None
    for outer, outer_frame in _enclosing_blocks(frame, raised_at):
        outgoing = None if outgoing is None else _after(outer, outer_frame, outgoing)
    is_incomplete = outgoing is not None and vars(outgoing).get("__notes__") == [INCOMPLETE]
    handling = handling._replace(hides_outgoing=is_incomplete or _is_guarded(frame, raised_at, outgoing or error))
    return handling._replace(outgoing=outgoing, may_continue=True, snoozes=snooze is not None and outgoing is snooze)


def _decides_later_code(handler: ast.ExceptHandler, error: BaseException) -> bool:
    """Whether the handler sets a flag, such as `paid = True`, which a replay that skips it would lack."""
    assignments = (node for node in ast.walk(handler) if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign))
    is_missing = isinstance(error, ObjectDoesNotExist | LookupError | FileNotFoundError)
    return not is_missing and any(isinstance(node.value, ast.Constant) for node in assignments)


def _find_last_step(handler: ast.ExceptHandler, frame: FrameType) -> str | None:
    """Return the name of the last step that the handler is certain to ask for after this line, if it can be told."""
    later = (each for each in handler.body if isinstance(each, ast.Expr | ast.Assign) and each.lineno > frame.f_lineno)
    for statement in reversed([*later]):
        call = statement.value.value if isinstance(statement.value, ast.Await) else statement.value
        match call:
            case ast.Call(func=ast.Attribute(value=owner, attr=method), args=[name, *_]):
                if method in _STEP_METHODS and issubclass(type(resolve(owner, frame)), StepMethods):
                    return predict_text(name, frame, handler)
    return None


def _is_guarded(head: FrameType, raised_at: int, error: BaseException) -> bool:
    """Whether a `try` or a `with` that has begun since the exception arrived in `head` may react to this one."""
    for frame, line in walk_stack(sys._getframe()):  # noqa: SLF001
        for node in () if module_of(frame).startswith((*CALLERS, "contextlib.")) else _nodes_around(frame):
            is_new = (frame is not head or node.lineno > raised_at) and _contains(node.body, line)
            if is_new and (isinstance(node, _WITH) or any(_catches(each.type, frame, error) for each in node.handlers)):
                return True
        if frame is head:
            break
    return False


def _skipped_literals(error: BaseException, head: FrameType, statement: Any, *, leaves: bool) -> Iterator[str]:
    for frame, raised_at in walk_tb(error.__traceback__):
        for each in () if module_of(frame).startswith(CALLERS) else get_instructions(frame.f_code):
            line = (each.positions and each.positions.lineno) or 0
            if each.opname != "LOAD_CONST" or not isinstance(each.argval, str) or line <= raised_at:
                continue
            is_handler = frame is head and _contains(getattr(statement, "handlers", []), line)
            if not is_handler and (frame is not head or leaves or line <= statement.end_lineno):
                yield each.argval


def _skips_steps(statement: Any, frame: FrameType, error: BaseException) -> bool:
    """Return False if the exception comes from the last statement of the `try`, and that does not use the context."""
    last = statement.body[-1]
    if statement.orelse or hasattr(last, "body") or isinstance(last, ast.Return) or head_of(error)[1] < last.lineno:
        return True
    used = [resolve(node, frame) for node in ast.walk(last) if isinstance(node, ast.Name)]
    called_frames = [called for called, _ in walk_tb(error.__traceback__) if called is not frame]
    used += [value for called in called_frames for value in called.f_locals.values()]
    return any(issubclass(type(value), StepMethods) for value in used)


def _handling_block(frame: FrameType, raised_at: int) -> tuple[Any, ast.ExceptHandler | None]:
    """Return the `try` or `with` statement that is handling an exception, and the `except` block, if it is in one."""
    line = frame.f_lineno
    for node in _nodes_around(frame):
        if not node.lineno <= raised_at <= node.end_lineno:
            continue
        if isinstance(node, _WITH) and line < node.body[0].lineno <= raised_at:
            return node, None
        if isinstance(node, _TRY):
            if _contains(node.finalbody, line) and not _contains(node.finalbody, raised_at):
                return node, None
            if _contains(node.body, raised_at) and _contains(node.handlers, line):
                return node, next(handler for handler in node.handlers if _contains([handler], line))
    return None, None


def _enclosing_blocks(innermost: FrameType, raised_at: int) -> Iterator[tuple[Any, FrameType]]:
    """Yield the `try` and `with` statements that the exception has yet to pass, from the inside out."""
    for frame, line in walk_stack(innermost):
        if module_of(frame).startswith(CALLERS):
            return
        for node in () if module_of(frame) == "contextlib." else _nodes_around(frame):
            is_inside_handler = frame is innermost and node.lineno > raised_at
            if not is_inside_handler and (isinstance(node, _WITH) or _contains(node.body, line)):
                yield node, frame


def _after(node: Any, frame: FrameType, error: BaseException) -> BaseException | None:
    """Return the exception that leaves a `try` or `with` statement, or None if this one may be caught."""
    if isinstance(node, _WITH):
        calls = [item.context_expr for item in node.items if isinstance(item.context_expr, ast.Call)]
        suppressed = [argument for call in calls if resolve(call.func, frame) is suppress for argument in call.args]
        return None if any(_catches(argument, frame, error) for argument in suppressed) else error
    handler = next((handler for handler in node.handlers if _catches(handler.type, frame, error)), None)
    return error if handler is None or _is_filter(handler) else _raised_by(handler, frame, error, handler.lineno)


def _is_filter(handler: ast.ExceptHandler) -> bool:
    """Whether the handler begins like `if error.is_temporary: raise`. Such an exception must keep its retries."""
    first = handler.body[0]
    return isinstance(first, ast.If) and any(isinstance(node, ast.Raise) and not node.exc for node in ast.walk(first))


def _catches(expression: ast.expr | None, frame: FrameType, error: BaseException) -> bool:
    if isinstance(expression, ast.Tuple):
        return any(_catches(item, frame, error) for item in expression.elts)
    try:
        return isinstance(error, resolve(expression, frame))
    except TypeError:  # a bare `except`, or an expression that is not a name
        return True


def _raised_by(handler: ast.ExceptHandler, frame: FrameType, error: BaseException, line: int) -> BaseException | None:
    """Return the exception with which a handler ends after this line, or None if it may end in another way."""
    for earlier, node in enumerate(exits := [*_exits(handler, line)]):
        if not isinstance(node, ast.Raise):
            return None
        if node in handler.body or _is_in_block_of(line, node, handler):
            return predict_statement(node, frame, handler, error, is_certain=not earlier)
    nodes = _final_raises(handler.body)
    if not all(nodes):
        return None
    finals = [predict_statement(node, frame, handler, error, is_certain=len(exits) == 1) for node in nodes if node]
    retried = (each for each in finals if each is not None and not isinstance(each, Discard | Cancel | Snooze))
    return next(retried, None if None in finals else finals[0])


def _final_raises(block: list[ast.stmt]) -> list[ast.Raise | None]:
    """Return the `raise` at the end of each branch of a block, or None for a branch without one."""
    match block[-1:]:
        case [ast.If(body=body, orelse=orelse)]:
            return _final_raises(body) + _final_raises(orelse)
        case [ast.Try(finalbody=[_, *_] as final)]:
            return _final_raises(final)
        case [ast.Match(cases=[*_, ast.match_case(pattern=ast.MatchAs(pattern=None), guard=None)] as cases)]:
            return [node for case in cases for node in _final_raises(case.body)]
    return [block[-1] if block and isinstance(block[-1], ast.Raise) else None]


def _is_in_block_of(line: int, statement: ast.stmt, outer: ast.AST) -> bool:
    """Whether the line is in the same block as the statement. In `if step(): raise`, it is in the condition instead."""
    for node in ast.walk(outer):
        for _, block in ast.iter_fields(node):
            if isinstance(block, list) and statement in block:
                header = [child for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
                return _contains(block, line) and not any(_contains([child], line) for child in header)
    return False


def _exits(node: ast.AST, line: int, *, in_loop: bool = False) -> Iterator[ast.stmt]:
    """Yield the statements from this line on that leave a block, in order."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Raise | ast.Return) or (isinstance(child, ast.Break | ast.Continue) and not in_loop):
            if (child.end_lineno or 0) >= line:
                yield child
        elif not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
            yield from _exits(child, line, in_loop=in_loop or isinstance(child, ast.For | ast.AsyncFor | ast.While))


def _nodes_around(frame: FrameType) -> list[Any]:
    """Return the `try` and `with` statements of the frame's function around its current line, from the inside out."""
    first = frame.f_code.co_firstlineno
    return [node for node in _read_source(frame) or () if first < node.lineno <= frame.f_lineno <= node.end_lineno]


def _read_source(frame: FrameType) -> list[Any] | None:
    """Return the `try` and `with` statements of the frame's file, or None if its function's lines have moved."""
    with suppress(SyntaxError, ValueError):
        nodes, asserts, layouts = _parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
        return nodes if next(_layouts(frame.f_code, asserts)) in layouts else None
    return None


@lru_cache(maxsize=32)
def _parse(text: str) -> tuple[list[Any], set[int], set[frozenset[int]]]:
    tree = ast.parse(text)
    spans = (range(node.lineno, (node.end_lineno or 0) + 1) for node in ast.walk(tree) if isinstance(node, ast.Assert))
    asserts = {line for span in spans for line in span}
    nodes = sorted((node for node in ast.walk(tree) if isinstance(node, _TRY | _WITH)), key=lambda node: -node.lineno)
    return nodes, asserts, {*_layouts(compile(tree, "<task>", "exec", dont_inherit=True), asserts)}


def _layouts(code: CodeType, asserts: set[int]) -> Iterator[frozenset[int]]:
    """Yield the line numbers of the code and of each function in it, except for those that pytest may rewrite."""
    yield frozenset(line for _, _, line in code.co_lines() if line and line not in asserts)
    for constant in code.co_consts:
        yield from _layouts(constant, asserts) if isinstance(constant, CodeType) else ()


def _contains(block: list[Any], line: int) -> bool:
    return bool(block) and block[0].lineno <= line <= block[-1].end_lineno
