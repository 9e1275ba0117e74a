"""Normalizes values for PostgreSQL's jsonb and Python's json. All functions are pure.

PostgreSQL aborts the caller's transaction if it refuses a value, so such values are refused here, before any SQL.
Values that would come back changed are changed here, so that the result of `enqueue` equals what `get_result` reads
later:

- jsonb stores numbers as decimals. Python writes a float of 1e16 or more with an exponent, and jsonb returns it as
  digits without a point, which Python reads as an int. 1e16 becomes 10000000000000000, and 1e23 becomes 10 ** 23 (which
  is not `int(1e23)`). -0.0 becomes 0.0. All other floats keep their value and type.
- jsonb does not preserve the order of keys.
- JSON has only lists and text keys. Tuples and other sequences become lists, and mappings become dicts. A key that is
  an int, a float, a bool or None becomes its JSON text. UTF-8 bytes become str, and subclasses of str, int and float
  become the plain type, as in Django's `normalize_json`.
- jsonb cannot store NUL characters, lone surrogates, NaN and infinities. It can store integers of more than
  `MAX_DIGITS` digits, but Python does not read them back.

These rules for floats match PostgreSQL 15 and 18 on 300,000 random values.
"""

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from itertools import islice
from json import JSONEncoder
from math import copysign, isfinite
from typing import Any

from django_dhara.errors import PayloadError, PayloadTooLarge, PayloadTypeError

__all__ = [
    "MAX_DEPTH",
    "MAX_DIGITS",
    "UNSTORABLE_CHARACTERS",
    "Walk",
    "compact",
    "fitting",
    "normalised",
    "scalar",
    "storable",
]

#: The deepest nesting of lists and objects, counted from the list of arguments. PostgreSQL parses about 10,000 levels
#: on its default stack; Python 3.11's json fails near the recursion limit of 1,000, which the caller's frames count
#: against.
MAX_DEPTH = 200

#: The maximum number of digits in an integer. By default Python refuses to parse longer ones (CVE-2020-10735).
MAX_DIGITS = sys.int_info.default_max_str_digits

#: Encodes a normalized value as JSON text.
compact = JSONEncoder(ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":")).encode

#: Characters that PostgreSQL cannot store in text: NUL and lone surrogates, which UTF-8 does not have.
UNSTORABLE_CHARACTERS = re.compile("[\0\ud800-\udfff]")


def storable(text: str) -> str:
    """Replace characters that PostgreSQL cannot store: NUL with U+FFFD, and a lone surrogate with its escape.

    Python uses lone surrogates in names of files that are not UTF-8. The escape still identifies the file.
    """
    return text.replace("\0", "\ufffd").encode("utf-8", "backslashreplace").decode()


def scalar(value: object) -> str | None:
    """The JSON text, in ASCII, of a small value that needs no normalization. None for all other values."""
    if type(value) is int:
        return str(value) if value.bit_length() < 64 else None
    if type(value) is str:
        return compact(value) if len(value) < 1000 and value.isascii() and "\0" not in value else None
    return "null" if value is None else "true" if value is True else "false" if value is False else None


def normalised(value: object, root: str, walk: "Walk") -> Any:
    """Return the value as it will be read back from the database: plain lists, dicts, str, int, float, bool and None.

    It is one pass with one function per type. The path for an error message is built only when there is an error.

    Args:
        value: any object.
        root: the name of the value, used as the start of the path in error messages.
        walk: the rules for conversion, and the size limit.

    Raises:
        PayloadError: the value cannot be stored; see `Walk`.
    """
    try:
        return _any(value, walk, 1)
    except _Refused as refused:
        raise refused.under(root) from refused.__cause__
    except Exception as error:  # for example a list that another thread changes, or a stack that is nearly full
        raise PayloadError(f"{root}: could not be read: {type(error).__name__}") from error


def fitting(text: str, root: str, max_bytes: int) -> str:
    """Return the text, or raise PayloadTooLarge if it has more than `max_bytes` bytes in UTF-8."""
    size = len(text) if text.isascii() else len(text.encode())
    if size > max_bytes:
        raise PayloadTooLarge(f"{root}: {_too_large(f'{size:,}', max_bytes)}")
    return text


class Walk:
    """The conversion rules and the remaining size budget for normalizing one value.

    The size counted for a value never exceeds that of its JSON text, so nothing that fits is refused. The budget also
    bounds the work: an object that refers to one list a billion times is refused after at most `max_bytes` steps.
    """

    __slots__ = ("left", "max_bytes", "mend", "strict")

    def __init__(self, max_bytes: int, *, strict: bool = False, mend: bool = False) -> None:
        self.left = self.max_bytes = max_bytes
        self.strict = strict
        self.mend = mend

    def charge(self, size: int) -> None:
        self.left -= size
        if self.left < 0:
            raise _Refused(_too_large(f"at least {self.max_bytes - self.left:,}", self.max_bytes), PayloadTooLarge)

    def enter(self, depth: int, size: int) -> None:
        if depth > MAX_DEPTH:
            raise _Refused(f"nested more than {MAX_DEPTH} levels deep, or a value that contains itself; flatten it")
        self.charge(size)

    def converts(self, what: str) -> None:
        if self.strict:
            raise _Refused(f"{what}; strict mode refuses values that come back changed")

    def mended(self, instead: Any, reason: str) -> Any:
        if self.mend:
            return instead
        raise _Refused(reason)


class _Refused(Exception):
    """The value cannot be stored. As the exception propagates, each enclosing container adds its part of the path."""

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


def _any(value: Any, walk: Walk, depth: int) -> Any:
    return _RULES.get(type(value), _other)(value, walk, depth)


def _list(value: Sequence[Any], walk: Walk, depth: int) -> list[Any]:
    walk.enter(depth, 2 * len(value))
    plain: list[Any] = []
    try:
        for item in value:
            plain.append(_RULES.get(type(item), _other)(item, walk, depth + 1))
    except _Refused as refused:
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
    except _Refused as refused:
        refused.pieces.append(_key_piece(key))
        raise
    if len(plain) != len(value):
        raise _Refused(_collision(value, walk, depth))
    return plain


def _key(key: Any, walk: Walk, depth: int) -> str:
    kind = type(key)
    if issubclass(kind, Sequence | Mapping) and not issubclass(kind, str | bytes):
        raise _Refused(f"a key of type {_name(kind)}; JSON has text keys only, send a list of pairs", PayloadTypeError)
    # Use a separate size budget, because 1e300 has 301 digits as a value, but stays the text "1e+300" as a key.
    plain = _any(key, Walk(sys.maxsize, strict=walk.strict, mend=walk.mend), depth)
    if type(plain) is not str:
        walk.converts(f"a key of type {_name(kind)} comes back as str")
        plain = compact(None if plain is None else key)
    walk.charge(len(plain))
    return plain


def _collision(value: Mapping[Any, Any], walk: Walk, depth: int) -> str:
    first: dict[str, Any] = {}
    for key in value:
        name = _key(key, walk, depth)
        if name in first:
            return f"the keys {_show(first[name])} and {_show(key)} both become {_show(name)}; rename one of them"
        first[name] = key
    return "its keys changed while they were read"  # pragma: no cover - only if another thread changes the dict


def _str(value: str, walk: Walk, depth: int) -> str:
    walk.left -= len(value)
    if walk.left < 0:
        walk.charge(0)
    return value if value.isascii() and "\0" not in value else _non_ascii_str(value, walk)


def _non_ascii_str(value: str, walk: Walk) -> Any:
    match = UNSTORABLE_CHARACTERS.search(value)
    if match is None:
        return value
    what = "a NUL character" if match[0] == "\0" else f"a lone surrogate ({match[0]!a})"
    reason = f"a str with {what} at index {match.start()}; PostgreSQL cannot store it, remove it or send base64"
    return walk.mended(storable(value), reason)


def _int(value: int, walk: Walk, depth: int) -> int:
    return value if -0x8000000000000000 <= value < 0x8000000000000000 else _big_int(value, walk)


def _big_int(value: int, walk: Walk) -> int:
    if value.bit_length() < 4 * MAX_DIGITS:  # str() takes quadratic time; a digit has fewer than four bits
        with suppress(ValueError):  # the process has a lower limit
            digits = len(str(abs(value)))
            if digits <= MAX_DIGITS:
                walk.charge(digits - 1)
                return value
    raise _Refused(f"an int of more than {MAX_DIGITS:,} digits, which Python does not read back; send it as str or hex")


def _float(value: float, walk: Walk, depth: int) -> Any:
    return value if 0.0 < value < 1e16 or -1e16 < value < 0.0 else _special_float(value, walk)


def _special_float(value: float, walk: Walk) -> Any:
    if not isfinite(value):
        return walk.mended(None, f"{value} (float), which JSON does not have; send None or a str")
    if value:
        return _large_float(value, walk)
    if copysign(1.0, value) < 0:
        walk.converts("-0.0 comes back as 0.0")
    return 0.0


def _large_float(value: float, walk: Walk) -> int:
    plain = int(Decimal(repr(value)))
    walk.converts(f"{value} (float) comes back as int")
    walk.charge(len(str(abs(plain))) - 1)
    return plain


def _bytes(value: bytes, walk: Walk, depth: int) -> Any:
    walk.converts("bytes come back as str")
    try:
        text = bytes.decode(value, "utf-8")
    except UnicodeDecodeError:
        reason = "bytes that are not UTF-8; send value.hex() or base64"
        text = walk.mended(bytes.decode(value, "utf-8", "backslashreplace"), reason)
    return _str(text, walk, depth)


def _tuple(value: tuple[Any, ...], walk: Walk, depth: int) -> list[Any]:
    walk.converts("a tuple comes back as list")
    return _list(value, walk, depth)


def _unchanged(value: Any, walk: Walk, depth: int) -> Any:
    return value


def _other(value: Any, walk: Walk, depth: int) -> Any:
    # type() and not isinstance(): a lazy object pretends to have the class of its value, but cannot be used like one.
    kind = type(value)
    if not issubclass(kind, Enum):
        for base, plain, rule in _BY_BASE:
            if issubclass(kind, base):
                walk.converts(f"{_name(kind)} does not come back as that type")
                return rule(_read(plain, value, walk), walk, depth)
    raise _Refused(f"{_name(kind)} is not a JSON type; {_remedy(kind)}", PayloadTypeError)


def _read(plain: Callable[[Any, int], Any], value: Any, walk: Walk) -> Any:
    try:
        return plain(value, max(walk.left, 0) + 1)
    except Exception as error:
        raise _Refused(f"{_name(type(value))} could not be read: {type(error).__name__}") from error


_Rule = Callable[[Any, Walk, int], Any]

_RULES: dict[type, _Rule] = {
    str: _str,
    int: _int,
    bool: _unchanged,
    type(None): _unchanged,
    float: _float,
    list: _list,
    dict: _dict,
    tuple: _tuple,
    bytes: _bytes,
}

#: For subclasses, in Django's order: how to get the plain value without calling methods that the subclass may override.
_BY_BASE: tuple[tuple[type, Callable[[Any, int], Any], _Rule], ...] = (
    (Mapping, lambda value, limit: dict(islice(value.items(), limit)), _dict),
    (bytes, lambda value, limit: value, _bytes),
    (str, lambda value, limit: str.__str__(value), _str),
    (int, lambda value, limit: int.__index__(value), _int),
    (float, lambda value, limit: float.__float__(value), _float),
    (Sequence, lambda value, limit: list(islice(value, limit)), _list),
)

#: Advice on what to pass instead, keyed by the name of a class or base class. Using names avoids importing the classes.
_REMEDIES = {
    "datetime.date": "send value.isoformat()",
    "datetime.time": "send value.isoformat()",
    "datetime.timedelta": "send value.total_seconds()",
    "decimal.Decimal": "send str(value)",
    "uuid.UUID": "send str(value)",
    "pathlib.PurePath": "send str(value)",
    "pathlib._local.PurePath": "send str(value)",
    "enum.Enum": "send value.value or value.name",
    "builtins.set": "send sorted(value) or list(value)",
    "builtins.frozenset": "send sorted(value) or list(value)",
    "builtins.generator": "send list(value)",
    "builtins.coroutine": "await it first",
    "numpy.generic": "send value.item()",
    "numpy.ndarray": "send value.tolist()",
    "django.db.models.base.Model": "send value.pk and read it in the task",
    "django.db.models.query.QuerySet": "send a list of primary keys and read them in the task",
    "django.utils.functional.Promise": "send str(value)",
    "django.utils.functional.LazyObject": "send the object's primary key, or the value itself",
    "builtins.object": "send str, int, float, bool, None, or lists and dicts of them",
}


def _remedy(kind: type) -> str:
    names = (f"{base.__module__}.{base.__qualname__}" for base in kind.__mro__)
    return next(_REMEDIES[name] for name in names if name in _REMEDIES)


def _name(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def _show(key: object) -> str:
    try:
        return repr(key[:40] if type(key) is str else key)[:60]
    except Exception:  # noqa: BLE001 - the key's own __repr__ may raise anything
        return f"<{_name(type(key))}>"


def _key_piece(key: object) -> str:
    return f".{key}" if type(key) is str and len(key) <= 40 and key.isidentifier() else f"[{_show(key)}]"


def _too_large(size: str, max_bytes: int) -> str:
    return f"{size} bytes of JSON, the limit is {max_bytes:,}; store it elsewhere and send its key"
