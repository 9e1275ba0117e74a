"""The format of *type notes*, which record what is lost when a value is stored as plain JSON.

The plain value can be searched and redacted like any other. Its note is stored beside it. `typed.py` writes notes, and
`restore.py` reads them. A note has one of these forms:

    null                                   the plain value needs no conversion
    "uuid"                                 also "date", "time", "datetime", "timedelta", "decimal", "path", "-0.0"
    "float"                                NaN or an infinity, as text
    "utf8", "bytes"                        bytes as text, or in Base64
    ["datetime", "Europe/Berlin"]          also "time"; the name of the time zone
    ["list", note, note, ...]              also "tuple", "set", "frozenset"; a single note applies to all items
    ["dict", values, keys, order]          `values` and `keys` are objects with a note for each key, or one note for all
                                           keys; `order` is optional, see `order_of()`
    ["mostly", note, {key: note}]          a single note of a list or dict, with exceptions by position or key
    ["json", note]                         a key that is not text, and is stored as JSON text
    ["enum", class, note, record]          the plain value is the member's value
    ["member", class]                      the plain value is the name of an enum member whose value cannot be stored
    ["dataclass", class, {field: note}, record]                      also "namedtuple"
    ["pydantic", class, {field: note}, unset fields, record, extra fields]
    "validate", ["validate", note]         a pydantic field whose value pydantic converts itself, such as a URL
    ["model", label, database]             the plain value is the primary key; null is the default database
    ["OrderedDict", note]                  made from the inner note's value; also "Counter", "MultiValueDict",
                                           "QueryDict", "frozendict" and "bytearray"
    ["deque", note, maxlen]
    ["fold", note], ["tzname", note, name] a datetime or a time with `fold=1`, or with a fixed offset that has a name
    ["classes", note, [record, ...]]       around a whole value, or a collected one; see `records.py`
    ["schema", note, name]                 around a result whose instances are in a schema of django-tenants

`class` is the name of a class in the annotation, and `record` is a position in the list of records. Table formats 3 to
6 have no records. Notes are stored in the database, so new forms may be added, but existing ones must not change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from typing import Any, TypeAlias

Note: TypeAlias = Any

#: A prefix for the class name in a note, added if the annotation allowed several classes of the same kind. Only then
#: does the name become part of a unique key.
ONE_OF_SEVERAL = "|"
#: The key of the placeholder `{"result of": id}`, which represents another task's result in stored arguments.
MARK = "result of"
#: The kinds of notes that turn a dict, a list or bytes into another container.
CONTAINERS = ("OrderedDict", "Counter", "frozendict", "MultiValueDict", "QueryDict", "bytearray", "deque")
#: The only words in a note that records nothing but the order of keys.
ORDER_WORDS = ("dict", "list", "mostly")


def for_list(kind: str, notes: dict[int, Note], count: int, *, may_shorten: bool) -> Note:
    """Return the note of a collection with `count` items, given the notes of those items that have one."""
    if not notes:
        return None if kind == "list" else [kind, None] if count else [kind]
    if _is_uniform(notes.values(), count):
        return [kind, notes[0]]
    each = [*map(notes.get, range(count))]
    shortened = may_shorten and _mostly([*map(str, range(count))], each)
    return [kind, shortened] if shortened else [kind, *each]


def for_keys(notes: dict[str, Note], names: Collection[str], *, may_shorten: bool) -> Note:
    """Return the notes of a dict's keys or values in their shortest form, given those that are not None."""
    if not notes or _is_uniform(notes.values(), len(names)):
        return next(iter(notes.values()), None)
    is_dense = may_shorten and 2 * len(notes) > len(names)
    return (is_dense and _mostly([*names], [*map(notes.get, names)])) or notes


def _is_uniform(notes: Collection[Note], count: int) -> bool:
    first = next(iter(notes))
    return len(notes) == count and [*notes].count(first) == count


def _mostly(keys: list[str], notes: list[Note]) -> Note:
    """Return the most common note with its exceptions, or None if that would not be shorter."""
    if len(notes) < 4:
        return None
    texts = [*map(repr, notes)]
    [(text, count)] = Counter(texts).most_common(1)
    if 2 * count <= len(notes):
        return None
    common = notes[texts.index(text)]
    return ["mostly", common, {key: note for key, note in zip(keys, notes, strict=True) if note != common}]


def note_at(notes: Any, key: str) -> Note:
    """Return the note for one key, given the result of `for_keys()`."""
    if isinstance(notes, list) and notes[0] == "mostly":
        return notes[2].get(key, notes[1])
    return notes.get(key) if isinstance(notes, dict) else notes


def order_of(names: Collection[str]) -> list[int] | None:
    """Return the position at which jsonb stores each key, or None if it keeps their order.

    Positions are shorter than names, and equal for all dicts of one shape.
    """
    return (_order if len(names) > _MAX_CACHED_KEYS else _cached_order)(tuple(names))


def _order(names: tuple[str, ...]) -> list[int] | None:
    stored = sorted(names, key=jsonb_position)
    if stored == [*names]:
        return None
    positions = {name: position for position, name in enumerate(stored)}
    return [positions[name] for name in names]


def in_order(plain: dict[str, Any], order: Sequence[int] | None) -> dict[str, Any]:
    """Return a copy with the keys in the order of `order_of()`, unless another program has added or removed some."""
    if not order:
        return dict(plain)
    names = (_names if len(plain) > _MAX_CACHED_KEYS else _cached_names)(tuple(plain), tuple(order))
    return {name: plain[name] for name in names}


def _names(names: tuple[str, ...], order: tuple[int, ...]) -> Sequence[str]:
    stored = sorted(names, key=jsonb_position)
    return [stored[position] for position in order] if sorted(order) == [*range(len(names))] else names


_MAX_CACHED_KEYS = 100
_cached_order, _cached_names = lru_cache(maxsize=256)(_order), lru_cache(maxsize=256)(_names)


def jsonb_position(name: str) -> tuple[int, str]:
    """The key by which jsonb sorts the keys of an object."""
    return len(name.encode()), name


def parts_of(note: Note) -> Iterator[Any]:
    """Yield a note and everything in it, except for records. Notes can be nested too deeply for recursion."""
    stack = [note]
    while stack:
        yield (part := stack.pop())
        if isinstance(part, (list, tuple)) and not (part and type(part[0]) is int):  # an order can be long
            stack += part[1:2] if part and part[0] == "classes" else reversed(part)
        elif isinstance(part, dict):
            stack += [part[key] for key in sorted(part, reverse=True)]


def has_types(note: Note) -> bool:
    """Return whether a note records more than the order of keys."""
    return any(type(part) is str and part not in ORDER_WORDS for part in parts_of(note))


def models_in(note: Note) -> Iterator[tuple[str, str | None]]:
    """Yield the label and the database of each model in a note."""
    for part in parts_of(note):
        match part:
            case ["model", str(label), str() | None as database]:
                yield label.removeprefix(ONE_OF_SEVERAL), database


def ambiguous_classes(note: Note) -> list[str]:
    """Return the class names in a note that cannot be inferred from the plain value and the annotation alone."""
    return [part for part in parts_of(note) if isinstance(part, str) and part.startswith(ONE_OF_SEVERAL)]


def outline(note: Note) -> Note:
    """Return a note without the details that someone who edits the plain value need not repeat."""
    match note:
        case ["classes" | "fold" | "tzname" | "datetime" | "validate" as kind, inner, *_]:
            return kind if kind in ("datetime", "validate") else outline(inner)
        case ["enum" | "dataclass" | "namedtuple" | "pydantic" as kind, name, inner, *_]:
            return [kind, name, outline(inner)]
        case ["list" | "tuple" | "dict" as kind, *inner]:
            return _outline_container("dict" if kind == "dict" else "list", inner[:2] if kind == "dict" else inner)
        case ["mostly", common, exceptions]:
            return _outline_container("mostly", [common, *exceptions.values()])
        case dict():
            return {key: inner for key in note if (inner := outline(note[key]))} or None
    return [*map(outline, note)] if isinstance(note, list) else None if note == "-0.0" else note


def _outline_container(kind: str, notes: list[Note]) -> Note:
    inner = [*map(outline, notes)]
    if not any(inner):
        return None
    if kind != "dict" and _is_uniform(inner, len(inner)):
        return inner[0] if kind == "mostly" else [kind, inner[0]]
    return [kind, *inner]
