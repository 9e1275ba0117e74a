"""Detects when calling a task function did not run its body. Such a task must not be marked as completed."""

from __future__ import annotations

from inspect import unwrap
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any

from django_dhara.errors import Discard

if TYPE_CHECKING:
    from django_dhara.run.state import Run

_GENERATOR = "it contains `yield`. Remove the `yield`, or iterate over the generator in another function."
_COROUTINE = "it is `async def`, but a decorator around it is not. Use a decorator that supports `async def`."
#: For each type of lazy object: the attribute that holds its code, and the explanation of why the body did not run.
_LAZY: dict[type, tuple[str, str]] = {
    GeneratorType: ("gi_code", _GENERATOR),
    AsyncGeneratorType: ("ag_code", _GENERATOR),
    CoroutineType: ("cr_code", _COROUTINE),
}


def refuse(run: Run, value: Any) -> None:
    """Raise Discard if calling the function only created a generator or coroutine. A retry would not help."""
    if type(value) not in _LAZY or run.task is None:
        return
    attribute, reason = _LAZY[type(value)]
    if getattr(value, attribute) is getattr(unwrap(run.task.func), "__code__", None):
        if type(value) is CoroutineType:
            value.close()  # otherwise Python warns that it was never awaited
        raise Discard(f"The body of {run.claim.function} did not run: {reason}")
