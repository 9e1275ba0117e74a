"""Normalizes values for PostgreSQL's jsonb and Python's json. All functions are pure.

PostgreSQL aborts the caller's transaction if it rejects a value, so such values are rejected here, before any SQL runs.
Metadata, progress and checkpoints have no type notes, so they are converted here to what is read back:

- jsonb stores numbers as decimals, so -0.0 becomes 0.0. All other floats keep their value and type; see `compact()`.
- jsonb does not preserve the order of keys.
- JSON has only lists and text keys. Tuples and other sequences become lists, and mappings become dicts. A key that is
  an int, a float, a bool or None becomes its JSON text. UTF-8 bytes become str, and subclasses of str, int and float
  become the plain type, as in Django's `normalize_json`.
- jsonb cannot store NUL characters, lone surrogates, NaN and infinities. It can store integers of more than
  `MAX_DIGITS` digits, but Python does not read them back.
"""

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from itertools import islice
from json import JSONEncoder
from math import isfinite
from typing import Any

from django_dhara.errors import PayloadError, PayloadTooLarge, PayloadTypeError

#: The maximum nesting depth of lists and objects, counted from the argument list. PostgreSQL can parse about 10,000
#: levels with its default stack size. Python 3.11's json module fails near the recursion limit of 1,000, and the
#: caller's frames count toward that limit.
MAX_DEPTH = 200

#: The maximum number of digits in an integer. By default Python refuses to parse longer ones (CVE-2020-10735).
MAX_DIGITS = sys.int_info.default_max_str_digits

SCALARS = frozenset({str, int, float, bool, type(None)})

_encode = JSONEncoder(ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":")).encode
_EXPONENT = re.compile(r"e\+\d+(?:[,\]}]|$)")
_STRING_OR_LARGE_FLOAT = re.compile(r'"(?:[^"\\]++|\\.)*+"|(\d(?:\.\d++)?e\+\d+)')

#: Characters that PostgreSQL cannot store in text: NUL, and lone surrogates, which cannot be encoded in UTF-8.
UNSTORABLE_CHARACTERS = re.compile("[\0\ud800-\udfff]")


def compact(value: Any) -> str:
    """Encode a normalized value as JSON text.

    Python writes a float of 1e16 or more with an exponent. jsonb would return that without a point, as an integer.
    """
    return expand_floats(_encode(value), ".0")


def expand_floats(text: str, suffix: str) -> str:
    """Replace each large float in compact JSON text with all of its digits, followed by `suffix`."""
    if "+" not in text or not _EXPONENT.search(text):
        return text
    return _STRING_OR_LARGE_FLOAT.sub(lambda match: f"{Decimal(match[1]):f}{suffix}" if match[1] else match[0], text)


def storable(text: str) -> str:
    """Replace characters that PostgreSQL cannot store: NUL with U+FFFD, and a lone surrogate with an escape sequence.

    Python uses lone surrogates for file names that are not valid UTF-8. The escaped name still identifies the file.
    """
    return text.replace("\0", "\ufffd").encode("utf-8", "backslashreplace").decode()


def scalar(value: object) -> str | None:
    """Encode a value as ASCII JSON text if it is small and needs no normalization. Otherwise, return None."""
    if type(value) is int:
        return str(value) if value.bit_length() < 64 else None
    if type(value) is str:
        return _encode(value) if len(value) < 1000 and value.isascii() and "\0" not in value else None
    return "null" if value is None else "true" if value is True else "false" if value is False else None


def normalised(value: object, root: str, walk: "Walk") -> Any:
    """Return the value as it will be read back from the database: plain lists, dicts, str, int, float, bool and None.

    The value is traversed once, with one function per type. The path for an error message is built only when there is
    an error.

    Args:
        value: any object.
        root: the name of the value, used as the start of the path in error messages.
        walk: the rules for conversion, and the size limit.

    Raises:
        PayloadError: the value cannot be stored; see `Walk`.
    """
    try:
        return normalise_leaf(value, walk, 1)
    except Refused as refused:
        raise refused.under(root) from refused.__cause__
    except Exception as error:  # for example, another thread changed a list, or the stack is nearly full
        raise PayloadError(f"{root}: could not be read: {type(error).__name__}") from error


def fitting(text: str, root: str, max_bytes: int) -> str:
    """Return the text, or raise PayloadTooLarge if it has more than `max_bytes` bytes in UTF-8."""
    size = len(text) if text.isascii() else len(text.encode())
    if size > max_bytes:
        raise PayloadTooLarge(f"{root}: {_too_large(f'{size:,}', max_bytes)}")
    return text


class Walk:
    """The conversion rules and the remaining size budget for normalizing one value.

    The counted size never exceeds the size of the value's JSON text, so a value within the limit is never rejected. The
    budget also limits the running time: an object that refers to the same list a billion times is rejected after at
    most `max_bytes` steps.
    """

    __slots__ = ("left", "max_bytes", "needs_text_keys")

    def __init__(self, max_bytes: int, *, needs_text_keys: bool = False) -> None:
        self.left = self.max_bytes = max_bytes
        self.needs_text_keys = needs_text_keys

    def charge(self, size: int) -> None:
        self.left -= size
        if self.left < 0:
            raise Refused(_too_large(f"at least {self.max_bytes - self.left:,}", self.max_bytes), PayloadTooLarge)

    def enter(self, depth: int, size: int) -> None:
        if depth > MAX_DEPTH:
            raise Refused(f"the value is nested more than {MAX_DEPTH} levels deep or contains itself; flatten it")
        self.charge(size)


class Refused(Exception):
    """Raised when a value cannot be stored. Each enclosing container adds its key or index to the error's path."""

    def __init__(self, reason: str, error: type[PayloadError] = PayloadError) -> None:
        super().__init__(reason)
        self.reason = reason
        self.error = error
        self.pieces: list[str] = []

    def under(self, root: str) -> PayloadError:
        pieces = self.pieces[::-1]
        if len(pieces) > 12:
            pieces[6:-6] = ["..."]
        return self.error(f"{root}{''.join(pieces)}: {self.reason}")


def normalise_leaf(value: Any, walk: Walk, depth: int) -> Any:
    """Like `normalised`, but for part of a larger value. Raises `Refused`, and the caller adds the path."""
    return _RULES.get(type(value), _other)(value, walk, depth)


def _list(value: Sequence[Any], walk: Walk, depth: int) -> list[Any]:
    walk.enter(depth, 2 * len(value))
    plain: list[Any] = []
    try:
        for item in value:
            plain.append(_RULES.get(type(item), _other)(item, walk, depth + 1))
    except Refused as refused:
        refused.pieces.append(f"[{len(plain)}]")
        raise
    return plain


def _dict(value: Mapping[Any, Any], walk: Walk, depth: int) -> dict[str, Any]:
    walk.enter(depth, 5 * len(value))
    plain: dict[str, Any] = {}
    key: Any = None
    try:
        for key, item in value.items():
            if type(key) is str and key.isascii() and "\0" not in key:
                name = key
                walk.left -= len(key)
            else:
                name = _key(key, walk, depth)
            plain[name] = _RULES.get(type(item), _other)(item, walk, depth + 1)
    except Refused as refused:
        refused.pieces.append(key_path(key))
        raise
    if len(plain) != len(value):
        raise Refused(_describe_collision(value, walk, depth))
    return plain


def _key(key: Any, walk: Walk, depth: int) -> str:
    cls = type(key)
    if walk.needs_text_keys and not issubclass(cls, str):
        raise Refused("this key would be read back as a string; use str(key), or a list of pairs")
    if issubclass(cls, Sequence | Mapping) and not issubclass(cls, str | bytes):
        raise Refused(f"{class_name(cls)} cannot be a JSON key; use a list of pairs instead", PayloadTypeError)
    # Do not charge this step to the size budget, because it would overcount. As a value, 1e300 is stored with 301
    # digits, but as a key it is stored as the short text "1e+300".
    plain = normalise_leaf(key, Walk(sys.maxsize), depth)
    if type(plain) is not str:
        plain = _encode(None if plain is None else key)
    walk.charge(len(plain))
    return plain


def _describe_collision(value: Mapping[Any, Any], walk: Walk, depth: int) -> str:
    first: dict[str, Any] = {}
    for key in value:
        name = _key(key, walk, depth)
        if name in first:
            keys = f"{_key_repr(first[name])} and {_key_repr(key)}"
            return f"the keys {keys} both become {_key_repr(name)}; rename one of them"
        first[name] = key
    return "the dict changed while being read"  # pragma: no cover - only if another thread changes the dict


def _str(value: str, walk: Walk, depth: int) -> str:
    walk.left -= len(value)
    if walk.left < 0:
        walk.charge(0)
    if (value.isascii() and "\0" not in value) or not (match := UNSTORABLE_CHARACTERS.search(value)):
        return value
    character = "a NUL character" if match[0] == "\0" else f"a lone surrogate ({match[0]!a})"
    reason = f"found {character} at index {match.start()}, which PostgreSQL cannot store; remove it or use base64"
    raise Refused(reason)


def _int(value: int, walk: Walk, depth: int) -> int:
    if -0x8000000000000000 <= value < 0x8000000000000000:
        return value
    # Rule out huge integers first, because str() takes quadratic time. Each decimal digit needs fewer than four bits.
    if value.bit_length() < 4 * MAX_DIGITS:
        with suppress(ValueError):  # this process may be configured with a lower digit limit
            digits = len(str(abs(value)))
            if digits <= MAX_DIGITS:
                walk.charge(digits - 1)
                return value
    raise Refused(f"Python cannot parse an int of more than {MAX_DIGITS:,} digits; use a str or hex() instead")


def _float(value: float, walk: Walk, depth: int) -> Any:
    if 0.0 < value < 1e16 or -1e16 < value < 0.0:
        return value
    if not isfinite(value):
        raise Refused(f"{value} (float) is not valid in JSON; use None or a str instead")
    if value:
        walk.charge(Decimal(value).adjusted())
    return value or 0.0


def _bytes(value: bytes, walk: Walk, depth: int) -> str:
    try:
        return _str(bytes.decode(value, "utf-8"), walk, depth)
    except UnicodeDecodeError:
        raise Refused("the bytes are not UTF-8; use value.hex() or base64") from None


def _unchanged(value: Any, walk: Walk, depth: int) -> Any:
    return value


def _other(value: Any, walk: Walk, depth: int) -> Any:
    if issubclass(type(value), Enum):
        raise unsupported(value)
    return normalise_leaf(base_value(value, walk), walk, depth)


def base_value(value: Any, walk: Walk) -> Any:
    """Convert a mapping, a sequence or an instance of a subclass to the built-in type. Raises `Refused`."""
    # Use type() rather than isinstance(), because a lazy object reports the class of the value that it wraps, but
    # cannot be used as an instance of that class.
    cls = type(value)
    if (read := next((read for base, read in _BY_BASE if issubclass(cls, base)), None)) is None:
        raise unsupported(value)
    try:
        return read(value, max(walk.left, 0) + 1)
    except Exception as error:
        raise Refused(f"{class_name(cls)} could not be read: {type(error).__name__}") from error


_Rule = Callable[[Any, Walk, int], Any]

#: The rules for the types that never need a type note.
LEAVES: dict[type, _Rule] = {str: _str, int: _int, bool: _unchanged, type(None): _unchanged}
_RULES: dict[type, _Rule] = {**LEAVES, float: _float, list: _list, dict: _dict, tuple: _list, bytes: _bytes}

#: The bases of other JSON types, in the order in which Django checks them. Each entry has a function that extracts the
#: plain value without calling methods that a subclass may override.
_BY_BASE: tuple[tuple[type, Callable[[Any, int], Any]], ...] = (
    (Mapping, lambda value, limit: dict(islice(value.items(), limit))),
    (bytes, lambda value, limit: bytes.__bytes__(value)),
    (str, lambda value, limit: str.__str__(value)),
    (int, lambda value, limit: int.__index__(value)),
    (float, lambda value, limit: float.__float__(value)),
    (Sequence, lambda value, limit: list(islice(value, limit))),
)

#: Advice on what to pass instead, keyed by the name of a class or base class. Using names avoids importing the classes.
_REMEDIES = {
    "datetime.date": "use value.isoformat()",
    "datetime.time": "use value.isoformat()",
    "datetime.timedelta": "use value.total_seconds()",
    "decimal.Decimal": "use str(value)",
    "uuid.UUID": "use str(value)",
    "pathlib.PurePath": "use str(value)",
    "pathlib._local.PurePath": "use str(value)",
    "enum.Enum": "use value.value or value.name",
    "builtins.set": "use sorted(value) or list(value)",
    "builtins.frozenset": "use sorted(value) or list(value)",
    "builtins.generator": "use list(value)",
    "builtins.dict_keys": "use list(value)",
    "builtins.dict_values": "use list(value)",
    "builtins.dict_items": "use list(value)",
    "zoneinfo.ZoneInfo": "use value.key",
    "builtins.coroutine": "await it first",
    "numpy.generic": "use value.item()",
    "numpy.ndarray": "use value.tolist()",
    "django.core.files.base.File": "save the file to a storage, and pass its name",
    "django.db.models.base.Model": "use value.pk and fetch the object in the task",
    "django.db.models.query.QuerySet": "use list(...) to evaluate the queryset first",
    "django.db.models.query.RawQuerySet": "use list(...) to evaluate the queryset first",
    "django.db.models.manager.BaseManager": "use list(value.all())",
    "django.contrib.auth.models.AnonymousUser": "pass None if the user is not logged in",
    "django.utils.functional.Promise": "use str(value)",
    "django.utils.functional.LazyObject": "use the object's primary key, or the value that it wraps",
    "django_dhara.tasks.results.TaskResult": "use its id; a result can only be an argument, or in a list or dict",
    "builtins.object": "use str, int, float, bool, None, or lists and dicts of them",
}


def unsupported(value: object) -> Refused:
    cls = type(value)
    subject, bases = class_name(cls), cls.__mro__
    if "django.utils.functional.LazyObject" in map(class_name, bases):  # this module does not import Django
        with suppress(Exception):  # if the object cannot be evaluated, describe only the wrapper
            wrapped = value.__class__
            subject, bases = f"a {cls.__name__} that wraps {class_name(wrapped)}", (*wrapped.__mro__[:-1], *bases)
    names = (f"{base.__module__}.{base.__qualname__}" for base in bases)
    remedy = next(_REMEDIES[name] for name in names if name in _REMEDIES)
    return Refused(f"{subject} is not a JSON type; {remedy}", PayloadTypeError)


def class_name(cls: type) -> str:
    """Return the name of a class for use in error messages."""
    return cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"


def _key_repr(key: object) -> str:
    try:
        return repr(key[:40] if type(key) is str else key)[:60]
    except Exception:  # noqa: BLE001 - the key's own __repr__ may raise anything
        return f"<{class_name(type(key))}>"


def key_path(key: object) -> str:
    """Return the part that a key adds to the path in an error message, such as `.lines` or `['first name']`."""
    return f".{key}" if type(key) is str and len(key) <= 40 and key.isidentifier() else f"[{_key_repr(key)}]"


def _too_large(size: str, max_bytes: int) -> str:
    return f"{size} bytes of JSON exceeds the limit of {max_bytes:,}; store the data elsewhere and pass a reference"
