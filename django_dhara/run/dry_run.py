"""Evaluates an expression of the task's function ahead of time, without the effects that its calls may have."""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from types import FrameType
from typing import Any

from django.utils import timezone

from django_dhara.run.step_methods import StepMethods

#: The value of a call that was left out.
UNKNOWN = "…"
_VALUES = (str, int, float, bool, Decimal, date, datetime, timedelta)
_HARMLESS = (*_VALUES, abs, dict, getattr, isinstance, len, list, max, min, repr, round, tuple, type, timezone.now)
_GUARD = "__dhara_guard"


def evaluate(expression: ast.expr, frame: FrameType, variables: Mapping[str, Any], *, has_delay: bool) -> Any:
    """Return the value of an expression. It may create exceptions and simple values, but calls nothing else.

    Args:
        has_delay: the expression creates a `Retry` or a `Snooze`. Its delay is needed, so that is computed in full.
    """
    tree = ast.parse(f"({ast.unparse(expression)})", mode="eval")  # a copy, because the original is cached
    scope = {**frame.f_globals, **frame.f_locals, **variables, _GUARD: _guard}
    delay = _delay_nodes(tree.body, scope) if has_delay else []
    for node in [node for node in ast.walk(tree) if node not in delay]:
        if isinstance(node, ast.Call):
            node.func = ast.Call(ast.Name(_GUARD, ast.Load()), [node.func], [])
        elif isinstance(node, ast.Name) and issubclass(type(scope.get(node.id)), Iterator):
            scope[node.id] = UNKNOWN  # reading it would use it up
    return eval(compile(ast.fix_missing_locations(tree), "<raise>", "eval"), scope)  # noqa: S307 - the task's own code


def _delay_nodes(call: ast.expr, scope: Mapping[str, Any]) -> list[ast.AST]:
    """Return the nodes of the delay, unless it uses the context, and so may run a step."""
    arguments = (
        [*call.args, *(each for each in call.keywords if each.arg != "message")] if isinstance(call, ast.Call) else []
    )
    nodes = [node for argument in arguments[:1] for node in ast.walk(argument)]
    types = [type(scope.get(node.id)) for node in nodes if isinstance(node, ast.Name)]
    return [] if any(issubclass(each, StepMethods) for each in types) else nodes


def _guard(function: Any) -> Callable[..., Any]:
    owner = getattr(function, "__self__", None)
    is_harmless = (
        any(function is each for each in _HARMLESS)
        or (isinstance(function, type) and issubclass(function, BaseException))
        or any(each is owner or each is type(owner) for each in _VALUES)
        or (isinstance(owner, Mapping) and function.__name__ == "get")
    )
    return function if is_harmless else lambda *_, **__: UNKNOWN
