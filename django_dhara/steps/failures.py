"""Stores the exception of a failed step, and rebuilds it for a replay.

The row of a failure has the kind STEP and the state FAILED. Its value is the text that the admin shows, and its type
note is `["failure", details]`. A worker of the previous release does not know that note, so it stops the task instead
of running the step again.

Exceptions are not pickled. Their classes are looked up among those that are already loaded, and no `__init__` is
called, so a row cannot make a worker import or run other code.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import reduce
from types import MemberDescriptorType
from typing import Any, NoReturn

from django.utils.functional import Promise

from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.tracebacks import clean_text, message_of
from django_dhara.errors import PayloadError
from django_dhara.states import StepKind, StepState
from django_dhara.steps import values
from django_dhara.steps.records import Record

#: The most bytes to store of an exception's message and of each attribute, and how deeply exceptions may be nested.
MAX_MESSAGE_BYTES, MAX_ATTRIBUTE_BYTES, MAX_DEPTH = 4000, 20_000, 3

#: A step's name cannot contain this character, so these names never clash with those of the function.
_SPACE = "\N{NO-BREAK SPACE}"
#: Followed by the name of a cleanup step, this names a failure of the code between steps.
BEFORE = f"before{_SPACE}"


def name_of_try(name: str, failures: int) -> str:
    """Return the name of the row for a step that the function tries again after this many failures."""
    return f"{name}{_SPACE}({failures + 1})" if failures else name


def step_name(row_name: str) -> str:
    """Undo `name_of_try()`."""
    return row_name.partition(f"{_SPACE}(")[0]


def is_failure(record: Record) -> bool:
    """Whether the record holds an exception. A call whose task has failed is not such a record."""
    return record.kind is StepKind.STEP and record.state is StepState.FAILED


def to_record(name: str, error: BaseException, details: dict[str, Any]) -> Record:
    """Return the record of a failure. Use `describe()` to put the exception itself into the details."""
    text = clean_text(f"{type(error).__name__}: {message_of(error)}".removesuffix(": "), max_bytes=MAX_MESSAGE_BYTES)
    return Record(StepKind.STEP, name, StepState.FAILED, json.dumps(text, ensure_ascii=False), to_note(details))


def to_note(details: dict[str, Any]) -> str:
    return json.dumps(["failure", details], separators=(",", ":"))


def details_of(record: Record) -> dict[str, Any]:
    """Return the details of a failed step or call. They are empty if an earlier release has stored it."""
    return dict(json.loads(record.types)[1]) if record.types else {}


# ------------------------------------------------------------------------------------------------------------ storing


def describe(error: BaseException, depth: int = 0) -> dict[str, Any]:
    """Return an exception as JSON. An attribute that cannot be stored becomes None."""
    attributes: dict[str, Any] = {}
    for name, value in _attributes(error):
        try:
            attributes[name] = _Encoder(depth).encode(value)
        except PayloadError:
            attributes[name] = None
    classes = [_path(cls) for cls in type(error).__mro__ if issubclass(cls, BaseException) and not _is_stand_in(cls)]
    message = clean_text(message_of(error), max_bytes=MAX_MESSAGE_BYTES)
    return {"classes": classes, "message": message, "attributes": attributes}


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    yield "args", BaseException.args.__get__(error)  # type: ignore[attr-defined]  # a class may hide `args`
    yield from list(vars(error).items())
    yield from ((name, NotImplemented) for name in getattr(type(error), "_dhara_missing", ()))
    if error.__cause__ is not None:
        yield "__cause__", error.__cause__
    for cls in () if isinstance(error, BaseExceptionGroup) else type(error).__mro__:
        for name, member in vars(cls).items():  # `__slots__`, and fields of built-in classes such as `errno`
            if isinstance(member, MemberDescriptorType) and not name.endswith("__"):
                with suppress(AttributeError):  # an empty slot
                    if (value := member.__get__(error)) is not None or cls.__module__ != "builtins":
                        yield name, value


class _Encoder:
    """Encodes one attribute. Unlike a step's value, it may contain exceptions, and must come back unchanged."""

    def __init__(self, depth: int) -> None:
        self._depth, self._bytes_left = depth, MAX_ATTRIBUTE_BYTES

    def encode(self, value: Any, level: int = 0) -> list[Any]:
        cls = type(value)
        self._charge(10 if level < 20 else MAX_ATTRIBUTE_BYTES + 1)
        if cls is list or cls is tuple or cls is dict:
            return [cls.__name__, [self.encode(item, level + 1) for item in (value.items() if cls is dict else value)]]
        encoded: list[Any]
        if issubclass(cls, BaseException) and self._depth < MAX_DEPTH:
            encoded = ["error", describe(value, self._depth + 1)]
        elif issubclass(cls, Enum) and value.name in cls.__members__:
            encoded = ["enum", _path(cls), value.name]
        else:
            encoded = ["value", *_encode_exactly(str(value) if issubclass(cls, Promise) else value)]
        self._charge(len(json.dumps(encoded)))
        return encoded

    def _charge(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise PayloadError("The attribute is too large.")


def _encode_exactly(value: Any) -> tuple[str, str | None]:
    encoded = values.encode(value, _any_model, max_bytes=MAX_ATTRIBUTE_BYTES)
    copy = values.decode(*encoded, _any_model)
    if not (isinstance(copy, type(value)) and copy == value):
        raise PayloadError("The attribute would change.")
    return encoded


def _any_model() -> Annotation:
    return values.annotation_for("an exception", None, None)


def _path(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


# --------------------------------------------------------------------------------------------------------- rebuilding


class Rebuilder:
    """Rebuilds an exception. Afterward, `is_exact` tells whether the copy has the original's class and attributes.

    If it does not, the copy belongs to a *stand-in*: a subclass of the closest class that exists, which has the
    original's name and message.

    Args:
        on_missing: called with the name of an attribute that was not stored, when the function reads it.
    """

    def __init__(self, on_missing: Callable[[str], NoReturn]) -> None:
        self._on_missing, self.is_exact = on_missing, True

    def rebuild(self, stored: dict[str, Any]) -> BaseException:
        attributes = {}
        for name, encoded in stored["attributes"].items():
            with suppress(PayloadError, LookupError):  # a row or a member of an enum is gone, so it counts as missing
                attributes.update({name: self._decode(*encoded)} if encoded else {})
        missing = [name for name in stored["attributes"] if name not in attributes]
        error = None if missing else _create(_look_up(stored["classes"][0]), attributes)
        if error is not None and clean_text(message_of(error), max_bytes=MAX_MESSAGE_BYTES) == stored["message"]:
            return error
        self.is_exact = False
        copies = (_create(self._stand_in(path, stored, missing), attributes) for path in stored["classes"])
        return next(copy for copy in copies if copy is not None)

    def _decode(self, kind: str, content: Any, detail: Any = None) -> Any:
        if kind == "value":
            return values.decode(content, detail, _any_model)
        if kind == "error":
            return self.rebuild(content)
        if kind == "enum":
            return getattr(_look_up(content), "__members__", {})[detail]
        return _CONTAINERS[kind](self._decode(*item) for item in content)

    def _stand_in(self, path: str, stored: dict[str, Any], missing: list[str]) -> type | None:
        def refuse(name: str) -> property:
            return property(lambda _: self._on_missing(name), lambda *_: None)

        module, _, name = stored["classes"][0].partition(":")
        members: dict[str, Any] = {name: refuse(name) for name in missing if not name.endswith("__")}
        members |= {"__module__": module, "__qualname__": name, "_dhara_missing": missing}
        members |= {"__str__": lambda _: stored["message"], "__repr__": lambda _: f"{name}({stored['message']!r})"}
        base = _look_up(path) or _search(path)
        try:
            return type(name.rpartition(".")[2], (base,), members) if _is_exception_class(base) else None
        except Exception:  # noqa: BLE001 - the class cannot be extended, so the caller tries its base class
            return None


_CONTAINERS: dict[str, Callable[[Any], Any]] = {"list": list, "tuple": tuple, "dict": dict}


def _create(cls: Any, attributes: dict[str, Any]) -> BaseException | None:
    """Return an instance with these attributes, or None if the class cannot be created without its constructor."""
    if not _is_exception_class(cls):
        return None
    try:
        error: BaseException = cls.__new__(cls, *(attributes["args"] if issubclass(cls, BaseExceptionGroup) else ()))
        for name, value in attributes.items():
            BaseException.__setattr__(error, name, value)
    except Exception:  # noqa: BLE001 - the caller tries the base class
        return None
    return error


def _look_up(path: str) -> Any:
    module, _, name = path.partition(":")
    return reduce(lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module))


def _search(path: str) -> Any:
    """Find a class that its module does not contain, such as one of botocore's. There must be only one of that name."""
    classes: list[type] = [BaseException]
    for cls in classes:
        classes += type.__subclasses__(cls)
    matches = {cls for cls in classes if _path(cls) == path and not _is_stand_in(cls)}
    return matches.pop() if len(matches) == 1 else None


def _is_exception_class(cls: object) -> bool:
    return isinstance(cls, type) and issubclass(cls, BaseException)


def _is_stand_in(cls: type) -> bool:
    return "_dhara_missing" in vars(cls)
