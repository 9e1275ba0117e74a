"""The parameters of task functions, for code that shows, searches or asks for arguments by name.

Only the modules that declare tasks are imported. A path that comes from a row or a request is never imported.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache
from inspect import Parameter
from typing import Any

from django_dhara.compat import DjangoTask, signature
from django_dhara.tasks import registry

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def parameters_of(task: DjangoTask) -> tuple[Parameter, ...]:
    """Return the parameters that a caller passes. The context is not one of them, because the worker supplies it."""
    return _read_parameters(task.func)[bool(task.takes_context) :]


@lru_cache(maxsize=10_000)
def _read_parameters(function: Callable[..., Any]) -> tuple[Parameter, ...]:
    return tuple(signature(function).parameters.values())


def positional_names(task: DjangoTask | None) -> list[str]:
    """Return the names of the parameters that can be passed by position. An unknown task has none."""
    return [parameter.name for parameter in parameters_of(task) if parameter.kind in POSITIONAL] if task else []


def functions_by_position(name: str) -> dict[int, list[str]]:
    """For each position at which some function takes the parameter `name`, return the names of those functions."""
    functions: dict[int, list[str]] = defaultdict(list)
    for task in registry.importable():
        if name in (names := positional_names(task)):
            functions[names.index(name)] += registry.names_of(task)
    return functions


def all_names() -> set[str]:
    """Return the names of the parameters of all task functions, except those of `*args` and `**kwargs`."""
    parameters = (parameter for task in registry.importable() for parameter in parameters_of(task))
    return {parameter.name for parameter in parameters if parameter.kind not in VARIADIC}
