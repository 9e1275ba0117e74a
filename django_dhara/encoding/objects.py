"""Finds the model instances among the arguments of a call.

A task's metadata lists them, as in `"objects": ["shop.order:26"]`, and the index `dhara_task_objects` contains that
list. An index on the payload would make PostgreSQL load every payload whenever a task's state changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Context, Decimal
from functools import cache
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db.models import Model
from django.utils.timezone import get_default_timezone, is_naive, make_aware

from django_dhara.encoding.notes import ONE_OF_SEVERAL, Note
from django_dhara.encoding.payload import Encoded

#: The maximum number of instances by which one task can be found.
MAX_LISTED = 1000


class Reference(NamedTuple):
    """A model instance in a payload."""

    #: The keys and indexes that lead to it, starting with "args" or "kwargs".
    path: tuple[str | int, ...]
    model: type[Model]
    key: str
    database: str | None


def list_objects(encoded: Encoded) -> list[str]:
    """Return the names under which a call's instances are indexed."""
    if not (encoded.types and '"model"' in encoded.text):
        return []
    references = islice(find_references(encoded.args, encoded.kwargs, encoded.types), MAX_LISTED)
    return list(dict.fromkeys(object_name(reference.model, reference.key) for reference in references))


def object_name(model: type[Model], key: object) -> str:
    """Return an instance's name in the index. Proxies and child models have that of the row that they extend."""
    return f"{_label_of(model)}:{normalize_key(model, key)}"


@cache
def _label_of(model: Any) -> str:
    meta = model._meta.concrete_model._meta  # noqa: SLF001
    while meta.pk.remote_field and meta.pk.remote_field.parent_link:
        meta = meta.pk.related_model._meta.concrete_model._meta  # noqa: SLF001
    return str(meta.label_lower)


def normalize_key(model: type[Model], key: object) -> str:
    """Return the same text for all spellings of a primary key. An instance keeps the one that it was created with."""
    with suppress(ValidationError, ArithmeticError, TypeError, ValueError):  # the field cannot hold this key
        match model._meta.pk.to_python(key):  # noqa: SLF001
            case datetime() as moment if settings.USE_TZ:
                aware = make_aware(moment, get_default_timezone()) if is_naive(moment) else moment
                return aware.astimezone(UTC).isoformat()
            case Decimal() as number:
                return str(number.normalize(Context(1000)))
            case UUID() | int() as value:
                return str(value)
    return str(key)


def find_references(args: Sequence[Any], kwargs: dict[str, Any], types: Any) -> Iterator[Reference]:
    """Yield the instances among plain arguments, given the notes of both. Values that do not fit are skipped."""
    for position, (value, note) in enumerate(zip(args, types[0], strict=False)):
        yield from _find(value, note, ("args", position))
    if kwargs:
        yield from _find(kwargs, ["dict", types[1]], ("kwargs",))


def _find(value: Any, note: Note, path: tuple[str | int, ...]) -> Iterator[Reference]:
    match note, value:
        case ["model", str(label), str() | None as database], int() | str():
            with suppress(LookupError, ValueError):  # the model was removed or renamed
                yield Reference(path, apps.get_model(label.removeprefix(ONE_OF_SEVERAL)), str(value), database)
        case ["classes" | "OrderedDict" | "Counter" | "frozendict" | "MultiValueDict" | "deque", inner, *_], _:
            yield from _find(value, inner, path)
        case ["list" | "tuple" | "set" | "frozenset", *notes], list() if any(isinstance(n, list) for n in notes):
            for index, item in enumerate(value if len(notes) == 1 else value[: len(notes)]):
                yield from _find(item, notes[index % len(notes)], (*path, index))
        case ((["dict", notes, *_] | ["dataclass" | "namedtuple" | "pydantic", _, notes, *_]), dict()):
            for key, item in value.items():
                yield from _find(item, notes.get(key) if isinstance(notes, dict) else notes, (*path, key))
