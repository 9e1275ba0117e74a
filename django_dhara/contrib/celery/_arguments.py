"""The arguments of a call: which ones a task takes, and how a row stores them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import Parameter, Signature, signature
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _lookup, _values

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task

#: Django takes the name `context` for its own parameter, so the function's is stored under another.
_STORED, _RECEIVED = {"context": "context__"}, {"context__": "context"}
_ANY = signature(lambda *args, **kwargs: None)


def accepted(task: Task) -> Signature:
    """What callers may pass. A decorator may add arguments, so the function inside of it does not count."""
    is_checked = task.app.strict_typing if task.typing is None else task.typing
    try:
        return signature(task.__wrapped__, follow_wrapped=False) if is_checked else _ANY
    except (AttributeError, NameError, ValueError):  # a class, a lazy annotation, a builtin
        return _ANY


def with_context(task: Task) -> Signature:
    """The signature of the function that workers call."""
    plain = Parameter.POSITIONAL_OR_KEYWORD
    own = accepted(task).parameters.items()
    stored = [each.replace(name=_STORED.get(name, name), kind=max(each.kind, plain)) for name, each in own]
    return Signature([Parameter("context", plain), *stored])


def encode(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    if not (isinstance(args, (list, tuple)) and issubclass(type(kwargs), Mapping)):
        raise TypeError(f"{task.name}: args must be a list or a tuple and kwargs a dict, not {args!r} and {kwargs!r}.")
    named = {_STORED.get(key, key): _values.encode(each, f"{task.name}: {key}") for key, each in kwargs.items()}
    return _values.encode(args, f"{task.name}: args"), named


def decode(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    return _lookup.decode(list(args)), {_RECEIVED.get(key, key): _lookup.decode(each) for key, each in kwargs.items()}
