"""Pure functions that encode arguments, results and errors so that PostgreSQL can store them and Python can read them.

`jsonb` explains which values are rejected and which are converted.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import islice
from json import JSONDecoder, JSONEncoder
from textwrap import indent
from traceback import extract_tb, walk_tb
from types import TracebackType
from typing import Any, NamedTuple, NoReturn
from unicodedata import category

import django_dhara
from django_dhara._moved import released_name
from django_dhara.encoding.jsonb import MAX_DEPTH, Walk, compact, fitting, normalised, scalar, storable
from django_dhara.errors import PayloadError, PayloadTypeError
from django_dhara.states import STORED_AS_NULL, Error

__all__ = [
    "MAX_DEPTH",
    "Encoded",
    "Types",
    "canonical_hash",
    "check_text",
    "clean_text",
    "decode",
    "describe_exception",
    "encode",
    "encode_metadata",
    "encode_result",
    "encode_value",
    "is_typed",
    "plain",
    "read",
    "storable_result",
    "types_of",
    "without_types",
]

#: Limits for `describe_exception`: how many exceptions it shows (including causes and group members), and how many
#: notes and frames it shows for each.
EXCEPTIONS_SHOWN = 20
NOTES_SHOWN = 10
OUTER_FRAMES_SHOWN = 15
INNER_FRAMES_SHOWN = 35
#: The first line of a traceback.
TRACEBACK = "Traceback (most recent call last):\n"

#: The dotted path of an exception class is truncated to this many characters.
MAX_CLASS_PATH = 255

_canonical = JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=True).encode

#: Path prefixes of code that does not belong to the project: the standard library, frozen modules, and this package.
_LIBRARIES = (os.path.dirname(os.__file__) + os.sep, "<frozen ", os.path.dirname(django_dhara.__file__) + os.sep)

# Reads the name of a class without going through its metaclass, whose own `__name__` could raise an exception.
_class_name = type.__dict__["__name__"].__get__


#: The value of the key "ended" in a payload that has type notes. `calls.py` explains why it is there.
NEEDS_NEWER_WORKER = "This task has typed arguments, which need a newer django_dhara."


class Types(NamedTuple):
    """The type notes of a call's arguments; see `typed.py`."""

    args: list[Any]
    kwargs: dict[str, Any]


@dataclass(slots=True)
class Encoded:
    """The arguments as plain JSON values, and the text that is stored."""

    args: list[Any]
    kwargs: dict[str, Any]
    text: str
    #: None if all arguments are JSON values.
    types: Types | None = None
    #: The arguments with their original types, if there are type notes and the call was encoded in this process.
    values: tuple[list[Any], dict[str, Any]] | None = None

    @property
    def received(self) -> tuple[list[Any], dict[str, Any]]:
        """The arguments as the function will receive them."""
        return self.values or (self.args, self.kwargs)


def encode(args: Sequence[Any], kwargs: Mapping[str, Any], *, max_bytes: int, strict: bool = False) -> Encoded:
    """Check the arguments of a call, and convert them to the form in which PostgreSQL returns them.

    Args:
        args: the positional arguments.
        kwargs: the keyword arguments.
        max_bytes: the largest size of the JSON text, in bytes.
        strict: reject values that storage would alter, instead of converting them.

    Raises:
        PayloadTypeError: JSON has no equivalent for a value's type.
        PayloadTooLarge: the JSON text is larger than `max_bytes`.
        PayloadError: a value cannot be stored or read back (see `jsonb`), two keys have the same text, or the nesting
            exceeds `MAX_DEPTH`. Each message begins with the path of the value, such as `kwargs.order.lines[2]`.
    """
    if (text := _encode_scalars(args, kwargs)) and len(text) <= max_bytes:
        return Encoded(list(args), dict(kwargs), text)
    walk = Walk(max_bytes, strict=strict)
    plain_args = normalised(list(args), "args", walk)
    plain_kwargs = normalised(dict(kwargs), "kwargs", walk)
    text = compact({"args": plain_args, "kwargs": plain_kwargs})
    return Encoded(plain_args, plain_kwargs, fitting(text, "the arguments", max_bytes))


def _encode_scalars(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
    """Encode a call whose arguments are all small scalars, as most are. Returns None for any other call."""
    texts: list[Any] = [*map(scalar, args)]
    named = [(type(name) is str and scalar(name), scalar(value)) for name, value in kwargs.items()] if kwargs else ()
    if None in texts or (named and not all(map(all, named))):
        return None
    pairs = ",".join([f"{name}:{value}" for name, value in named]) if named else ""
    return f'{{"args":[{",".join(texts)}],"kwargs":{{{pairs}}}}}'


def decode(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Decode the arguments of a row, `{"args": [...], "kwargs": {...}}`. Any program may have written the row.

    Args:
        text: the JSON text, as PostgreSQL prints it.

    Raises:
        PayloadError: the text is not JSON or has another structure, an integer has too many digits for Python, or the
            nesting exceeds `MAX_DEPTH`. No other exception is raised.
    """
    try:
        row = _loaded(text)
    except RecursionError:
        raise PayloadError(f"the arguments are nested more than {MAX_DEPTH} levels deep") from None
    except (TypeError, ValueError) as error:
        raise PayloadError(f"the arguments cannot be read: {error}") from error
    args, kwargs = _parts(row)
    # Counting brackets is much faster than measuring the depth, and almost every text has fewer than the limit.
    if len(text) > MAX_DEPTH and text.count("[") + text.count("{") > MAX_DEPTH and _depth(args, kwargs) > MAX_DEPTH:
        raise PayloadError(f"the arguments are nested more than {MAX_DEPTH} levels deep")
    return args, kwargs


def followed(text: str) -> str | None:
    """Return the id of the task whose end triggered this one through `@on(task)`, or None for any other task."""
    ended = _DECODER.decode(text).get("ended") if '"ended"' in text else None
    return None if ended == NEEDS_NEWER_WORKER else ended


def types_of(text: str) -> Types | None:
    """Return the type notes of a payload that `decode` accepts, or None if it has none.

    Raises:
        PayloadError: the notes have another structure.
    """
    row = _DECODER.decode(text) if NEEDS_NEWER_WORKER in text else {}
    return Types(*_parts(row.get("types"))) if row.get("ended") == NEEDS_NEWER_WORKER else None


def is_typed(stored: Any) -> bool:
    """Whether a payload that Django has parsed has type notes."""
    return isinstance(stored, dict) and stored.get("ended") == NEEDS_NEWER_WORKER


def without_types(stored: Any) -> Any:
    """Return a payload that Django has parsed, without the keys that only a typed call has."""
    return {key: stored[key] for key in stored if key not in ("ended", "types")} if is_typed(stored) else stored


def read(text: str) -> Encoded:
    """Decode a stored payload together with its type notes. Raises PayloadError, as `decode` does."""
    return Encoded(*decode(text), text, types_of(text))


def canonical_hash(encoded: Encoded) -> bytes:
    """Hash the arguments to 16 bytes. Calls with equal arguments have equal hashes, whatever the order of keys.

    Arguments are equal if the function receives equal values of the same types. So 1, 1.0 and True differ, as they do
    in JSON. (1, 2) and [1, 2] are equal after normalization, and so are 1e16 and 10 ** 16. The arguments that `decode`
    reads from the stored row have the same hash.
    """
    text = _canonical({"args": encoded.args, "kwargs": encoded.kwargs})
    return blake2b(text.encode(), digest_size=16).digest()


def encode_value(value: object, name: str, *, max_bytes: int) -> str:
    """Encode one value, such as a checkpoint or progress, as JSON text by the rules of `encode`.

    Args:
        value: any object that JSON can hold.
        name: the name of the value, used as the start of the path in error messages.
        max_bytes: the largest size of the JSON text, in bytes.

    Raises:
        PayloadError: as in `encode`.
    """
    return fitting(compact(normalised(value, name, Walk(max_bytes))), name, max_bytes)


#: The metadata keys that are reserved for the trace context, a schedule's slot, and `rare_options`.
TRACE_KEY, SLOT_KEY, OPTIONS_KEY = "dhara.trace", "dhara.slot", "dhara.options"
OWN_KEYS = {TRACE_KEY: "tracers", SLOT_KEY: "schedules", OPTIONS_KEY: "options"}


def encode_metadata(metadata: Mapping[str, Any], *, max_bytes: int) -> str:
    """Encode a task's metadata as JSON text; see `encode_value`.

    Raises:
        PayloadTypeError: the metadata is not a mapping, or contains a value of an unsupported type.
    """
    if not isinstance(metadata, Mapping):
        raise PayloadTypeError(f"metadata must be a mapping, not {type(metadata).__qualname__}")
    for key in OWN_KEYS.keys() & metadata.keys():
        raise PayloadError(f"metadata has the key {key!r}, which is reserved for {OWN_KEYS[key]}")
    return encode_value(metadata, "metadata", max_bytes=max_bytes)


def encode_result(value: object, *, max_bytes: int) -> str:
    """Encode a function's return value as JSON text; see `encode_value`."""
    return encode_value(value, "result", max_bytes=max_bytes)


def storable_result(value: object, *, max_bytes: int) -> tuple[str, str | None]:
    """Return JSON text for any return value, and a one-line warning if the value had to be changed.

    A finished task must not run again because of its return value, so this function never raises. KeyboardInterrupt and
    SystemExit are caught too (signals stop a worker through handlers that set a flag). NUL characters become U+FFFD,
    lone surrogates and undecodable bytes become escapes, NaN and infinities become null. A value that JSON cannot hold,
    or that exceeds `max_bytes`, is stored as null.

    Args:
        value: the return value.
        max_bytes: the largest size of the JSON text, in bytes.
    """
    if value is None:
        return "null", None
    try:
        return encode_result(value, max_bytes=max_bytes), None
    except BaseException as error:  # noqa: BLE001 - it may run user code; see the docstring
        first = _message(error)
    try:
        plain = normalised(value, "result", Walk(max_bytes, mend=True))
        return fitting(compact(plain), "result", max_bytes), _one_line(f"changed to be storable: {first}")
    except BaseException as error:  # noqa: BLE001 - this may also run user code
        return "null", not_stored_warning(error)


def not_stored_warning(error: BaseException) -> str:
    """Return the warning for a return value that `error` has prevented from being stored."""
    return _one_line(STORED_AS_NULL + _message(error))


def clean_text(text: str, *, max_bytes: int) -> str:
    """Return the text in a form that PostgreSQL can store, cut in the middle if it is too long.

    NUL characters become U+FFFD, and lone surrogates become escapes (`\\udcff`). A longer text keeps both ends, and a
    line between them says how many bytes were left out.

    Args:
        text: any text.
        max_bytes: the largest size of the result, in bytes.
    """
    text = str.__str__(text)
    if not text.isascii() or "\0" in text:
        text = storable(text)
    if len(text) * 4 <= max_bytes:
        return text
    data = text.encode()
    return text if len(data) <= max_bytes else _truncate_middle(data, max_bytes)


def describe_exception(exc: BaseException, *, max_bytes: int) -> Error:
    """Describe an exception for the task's history.

    This function never raises. If `str()` or an attribute of the exception raises, even KeyboardInterrupt, a
    placeholder is shown instead. Long chains, large groups and deep stacks are truncated to limit the cost.

    The fingerprint has 16 hexadecimal digits and groups equal failures. It depends on the class path, and on the module
    and function of the innermost frame outside of libraries. It does not depend on the message, line numbers or file
    paths, so it is the same on other hosts and usually in the next release.

    Args:
        exc: the exception.
        max_bytes: the largest size of the traceback, in bytes. The message gets at most a quarter of it.
    """
    class_path = _class_path(exc)
    report = _safe_text(lambda: _report(exc, _Budget(EXCEPTIONS_SHOWN, max_bytes // 4)), "the traceback")
    return Error(
        class_path=class_path,
        message=clean_text(_message(exc), max_bytes=max_bytes // 4),
        traceback=clean_text(report, max_bytes=max_bytes),
        fingerprint=_fingerprint(exc, class_path),
    )


def plain(text: object) -> str:
    """Escape control characters and line breaks, so that untrusted text cannot forge log lines."""
    line = str(text)
    if line.isprintable():  # the usual case
        return line
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in line)


def check_text(value: object, name: str, *, max_length: int) -> str:
    """Check a name, such as a queue name or an idempotency key, and return it as a plain str.

    Args:
        value: the value from the caller.
        name: the name of the argument, for the message.
        max_length: the maximum length, in characters.

    Raises:
        PayloadTypeError: the value is not a str.
        PayloadError: it is empty or too long, or contains a control character or a lone surrogate.
    """
    if not issubclass(type(value), str):
        raise PayloadTypeError(f"{name} must be a str, not {type(value).__qualname__}")
    text = str.__str__(value)
    if not 0 < len(text) <= max_length:
        raise PayloadError(f"{name} must be 1 to {max_length} characters long, not {len(text):,}")
    if not text.isprintable():
        _check_characters(text, name)
    return text


def _check_characters(text: str, name: str) -> None:
    for index, character in enumerate(text):
        if category(character) in ("Cc", "Cs"):
            description = "a control character" if category(character) == "Cc" else "a lone surrogate"
            raise PayloadError(f"{name} has {description} ({character!a}) at index {index}")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_DECODER = JSONDecoder(parse_constant=_refuse_constant)


def _loaded(text: str) -> Any:
    """Parse JSON. Try `raw_decode` first, because for short values `decode` spends half its time on whitespace."""
    value, end = _DECODER.raw_decode(text) if text[:1] == "{" else (None, -1)
    return value if end == len(text) else _DECODER.decode(text)


def _parts(row: Any) -> tuple[list[Any], dict[str, Any]]:
    if type(row) is not dict:
        raise PayloadError(f"the arguments must be a JSON object, not {_json_name(row)}")
    args, kwargs = row.get("args"), row.get("kwargs")
    if type(args) is not list:
        raise PayloadError(f"args must be a list, not {_json_name(args)}")
    if type(kwargs) is not dict:
        raise PayloadError(f"kwargs must be an object, not {_json_name(kwargs)}")
    return args, kwargs


def _json_name(value: object) -> str:
    names = {list: "a list", dict: "an object", str: "a string", bool: "a boolean", type(None): "null or missing"}
    return names.get(type(value), "a number")


def _depth(*level: Any) -> int:
    containers = list(level)
    depth = 0
    while containers:
        depth += 1
        children = (item for each in containers for item in (each.values() if type(each) is dict else each))
        containers = [item for item in children if type(item) in (list, dict)]
    return depth


def _one_line(text: str) -> str:
    return plain(" ".join(clean_text(text, max_bytes=1000).split()))


def _truncate_middle(data: bytes, max_bytes: int) -> str:
    available = max_bytes - len(_omission_notice(len(data)))
    if available <= 0:
        return data[:max_bytes].decode("utf-8", "ignore")
    head = data[: available // 2].decode("utf-8", "ignore")
    tail = data[len(data) - (available - available // 2) :].decode("utf-8", "ignore")
    return head + _omission_notice(len(data) - len(head.encode()) - len(tail.encode())) + tail


def _omission_notice(size: int) -> str:
    return f"\n[... {size} bytes left out ...]\n"


def _safe_text(call: Callable[[], str], description: str) -> str:
    try:
        return str.__str__(call())
    except BaseException as error:  # noqa: BLE001 - the failure must be recorded whatever the user's class does
        return f"<{description} could not be read: {_class_name(type(error))}>"


def _class_path(exc: BaseException) -> str:
    exception_class = type(exc)
    path = _safe_text(lambda: f"{exception_class.__module__}.{exception_class.__qualname__}", "the class name")
    return clean_text(path[:MAX_CLASS_PATH], max_bytes=4 * MAX_CLASS_PATH)


def _message(exc: BaseException) -> str:
    return _safe_text(lambda: str(exc), "the message")


class _Budget:
    """Limits the size of a traceback report: the number of exceptions (each is shown once) and the bytes per
    message."""

    def __init__(self, exceptions: int, message_bytes: int) -> None:
        self.left = exceptions
        self.message_bytes = message_bytes
        self.seen: set[int] = set()

    def spend(self, exc: BaseException) -> bool:
        if self.left <= 0 or id(exc) in self.seen:
            return False
        self.left -= 1
        self.seen.add(id(exc))
        return True


def _report(exc: BaseException, budget: _Budget) -> str:
    # Avoid traceback.format_exception(). It never truncates messages or chains, and nested exception groups can
    # expand to 15 ** 10 entries.
    if not budget.spend(exc):
        return "[exception omitted: it was already shown, or there are too many to show]\n"
    parts = (_format_cause, _stack, _last_lines, _members)
    return "".join(_safe_text(partial(part, exc, budget), "this part of the traceback") for part in parts)


def _format_cause(exc: BaseException, budget: _Budget) -> str:
    if exc.__cause__ is not None:
        return _report(exc.__cause__, budget) + "\nThe exception above is the direct cause of the one below:\n\n"
    if exc.__context__ is not None and not exc.__suppress_context__:
        return (
            _report(exc.__context__, budget)
            + "\nThe exception above was being handled when the one below was raised:\n\n"
        )
    return ""


def _stack(exc: BaseException, budget: _Budget) -> str:
    if exc.__traceback__ is None:
        return ""
    return TRACEBACK + "".join(_frames(exc.__traceback__))


def _frames(stack: TracebackType) -> list[str]:
    count = sum(1 for _ in walk_tb(stack))
    left_out = count - OUTER_FRAMES_SHOWN - INNER_FRAMES_SHOWN
    if left_out <= 0:
        return extract_tb(stack).format()
    inner: TracebackType | None = stack
    for _ in range(count - INNER_FRAMES_SHOWN):
        inner = inner and inner.tb_next
    outer = extract_tb(stack, limit=OUTER_FRAMES_SHOWN)
    return [*outer.format(), f"  [... {left_out} frames left out ...]\n", *extract_tb(inner).format()]


def _last_lines(exc: BaseException, budget: _Budget) -> str:
    message = clean_text(_message(exc), max_bytes=budget.message_bytes)
    lines = [f"{_class_path(exc).removeprefix('builtins.')}: {message}".removesuffix(": ")]
    for note in islice(getattr(exc, "__notes__", ()), NOTES_SHOWN):
        lines.append(clean_text(str(note), max_bytes=budget.message_bytes))
    return "\n".join(lines) + "\n"


def _members(exc: BaseException, budget: _Budget) -> str:
    if not isinstance(exc, BaseExceptionGroup):
        return ""
    members = list(exc.exceptions)
    shown = [
        f"--- {number} of {len(members)}:\n{_report(member, budget)}"
        for number, member in enumerate(members[: budget.left], 1)
    ]
    return indent("".join(shown), "  ") + ("" if len(shown) == len(members) else "  [more members left out]\n")


def _fingerprint(exc: BaseException, class_path: str) -> str:
    # Without a traceback, the location is a placeholder text.
    location = _safe_text(lambda: _error_location(exc.__traceback__), "the place")
    return blake2b(f"{class_path}|{location}".encode("utf-8", "replace"), digest_size=8).hexdigest()


def _error_location(stack: TracebackType | None) -> str:
    frames = [frame for frame, _ in walk_tb(stack)]
    in_project = [frame for frame in frames if not _is_library(frame.f_code.co_filename)]
    innermost = (in_project or frames)[-1]
    function = innermost.f_code.co_qualname
    return f"{released_name(str(innermost.f_globals.get('__name__')), function)}:{function}"


@lru_cache(maxsize=1024)
def _is_library(filename: str) -> bool:
    return filename.startswith(_LIBRARIES) or "site-packages" in filename or "dist-packages" in filename
