"""Finds the secrets among the arguments of a call.

A secret is an argument that the function lists in Django's `sensitive_variables()`, or an argument or a nested key
whose name matches `SECRET_NAME`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from inspect import getclosurevars
from typing import Any

from django.views.decorators.debug import coroutine_functions_to_sensitive_variables

from django_dhara.compat import DjangoTask, signature
from django_dhara.encoding.masking import MASK, SECRET_NAME, Secrets
from django_dhara.tasks import registry
from django_dhara.tasks.after import MARK
from django_dhara.tasks.parameters import POSITIONAL, VARIADIC

_ALL = "__ALL__"


def find_secrets(task: DjangoTask | None, text: str, layout: str | None = None) -> Secrets:
    """Return the secrets in a payload. `layout` has the names that its positional arguments were stored under."""
    found: list[Any] = []
    with suppress(ValueError, RecursionError):  # no function can get these arguments, and no page shows them
        if may_have_secrets(task, text, layout):
            hide_secrets(task, json.loads(text), layout, found)
        return Secrets(found)
    return Secrets()


def may_have_secrets(task: DjangoTask | None, text: str, layout: str | None = None) -> bool:
    """Check a payload without parsing it, so that it may be truncated."""
    return bool(own_pattern(task) or SECRET_NAME.search(layout or "") or SECRET_NAME.search(text))


def hide_secrets(task: DjangoTask | None, call: Any, layout: str | None = None, found: list[Any] | None = None) -> Any:
    """Return a copy of a parsed payload with `MASK` in place of each secret, and add the secrets to `found`."""
    pattern, found = re.compile(key_pattern(task)), [] if found is None else found

    def hide(value: Any, is_secret: object = False) -> Any:
        if is_secret and not (isinstance(value, dict) and value.keys() == {MARK}):
            found.append(value)
            return MASK
        if isinstance(value, dict):
            return {key: hide(item, SECRET_NAME.search(key)) for key, item in value.items()}
        return [*map(hide, value)] if isinstance(value, list) else value

    match call:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            names = dict(enumerate((layout or "").partition("*")[0].split(",")))
            args = [hide(v, pattern.search(str(n)) or pattern.search(names.get(n, ""))) for n, v in enumerate(args)]
            return {**call, "args": args, "kwargs": {key: hide(v, pattern.search(key)) for key, v in kwargs.items()}}
    return hide(call)


def key_pattern(task: DjangoTask | None) -> str:
    """Return a regular expression for the keywords and the positions of a function's secret arguments."""
    return "|".join(filter(None, [own_pattern(task), SECRET_NAME.pattern]))


def key_patterns() -> dict[str, str]:
    """Return `own_pattern()` for each name of each function that has one."""
    return {name: own for task in registry.importable() if (own := own_pattern(task)) for name in registry.names_of(task)}


def own_pattern(task: DjangoTask | None) -> str:
    """Return the part of `key_pattern()` that follows from the function, or "" if it has no secret parameter."""
    return _build_pattern(task.func, bool(task.takes_context)) if task else ""


@lru_cache(maxsize=10_000)
def _build_pattern(function: Callable[..., Any], takes_context: bool) -> str:
    declared = {*_declared_names(function)}
    secret, visible, hides_rest = sorted(map(re.escape, declared)), [""], _ALL in declared
    for position, each in enumerate([*signature(function).parameters.values()][takes_context:]):
        is_secret = bool({_ALL, each.name} & declared or SECRET_NAME.search(each.name))
        if each.kind in VARIADIC:
            hides_rest |= is_secret
        else:
            (secret if is_secret else visible).extend([each.name, *[str(position)] * (each.kind in POSITIONAL)])
    if hides_rest:
        return f"^(?!(?:{'|'.join(visible)})$)"
    return f"^(?:{'|'.join(secret)})$" if secret else ""


def _declared_names(function: Any) -> Iterator[str]:
    """Yield the arguments of `sensitive_variables()`. Its wrapper only gets them as an attribute when it is called."""
    while function is not None:
        if code := getattr(function, "__code__", None):
            names = coroutine_functions_to_sensitive_variables.get(hash(f"{code.co_filename}:{code.co_firstlineno}"), ())
            if code.co_name == "sensitive_variables_wrapper":
                names = getclosurevars(function).nonlocals["variables"] or _ALL
            yield from [_ALL] if names == _ALL else (name for name in names if isinstance(name, str))
        function = getattr(function, "__wrapped__", None)
