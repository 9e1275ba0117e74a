"""Pure functions that encode arguments, results and errors so that PostgreSQL can store them and Python can read them.

`jsonb` explains which values are rejected and which are converted.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from json import JSONDecoder, JSONEncoder
from typing import Any, NamedTuple, NoReturn
from unicodedata import category

from django_dhara.encoding.jsonb import MAX_DEPTH, Walk, compact, expand_floats, fitting, normalised, scalar
from django_dhara.encoding.notes import in_order
from django_dhara.errors import PayloadError, PayloadTypeError

_canonical = JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=True).encode


#: A payload with type notes has this message under "ended". Table formats 3 to 6 recognize the notes by it, and the web
#: processes of 1.2 must not drop them when they change a call during a deploy.
TYPED_MARK = "This task has typed arguments, which need a newer django_dhara."


class Types(NamedTuple):
    """The type notes of a call's arguments, which record their original Python types; see `notes.py`."""

    args: list[Any]
    kwargs: dict[str, Any]


@dataclass(slots=True)
class Encoded:
    """Encoded arguments, both as plain JSON values and as the JSON text that is stored."""

    args: list[Any]
    kwargs: dict[str, Any]
    text: str
    #: The type notes, or None if all arguments are JSON values.
    types: Types | None = None
    #: The arguments with their original types, if there are type notes and the call was encoded in this process.
    values: tuple[list[Any], dict[str, Any]] | None = None
    #: The ids of the tasks whose results are among the arguments, if the call was encoded in this process.
    inputs: tuple[str, ...] = ()

    @property
    def received(self) -> tuple[list[Any], dict[str, Any]]:
        """The arguments as the function will receive them."""
        return self.values or (self.args, self.kwargs)


def encode(args: Sequence[Any], kwargs: Mapping[str, Any], *, max_bytes: int) -> Encoded:
    """Convert arguments that need no type notes to the form in which PostgreSQL returns them.

    Raises:
        PayloadTypeError: JSON has no equivalent for a value's type.
        PayloadTooLarge: the JSON text is larger than `max_bytes`.
        PayloadError: a value cannot be stored or read back (see `jsonb`), two keys have the same text, or the nesting
            exceeds `MAX_DEPTH`. Each message begins with the path of the value, such as `kwargs.order.lines[2]`.
    """
    if (text := encode_scalars(args, kwargs)) and len(text) <= max_bytes:
        return Encoded(list(args), dict(kwargs), text)
    walk = Walk(max_bytes)
    return from_plain(normalised(list(args), "args", walk), normalised(dict(kwargs), "kwargs", walk), max_bytes)


def from_plain(args: list[Any], kwargs: dict[str, Any], max_bytes: int) -> Encoded:
    return Encoded(args, kwargs, fitting(compact({"args": args, "kwargs": kwargs}), "the arguments", max_bytes))


def encode_scalars(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
    """A fast path for the common case in which every argument is a small scalar. Returns None for any other call."""
    texts: list[Any] = [*map(scalar, args)]
    keyword_pairs = (
        [(type(name) is str and scalar(name), scalar(value)) for name, value in kwargs.items()] if kwargs else ()
    )
    if None in texts or (keyword_pairs and not all(map(all, keyword_pairs))):
        return None
    pairs = ",".join([f"{name}:{value}" for name, value in keyword_pairs]) if keyword_pairs else ""
    return f'{{"args":[{",".join(texts)}],"kwargs":{{{pairs}}}}}'


def decode(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Decode a row's arguments, `{"args": [...], "kwargs": {...}}`. The row may have been written by another program.

    Args:
        text: the JSON text, as PostgreSQL prints it.

    Raises:
        PayloadError: the text is not JSON or has the wrong structure, an integer has too many digits for Python, or the
            nesting exceeds `MAX_DEPTH`. No other exception is raised.
    """
    return _decode(text)[:2]


def _decode(text: str) -> tuple[list[Any], dict[str, Any], dict[str, Any]]:
    """Like `decode()`, but also return the whole payload."""
    try:
        row = _loaded(text)
    except RecursionError:
        raise PayloadError(f"the arguments are nested more than {MAX_DEPTH} levels deep") from None
    except (TypeError, ValueError) as error:
        raise PayloadError(f"the arguments cannot be read: {error}") from error
    args, kwargs = _parts(row)
    if len(text) > MAX_DEPTH and is_too_deep(text, [args, kwargs]):
        raise PayloadError(f"the arguments are nested more than {MAX_DEPTH} levels deep")
    match row.get("types"):
        case {"order": [*order]} if all(type(position) is int for position in order):
            return args, in_order(kwargs, order), row
    return args, kwargs, row


def followed(text: str) -> str | None:
    """For a task that was enqueued by `@on(task)`, return the id of the triggering task. Otherwise, return None."""
    row = _DECODER.decode(text) if '"ended"' in text else {}
    return None if is_typed(row) else row.get("ended")


def types_of(text: str) -> Types | None:
    """Return the type notes of a valid payload, or None if the payload has no notes.

    Raises:
        PayloadError: the notes are malformed.
    """
    row = _DECODER.decode(text) if '"types"' in text else {}
    return Types(*_parts(row["types"])) if is_typed(row) else None


def is_typed(stored: Any) -> bool:
    """Return whether an already parsed payload contains type notes."""
    return isinstance(stored, dict) and "types" in stored


def without_types(stored: Any) -> Any:
    """Return an already parsed payload without its type notes and its `TYPED_MARK`."""
    return {key: stored[key] for key in stored if key not in ("ended", "types")} if is_typed(stored) else stored


def read(text: str) -> Encoded:
    """Decode a stored payload together with its type notes. Raises PayloadError, as `decode` does."""
    args, kwargs, row = _decode(text)
    return Encoded(args, kwargs, text, Types(*_parts(row["types"])) if "types" in row else None)


def canonical_hash(encoded: Encoded) -> bytes:
    """Hash the arguments to 16 bytes. Calls with equal arguments have equal hashes, whatever the order of keys.

    Arguments are equal if the function receives equal values of the same types. So 1, 1.0 and True differ, as they do
    in JSON. (1, 2) and [1, 2] are equal after normalization. So are 1e16 and 10 ** 16, which table formats 1 to 3
    store alike. The arguments that `decode` reads from the stored row have the same hash.
    """
    text = expand_floats(_canonical({"args": encoded.args, "kwargs": encoded.kwargs}), "")
    return blake2b(text.encode(), digest_size=16).digest()


def encode_value(value: object, name: str, *, max_bytes: int, needs_text_keys: bool = False) -> str:
    """Encode one value, such as a checkpoint or progress, as JSON text by the rules of `encode`.

    Args:
        value: any object that JSON can hold.
        name: the name of the value, used as the start of the path in error messages.
        max_bytes: the maximum size of the JSON text, in bytes.
        needs_text_keys: refuse keys that would become strings.

    Raises:
        PayloadError: as in `encode`.
    """
    return fitting(compact(normalised(value, name, Walk(max_bytes, needs_text_keys=needs_text_keys))), name, max_bytes)


#: The metadata keys that are reserved for the trace context, a schedule's slot, and `stored_options`.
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
        for index, character in enumerate(text):
            if description := {"Cc": "a control character", "Cs": "a lone surrogate"}.get(category(character)):
                raise PayloadError(f"{name} has {description} ({character!a}) at index {index}")
    return text


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_DECODER = JSONDecoder(parse_constant=_refuse_constant)


def _loaded(text: str) -> Any:
    """Parse JSON. Try `raw_decode` first, because `decode` spends half its time skipping whitespace on short values."""
    value, end = _DECODER.raw_decode(text) if text[:1] == "{" else (None, -1)
    return value if end == len(text) else _DECODER.decode(text)


def _parts(row: Any) -> tuple[list[Any], dict[str, Any]]:
    if type(row) is not dict:
        raise PayloadError(f"the arguments must be a JSON object, not {_json_type_name(row)}")
    args, kwargs = row.get("args"), row.get("kwargs")
    if type(args) is not list:
        raise PayloadError(f"args must be a list, not {_json_type_name(args)}")
    if type(kwargs) is not dict:
        raise PayloadError(f"kwargs must be an object, not {_json_type_name(kwargs)}")
    return args, kwargs


def _json_type_name(value: object) -> str:
    names = {list: "a list", dict: "an object", str: "a string", bool: "a boolean", type(None): "null or missing"}
    return names.get(type(value), "a number")


def is_too_deep(text: str, values: list[Any]) -> bool:
    """Return whether any of the values that were parsed from this JSON text is nested more than `MAX_DEPTH` deep."""
    if text.count("[") + text.count("{") <= MAX_DEPTH:  # much faster than measuring the depth
        return False
    for _ in range(MAX_DEPTH):
        values = [
            item
            for each in values
            if type(each) in (list, dict)
            for item in (each.values() if type(each) is dict else each)
        ]
    return any(type(each) in (list, dict) for each in values)
