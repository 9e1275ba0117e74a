"""Renames an attribute throughout a loaded library, as a new release of it might."""

import sys
from types import FunctionType

from django.utils.functional import cached_property


def rename(monkeypatch, library, name):
    """Give `name` a new name in the modules, classes and functions of the library. Existing objects are not changed."""
    new_name = f"{name}_renamed"
    modules = [module for path, module in list(sys.modules.items()) if path.partition(".")[0] == library]
    classes = {
        value
        for module in modules
        for value in vars(module).values()
        if issubclass(type(value), type) and value.__module__.partition(".")[0] == library
    }
    for owner in [*modules, *classes]:
        members = dict(vars(owner))
        for function in [function for member in members.values() for function in _functions(member)]:
            if name in function.__code__.co_names and function.__module__.partition(".")[0] == library:
                names = tuple(new_name if old == name else old for old in function.__code__.co_names)
                monkeypatch.setattr(function, "__code__", function.__code__.replace(co_names=names))
        if type(members.get(name)) is cached_property:
            monkeypatch.setattr(members[name], "name", new_name)
        if name in members:
            monkeypatch.setattr(owner, new_name, members[name], raising=False)
            monkeypatch.delattr(owner, name)


def _functions(member):
    """Yield the function of a member, and those that it wraps. Lazy objects are not evaluated."""
    if type(member) is FunctionType:
        yield member
        yield from _functions(getattr(member, "__wrapped__", None))
    elif type(member) is property:
        yield from _functions(member.fget)
    elif type(member) in (classmethod, staticmethod):
        yield from _functions(member.__func__)
