"""Gives the classes and functions of a module the old members and keywords that `members.py` lists."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce, wraps
from inspect import getattr_static
from types import ModuleType
from typing import Any

from django.utils.module_loading import import_string

from django_dhara._moved.members import KEYWORDS, MEMBERS

MODULES = {key.partition(":")[0] for key in (*KEYWORDS, *MEMBERS)}


def add_old_members(module: ModuleType, path: str) -> None:
    for name, keywords in _entries(KEYWORDS, path):
        owner, function = _locate(module, name)
        setattr(owner, function, _with_old_keywords(getattr(owner, function), keywords))
    for name, members in _entries(MEMBERS, path):
        cls = getattr(module, name)
        for old, new in members.items():
            setattr(cls, old, getattr_static(cls, new, None) or _forward(new))


def _entries(table: dict[str, Any], path: str) -> list[tuple[str, Any]]:
    return [(key.partition(":")[2], value) for key, value in table.items() if key.startswith(f"{path}:")]


def _locate(start: object, path: str) -> tuple[Any, str]:
    *parents, name = path.removesuffix("()").split(".")
    return reduce(getattr, parents, start), name


def _forward(path: str) -> Any:
    if path.startswith("_moved."):
        return _adapter(path)
    if path.endswith("()"):
        return lambda self, *args, **kwargs: getattr(*_locate(self, path))(*args, **kwargs)
    return property(lambda self: getattr(*_locate(self, path)), lambda self, new: setattr(*_locate(self, path), new))


def _adapter(path: str) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        return import_string(f"django_dhara.{path.removesuffix('()')}")(*args, **kwargs)

    return call if path.endswith("()") else property(call)


def _with_old_keywords(function: Callable[..., Any], keywords: dict[str, str]) -> Callable[..., Any]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **{keywords.get(name, name): value for name, value in kwargs.items()})

    vars(wrapper)["old_keywords"] = keywords
    return wrapper
