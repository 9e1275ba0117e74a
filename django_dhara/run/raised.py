"""Finds out which exception a `raise` statement will raise, before the steps in front of it have run."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import suppress
from inspect import ismethod
from types import FrameType
from typing import Any, cast

from django_dhara.errors import Cancel, Discard, Retry, Snooze
from django_dhara.run.step_methods import no_steps


def predict_raise(
    raised: Any, frame: FrameType, handler: ast.ExceptHandler, error: BaseException
) -> BaseException | None:
    """Create the exception of a `raise` ahead of time, because its class and its delay decide how the run ends.

    Return None if not even its class is known. It may be a `Discard`, so the failed step must not run again.
    """
    is_running = handler.lineno <= frame.f_lineno <= (handler.end_lineno or 0)
    callee = resolve(raised.func if isinstance(raised, ast.Call) else raised, frame)
    if raised is None or (ismethod(callee) and callee.__module__.startswith("django_dhara.")):  # Celery's `retry()`
        return error
    if isinstance(raised, ast.Name) and _is_assigned(raised.id, handler, frame.f_lineno if is_running else 0):
        return None
    if isinstance(raised, ast.Name) and raised.id == handler.name:
        return error
    scope = {**frame.f_globals, **frame.f_locals, handler.name or "": error}
    scope |= {name: "…" for name in frame.f_locals if issubclass(type(scope[name]), Iterator)}  # do not use them up
    cls = callee if isinstance(callee, type) and issubclass(callee, BaseException) else None
    outgoing = _create(raised, frame, scope)
    if outgoing is None and cls is not None:
        outgoing = _create_in_part(raised, frame, scope, cls, error, is_running=is_running)
    if outgoing is not None and outgoing is not error and outgoing is not callee:  # leave existing ones as they are
        BaseException.__setattr__(outgoing, "__cause__", error)
    return outgoing


def _is_assigned(name: str, handler: ast.ExceptHandler, line: int) -> bool:
    """Whether the variable gets a new value in the handler, from this line on."""
    names = (node for node in ast.walk(handler) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    return any(node.id == name and node.lineno >= line for node in names)


def _create(expression: ast.expr, frame: FrameType, scope: dict[str, Any]) -> BaseException | None:
    """Return None if the expression needs a value that is not known yet, such as that of a step."""
    try:
        with no_steps():
            value = eval(compile(ast.Expression(expression), frame.f_code.co_filename, "eval"), scope)  # noqa: S307
            value = value() if isinstance(value, type) else value
    except (Retry, Snooze) as requested:  # a function has raised it, instead of returning it
        return requested
    except Exception:
        return None
    return value if isinstance(value, BaseException) else None


def _create_in_part(
    raised: Any, frame: FrameType, scope: dict[str, Any], cls: Any, error: BaseException, *, is_running: bool
) -> BaseException | None:
    """Return an exception of the right class, without the arguments that are not known yet."""
    if issubclass(cls, Discard | Cancel):
        return None
    if issubclass(cls, Retry | Snooze):
        without_message = ast.copy_location(
            ast.Call(getattr(raised, "func", raised), getattr(raised, "args", [])[:1], []), raised
        )
        if without_message.args and (outgoing := _create(without_message, frame, scope)):
            return outgoing
        if not (is_running and issubclass(cls, Snooze)):  # its own block raises the real Snooze, with the right delay
            return error
    with suppress(TypeError):  # some classes need arguments even for this
        return cast("BaseException", cls.__new__(cls, *error.args))
    return error


def resolve(expression: ast.expr | None, frame: FrameType) -> Any:
    """Return the value of a name such as `errors.Declined`, or None for any other expression."""
    if isinstance(expression, ast.Attribute):
        with suppress(Exception):  # a property or a lazy object can raise anything, and then the value is unknown
            return getattr(resolve(expression.value, frame), expression.attr)
    if isinstance(expression, ast.Name):
        scopes = (frame.f_locals, frame.f_globals, frame.f_builtins)
        return next((scope[expression.id] for scope in scopes if expression.id in scope), None)
    return None
