"""Finds the secrets among the arguments of a call. `access/stored_secrets.py` has the same rules in SQL.

A secret is an argument that the function lists in Django's `sensitive_variables()`, or an argument, a nested key or a
command's option whose name matches `SECRET_NAME`. A `layout` has the names that positional arguments were stored under.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from inspect import getclosurevars
from typing import Any, NamedTuple

from django_dhara.compat import DjangoTask, signature
from django_dhara.conf import project
from django_dhara.encoding.masking import MASK, SECRET_NAME, Secrets
from django_dhara.encoding.notes import MARK
from django_dhara.errors import ArgumentsError
from django_dhara.tasks import celery_hints, registry
from django_dhara.tasks.parameters import POSITIONAL, VARIADIC

#: Matches a command's option such as `--password`. Its value follows an equals sign, or is the next argument.
SECRET_OPTION = rf"^--[-\w]*{SECRET_NAME.pattern}[-\w]*"
_ALL = "__ALL__"


def find_secrets(task: DjangoTask | None, text: str, layout: str | None = None) -> Secrets:
    """Return the secrets of a call, given its payload as JSON text."""
    with suppress(ValueError, RecursionError):  # no function can get these arguments, and no page shows them
        if may_have_secrets(task, text, layout):
            values = _split(task, json.loads(text), layout)[1]
            return Secrets([*values, *_parameters(task).defaults], hides_keys=project.is_redacting())
    return Secrets(hides_keys=project.is_redacting())


def all_as_secrets(text: str) -> Secrets:
    """Treat every argument in a payload as a secret."""
    with suppress(ValueError, RecursionError, LookupError, TypeError):  # then the error is about the payload's form
        call = json.loads(text)
        return Secrets([call["args"], call["kwargs"]], hides_keys=True)
    return Secrets()


def may_have_secrets(task: DjangoTask | None, text: str, layout: str | None = None) -> bool:
    """Check a payload without parsing it, so that it may be truncated."""
    return bool(_parameters(task).pattern or SECRET_NAME.search(layout or "") or SECRET_NAME.search(text))


def hide_secrets(task: DjangoTask | None, call: Any, layout: str | None = None, original: Any = None) -> Any:
    """Return a copy of a parsed payload with `MASK` in place of each secret, also where other arguments repeat it.

    Args:
        original: the stored payload, if `REDACT` has made `call` from it.
    """
    shown, values = _split(task, call, layout)
    secrets = Secrets(values if original is None else _split(task, original, layout)[1])

    def mask(value: Any) -> Any:
        return json.loads(secrets.mask_json(json.dumps(value, default=repr)))

    match shown:
        case {"args": list(args), "kwargs": dict(kwargs)} if secrets:
            return {**shown, "args": mask(args), "kwargs": {name: mask(value) for name, value in kwargs.items()}}
    return shown


def hide_named(text: str) -> str:
    """Hide the values of keys with the names of secrets in JSON text, such as a result, which may be truncated."""
    if not (name := SECRET_NAME.search(text)):
        return text
    try:
        shown, found = _split(None, json.loads(text), None)
    except (ValueError, RecursionError):
        return text[: name.end()] + MASK
    return json.dumps(shown, ensure_ascii=False) if found else text


def refuse_mask(task: DjangoTask | None, args: Any, kwargs: Any) -> None:
    """Raise ArgumentsError if a form or a request has sent the mask in place of a secret."""
    if MASK in _split(task, {"args": [*args], "kwargs": {**kwargs}}, None)[1]:
        raise ArgumentsError(f"{MASK!r} is the placeholder of a secret. Send the real value.")


def restore_secrets(new: Any, stored: Any, shown: Any) -> Any:
    """Return an edited JSON value, with the stored secret wherever the mask was left in its place."""
    if new == shown == MASK:
        return stored
    if all(isinstance(each, dict) for each in (new, stored, shown)):
        return new | {key: restore_secrets(new[key], stored[key], shown[key]) for key in {*new} & {*stored} & {*shown}}
    if all(isinstance(each, list) for each in (new, stored, shown)) and len(new) == len(stored) == len(shown):
        # A changed object may be another one that has moved here, and must not get this one's secret.
        triples = zip(new, stored, shown, strict=True)
        return [old if item == masked else item for item, old, masked in triples]
    return new


def _split(task: DjangoTask | None, call: Any, layout: str | None) -> tuple[Any, list[Any]]:
    """Return a copy of a parsed payload with `MASK` in place of each secret, and the secrets."""
    is_secret, found = re.compile(key_pattern(task)).search, []

    def hide(value: Any, is_hidden: object = False) -> Any:
        if is_hidden and not (isinstance(value, dict) and value.keys() == {MARK}):
            found.append(value)
            return MASK
        if isinstance(value, dict):
            return {key: hide(item, SECRET_NAME.search(str(key))) for key, item in value.items()}
        return [*map(hide, value)] if isinstance(value, list | tuple) else value

    def hide_positional(position: int, value: Any) -> Any:
        if is_secret(str(position)) or is_secret(names.get(position, "")):
            return hide(value, True)
        if isinstance(value, str) and (option := re.match(f"{SECRET_OPTION}=", value)):
            return option[0] + hide(value[option.end() :], True)
        previous = position and args[position - 1]
        return hide(value, isinstance(previous, str) and re.fullmatch(SECRET_OPTION, previous))

    match call:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            names = dict(enumerate((layout or "").partition("*")[0].split(",")))
            keywords = {name: hide(value, is_secret(name)) for name, value in kwargs.items()}
            return {**call, "args": [hide_positional(*pair) for pair in enumerate(args)], "kwargs": keywords}, found
    return hide(call), found


def is_secret_parameter(task: DjangoTask | None, name: str) -> bool:
    return bool(re.search(key_pattern(task), name))


def is_secret_anywhere(name: str) -> bool:
    """Return whether this keyword or position is that of a secret, in at least one function."""
    return bool(SECRET_NAME.search(name)) or any(name in _parameters(task).names for task in registry.importable())


def is_secret_key(limit_name: str, value: str = "") -> bool:
    """Return whether a limit's key may be a secret, or be computed from one."""
    if value.startswith(("{", "[")) and SECRET_NAME.search(value):
        return True
    registry.try_discover()
    tasks = list(registry.limited.values())
    uses = [_reads_secret(task, limit.per) for task in tasks for limit in task.limits if limit.name == limit_name]
    if not uses and limit_name in registry.key_names:  # a rate for `take()` or `each()`
        return is_secret_anywhere(registry.key_names[limit_name])
    return any(uses)


def _reads_secret(task: DjangoTask, per: Any) -> bool:
    if not callable(per):
        return per is not None and is_secret_parameter(task, per)
    code = getattr(per, "__code__", None)
    return bool(_parameters(task).pattern or (code and SECRET_NAME.search(str((code.co_names, code.co_consts)))))


def key_pattern(task: DjangoTask | None) -> str:
    """Return a regular expression for the keywords and the positions of a function's secret arguments."""
    return "|".join(filter(None, [_parameters(task).pattern, SECRET_NAME.pattern]))


def own_patterns() -> dict[str, str]:
    """For each name of each function with secret parameters, return the part of `key_pattern()` that matches them."""
    patterns = ((task, _parameters(task).pattern) for task in registry.importable())
    return {name: pattern for task, pattern in patterns if pattern for name in registry.names_of(task)}


class _SecretParameters(NamedTuple):
    #: Their names and positions, a regular expression that also covers `*args` and `**kwargs`, and their defaults.
    names: frozenset[str] = frozenset()
    pattern: str = ""
    defaults: tuple[str, ...] = ()


def _parameters(task: DjangoTask | None) -> _SecretParameters:
    if task is None:
        return _SecretParameters()
    if task.module_path in celery_hints.BUILT_IN_TASKS:  # their arguments are the calls of other Celery tasks
        others = (each for each in registry.importable() if each.module_path not in celery_hints.BUILT_IN_TASKS)
        has_secrets = any(celery_hints.is_celery_function(each.func) and _parameters(each).pattern for each in others)
        return _SecretParameters(pattern="." * has_secrets)
    return _read_parameters(task.func, bool(task.takes_context))


@lru_cache(maxsize=10_000)
def _read_parameters(function: Callable[..., Any], takes_context: bool) -> _SecretParameters:
    declared = {*_declared_names(function)}
    secret, visible, defaults, hides_rest = declared - {_ALL}, {""}, [], False
    parameters = [*enumerate([*signature(function).parameters.values()][takes_context:])]
    if celery_hints.is_celery_function(function) and (wrapped := getattr(function, "__wrapped__", None)):
        with suppress(ValueError):  # a built-in has no signature
            parameters += enumerate(signature(wrapped).parameters.values())  # a decorator hides these names
    for position, each in parameters:
        is_secret = bool({_ALL, each.name} & declared or SECRET_NAME.search(each.name))
        if each.kind in VARIADIC:
            hides_rest |= is_secret
        else:
            (secret if is_secret else visible).update([each.name, *[str(position)] * (each.kind in POSITIONAL)])
        if is_secret and type(each.default) is str:
            defaults.append(each.default)
    names = "|".join(map(re.escape, sorted(visible if hides_rest else secret)))
    pattern = f"^(?!(?:{names})$)" if hides_rest else names and f"^(?:{names})$"
    return _SecretParameters(frozenset(secret), pattern, tuple(defaults))


def _declared_names(function: Any) -> Iterator[str]:
    """Yield the arguments of `sensitive_variables()`. Its wrapper only gets them as an attribute when it is called."""
    module = sys.modules.get("django.views.decorators.debug")  # a worker need not import Django's views
    while module and function is not None:
        if code := getattr(function, "__code__", None):
            place = hash(f"{code.co_filename}:{code.co_firstlineno}")
            names = module.coroutine_functions_to_sensitive_variables.get(place, ())
            if code.co_name == "sensitive_variables_wrapper":
                names = getclosurevars(function).nonlocals["variables"] or _ALL
            yield from [_ALL] if names == _ALL else (name for name in names if isinstance(name, str))
        function = getattr(function, "__wrapped__", None)
