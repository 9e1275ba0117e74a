"""Converts an exception to JSON and back, so that a replay can raise it again.

Exceptions are not pickled. Their classes are looked up among those that the code imports, lazily or not. A row cannot
make a worker import another module, or create an object of any class but an exception's. No `__init__` is called.
"""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from inspect import isfunction, unwrap
from traceback import walk_stack
from types import MemberDescriptorType
from typing import Any, NoReturn
from uuid import UUID

from django.db.models import Model
from django.utils.functional import Promise

from django_dhara.compat import DjangoTask, finish_imports, resolve_lazy
from django_dhara.encoding import typed
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.restore import restore
from django_dhara.encoding.tracebacks import clean_text, message_of
from django_dhara.errors import PayloadError

#: How deeply exceptions may be nested in one another, and how deeply lists and dictionaries may be.
MAX_DEPTH, MAX_LEVELS = 3, 20
#: How many causes of an exception are examined. They can form a cycle.
_MAX_CHAIN = 20

#: The method that creates a ValidationError of pydantic, which has no other constructor.
_FACTORY = "from_exception_data"
_ANY_MODEL = Annotation("an attribute of the exception", Model)
_SCALARS = (Decimal, UUID, date, datetime, time, timedelta)
_CONTAINERS: dict[str, Callable[[Any], Any]] = {"list": list, "tuple": tuple, "dict": dict}


def describe(error: BaseException, *, max_bytes: int, depth: int = 0) -> dict[str, Any]:
    """Return an exception as JSON. The limit applies to its message, and to each of its attributes."""
    attributes = {}
    for name, value in _attributes(error, depth):
        try:
            attributes[name] = _Encoder(max_bytes, depth).encode(value)
        except (ValueError, TypeError, AttributeError):  # it is too large, or behaves in an unusual way
            attributes[name] = ["missing", {}]
    classes = [_path(cls) for cls in type(error).__mro__ if issubclass(cls, BaseException) and not _is_stand_in(cls)]
    message = clean_text(message_of(error), max_bytes=max_bytes)
    is_named = _look_up(classes[0]) is type(error)
    return {"classes": classes, "is_named": is_named, "message": message, "attributes": attributes}


def linked(error: BaseException, name: str) -> BaseException | None:
    """Return the `__cause__` or the `__context__` of an exception, even if its class hides that attribute."""
    found: BaseException | None = vars(BaseException)[name].__get__(error)
    return found


def causes(error: BaseException | None, *, by_context: bool = False) -> Iterator[BaseException]:
    """Yield an exception, and those that it wraps: its cause, or the only member of its group.

    Args:
        by_context: also yield the exceptions in whose handlers they were raised.
    """
    for _ in range(_MAX_CHAIN):
        if error is None:
            return
        yield error
        if isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        elif (cause := linked(error, "__cause__")) is not None or not by_context:
            error = cause
        else:
            error = linked(error, "__context__")


def _attributes(error: BaseException, depth: int) -> Iterator[tuple[str, Any]]:
    yield "args", vars(BaseException)["args"].__get__(error)
    yield from list(vars(error).items())
    if hasattr(type(error), _FACTORY):
        yield _FACTORY, error.__reduce__()[1]
    is_from_none = linked(error, "__cause__") is None and vars(BaseException)["__suppress_context__"].__get__(error)
    for name in ("__cause__", "__context__") if depth < MAX_DEPTH and not is_from_none else ():
        if (other := linked(error, name)) is not None:
            yield name, other
    for cls in () if isinstance(error, BaseExceptionGroup) else type(error).__mro__:
        for name, member in vars(cls).items():  # `__slots__`, and fields of built-in classes such as `errno`
            # A traceback inspects `AttributeError.obj`, so that must not be a placeholder.
            if isinstance(member, MemberDescriptorType) and not name.endswith("__") and cls is not AttributeError:
                with suppress(AttributeError):  # an empty slot
                    if (value := member.__get__(error)) is not None or cls.__module__ != "builtins":
                        yield name, value


class _Encoder:
    """Encodes one attribute. A part that would not come back exactly as it is becomes "missing"."""

    def __init__(self, max_bytes: int, depth: int) -> None:
        self._max_bytes = self._bytes_left = max_bytes
        self._depth = depth

    def encode(self, value: Any, level: int = 0) -> list[Any]:
        cls = type(value)
        if cls in (list, tuple, dict) and level < MAX_LEVELS:
            self._charge(10)
            items = [self.encode(item, level + 1) for item in (list(value.items()) if cls is dict else value)]
            if cls is dict and any(key[0] in ("missing", "tuple") for _, (key, _) in items):
                raise PayloadError("A key may not be hashable in a replay.")
            return [cls.__name__, items]
        is_class = issubclass(cls, type) and _look_up(_path(value)) is value
        encoded = ["class", _path(value)] if is_class else self._encode_leaf(cls, value)
        self._charge(len(json.dumps(encoded)))
        return encoded

    def _encode_leaf(self, cls: type, value: Any) -> list[Any]:
        if value is None or cls in (str, int, float, bool) or issubclass(cls, Promise):
            return ["plain", str(value) if issubclass(cls, Promise) else value]
        if issubclass(cls, BaseException) and self._depth < MAX_DEPTH:
            return ["error", describe(value, max_bytes=self._max_bytes // 2, depth=self._depth + 1)]
        if issubclass(cls, Enum) and value.name in cls.__members__:
            return ["enum", _path(cls), value.name]
        if cls is bytes:
            return ["typed", b64encode(value[: self._max_bytes]).decode(), "bytes"]
        if cls in _SCALARS:
            return ["typed", *typed.Converter(self._max_bytes).convert(value, _ANY_MODEL, "value")]
        return self._encode_other(cls, value)

    def _encode_other(self, cls: type, value: Any) -> list[Any]:
        """Keep the numbers, such as the `status_code` of a response. The object's texts may be secret."""
        attributes = getattr(value, "__dict__", {}) if cls is not _Missing else {}
        numbers = {name: item for name, item in attributes.items() if type(item) in (int, bool)}
        if issubclass(cls, Model):  # its row may change before the replay, so only its key stays true
            names = ("pk", value._meta.pk.attname)  # noqa: SLF001
            return ["missing", numbers, dict.fromkeys(names, self.encode(value.pk))]
        return ["missing", numbers]

    def _charge(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise PayloadError("The attribute is too large.")


def _path(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


# --------------------------------------------------------------------------------------------------------- rebuilding


class _Missing:
    """Takes the place of a value that could not be stored. Every use of it calls `refuse`, except for `repr()`."""

    def __init__(self, refuse: Callable[[], NoReturn], known: dict[str, Any]) -> None:
        vars(self).update(known, _refuse=refuse)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return self._refuse()

    @property  # type: ignore[misc]  # for `isinstance()`
    def __class__(self) -> Any:
        return self._refuse()

    def __repr__(self) -> str:
        return "<not stored>"


for _name in "bool", "call", "contains", "eq", "getitem", "hash", "iter", "len", "str":
    setattr(_Missing, f"__{_name}__", lambda self, *_, **__: self._refuse())


class Rebuilder:
    """Rebuilds exceptions.

    If a class cannot be found or created, or its message would differ, the copy belongs to a *stand-in*: a subclass of
    the closest class that exists, with the original's name and message.

    Args:
        on_missing: called with the name of an attribute that was not stored, when the function uses it.
    """

    def __init__(self, on_missing: Callable[[str], NoReturn]) -> None:
        self._on_missing, self._is_probing = on_missing, False
        self._search = cache(_search)
        self._stand_ins: dict[tuple[str, str], type | None] = {}

    def rebuild(self, stored: dict[str, Any]) -> BaseException:
        attributes = {name: self._decode(name, *encoded) for name, encoded in stored["attributes"].items()}
        for name in ("__cause__", "__context__"):  # these cannot be placeholders
            if type(attributes.get(name)) is _Missing:
                del attributes[name]
        if type(attributes["args"]) is _Missing:
            attributes["args"] = (attributes["args"],)
        original = stored["classes"][0]
        error = _create(_look_up(original), attributes)
        if error is not None and self._has_message(error, stored["message"]):
            return error
        attributes["_dhara_message"] = stored["message"]
        copies = (_create(self._stand_in(original, path), attributes) for path in stored["classes"])
        return next(copy for copy in copies if copy is not None)

    def _has_message(self, error: BaseException, message: str) -> bool:
        self._is_probing = True
        try:
            return clean_text(message_of(error), max_bytes=sys.maxsize) == message
        finally:
            self._is_probing = False

    def _decode(self, name: str, kind: str, content: Any, detail: Any = None) -> Any:
        if kind == "plain":
            return content
        if kind == "error":
            return self.rebuild(content)
        if kind in _CONTAINERS:
            return _CONTAINERS[kind](self._decode(name, *item) for item in content)
        with suppress(PayloadError, KeyError):  # the row, the class or the member is gone, so it counts as missing
            if kind == "typed":
                return restore(content, detail, _ANY_MODEL, load=True)
            if kind in ("class", "enum") and isinstance(found := _look_up(content), type):
                return found if kind == "class" else getattr(found, "__members__", {})[detail]
        keys = {key: self._decode(name, *item) for key, item in (detail or {}).items()} if kind == "missing" else {}
        return _Missing(lambda: self._refuse(name), content | keys if kind == "missing" else {})

    def _refuse(self, name: str) -> NoReturn:
        if self._is_probing:
            raise LookupError(name)
        self._on_missing(name)

    def _stand_in(self, original: str, path: str) -> type | None:
        if (original, path) not in self._stand_ins:
            name = original.partition(":")[2].rpartition(".")[2]
            bases = (found,) if is_exception_class(found := _look_up(path)) else self._search(path)
            self._stand_ins[original, path] = _create_stand_in(name, original, bases)
        return self._stand_ins[original, path]


def rewrite(error: BaseException, change: Callable[[Any], Any]) -> BaseException:
    """Return a copy of an exception, with `change` applied to its message, its attributes and its causes."""
    cls = type(error)
    attributes: dict[str, Any] = {"args": ()}
    with suppress(Exception):  # the class behaves in an unusual way, so the copy lacks its other attributes
        attributes.update((name, change(value)) for name, value in _attributes(error, 0))
    copy = _create(cls, attributes)
    if copy is None or change(message := message_of(copy)) != message:
        message = change(message_of(error))
        attributes |= {"args": (message,), "_dhara_message": message}
        copies = (_create(_create_stand_in(cls.__name__, _path(cls), (base,)), attributes) for base in cls.__mro__)
        copy = next((each for each in copies if each is not None), Exception(message))
    for member in (vars(BaseException)[name] for name in ("__traceback__", "__suppress_context__")):
        member.__set__(copy, member.__get__(error))
    return copy


def _create_stand_in(name: str, path: str, bases: tuple[type, ...]) -> type | None:
    module, _, qualname = path.partition(":")
    members = {"__module__": module, "__qualname__": qualname, "__str__": _stored_message}
    with suppress(Exception):  # the class cannot be extended, so the caller tries its base class
        return type(name, bases, members)
    return None


def is_lost(stored: dict[str, Any], copy: BaseException) -> bool:
    """Whether an `except` clause may name the original class, or its new name, and would miss the copy."""
    path = stored["classes"][0]
    is_imported = path.partition(":")[0].partition(".")[0] in sys.modules
    return stored["is_named"] and is_imported and _look_up(path) not in type(copy).__mro__


def is_exact(error: BaseException) -> bool:
    """Whether a rebuilt exception has the class of its original."""
    return not _is_stand_in(type(error))


def _stored_message(error: Any) -> Any:
    return vars(error)["_dhara_message"]


def _is_stand_in(cls: type) -> bool:
    return vars(cls).get("__str__") is _stored_message


def _create(cls: Any, attributes: dict[str, Any]) -> BaseException | None:
    """Return an instance with these attributes, or None if the class cannot be created without its constructor."""
    if not is_exception_class(cls):
        return None
    try:
        args = attributes["args"] if issubclass(cls, BaseExceptionGroup) else ()
        error: BaseException = (
            getattr(cls, _FACTORY)(*attributes[_FACTORY]) if hasattr(cls, _FACTORY) else cls.__new__(cls, *args)
        )
        for name in attributes.keys() - {_FACTORY}:
            BaseException.__setattr__(error, name, attributes[name])
    except Exception:  # noqa: BLE001 - the caller tries the base class
        return None
    return error


def _look_up(path: str) -> Any:
    module, _, name = path.partition(":")
    if module not in sys.modules:
        finish_imports(lambda pending: f"{module}.".startswith(f"{pending}."))
    found = sys.modules.get(module)
    for part in name.split("."):
        found = resolve_lazy(getattr(found, "__dict__", {}).get(part))
    return found


def import_for_handlers(stored: dict[str, Any], task: DjangoTask | None) -> None:
    """If the exception's module is not loaded, run the lazy imports of the task's function and of this stack."""
    if hasattr(sys, "lazy_modules") and stored["classes"][0].partition(":")[0] not in sys.modules:
        scopes = [(frame.f_code, frame.f_globals) for frame, _ in walk_stack(None)]
        if task and isfunction(function := unwrap(task.func)):  # an `async def` function runs on another thread
            scopes.append((function.__code__, function.__globals__))
        for value in [namespace.get(name) for code, namespace in scopes for name in code.co_names]:
            with suppress(Exception):  # the function gets this error if it does use the name
                resolve_lazy(value)


def _search(path: str) -> tuple[type, ...]:
    """Find classes that their module does not contain. botocore, for one, creates them again for each client."""
    classes: list[type] = [BaseException]
    for cls in classes:
        classes += type.__subclasses__(cls)
    # Compare the names first, without running the code of unrelated metaclasses.
    classes = [cls for cls in classes if type.__getattribute__(cls, "__qualname__") == path.partition(":")[2]]
    return tuple(dict.fromkeys(cls for cls in classes if _path(cls) == path and not _is_stand_in(cls)))


def is_exception_class(cls: object) -> bool:
    return isinstance(cls, type) and issubclass(cls, BaseException)
