"""Builds and parses the limit keys of a call. `limits/keys.py` defines the terms "key" and "line"."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from django.db.models import Model

from django_dhara.compat import signature
from django_dhara.encoding.calls import restore_call, restore_call_if_possible
from django_dhara.encoding.notes import has_types
from django_dhara.encoding.payload import Types
from django_dhara.encoding.typed import to_plain

if TYPE_CHECKING:
    from django_dhara.tasks.definition import Task
    from django_dhara.tasks.limits import AnyLimit

#: The column `line` is indexed, and PostgreSQL limits an index entry to about 2,700 bytes. A value that is too long is
#: therefore truncated and given a hash as a suffix.
MAX_VALUE_BYTES, MAX_LINE_BYTES = 100, 1200


def make_limit_key(name: str, value: str = "") -> str:
    return f"{name}\t{value}" if value else name


def split_key(key: str) -> tuple[str, str]:
    """Split a key into the limit's name and the `per` value."""
    name, _, value = key.partition("\t")
    return name, value


def split_line(line: str) -> list[str]:
    return line.split("\n")[:-1]


def format_key_value(given: object) -> str:
    """Convert a `per` value to the string used in a key. 7 and "7" produce the same string, and the conversion is
    idempotent."""
    if isinstance(given, Model):
        given = to_plain(given)  # use a model's primary key, because str(instance) can change or be ambiguous
    text = json.dumps(given, sort_keys=True, default=str) if isinstance(given, (list, tuple, dict)) else str(given)
    if not text or not text.isprintable() or text != text.strip():
        text = json.dumps(text)
    data = text.encode()
    if len(data) <= MAX_VALUE_BYTES:
        return text
    return f"{data[: MAX_VALUE_BYTES - 20].decode(errors='ignore')}~{blake2b(data, digest_size=8).hexdigest()}"


def line_of(
    task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], *, before: str = "", types: Types | None = None
) -> str:
    """Return a call's limit keys, as stored in the `line` column. This runs user code if a limit's `per` is a callable.

    Args:
        before: the task's current `line`. If it has keys for limits that this process does not define, those keys are
            kept. Other workers may define those limits, and would just add the keys back.
        types: the stored type information, if the arguments are in their stored form.
    """
    if types and any(callable(limit.per) for limit in task.limits):
        args, kwargs = restore_call(task, list(args), dict(kwargs), types)
    elif types and has_types(types):  # the stored form of a named tuple or of bytes depends on the annotation
        args, kwargs = restore_call_if_possible(task, list(args), dict(kwargs), types)
    keys = {limit.name: make_limit_key(limit.name, _get_per_value(task, limit, args, kwargs)) for limit in task.limits}
    other_keys = [key for key in split_line(before) if split_key(key)[0] not in keys]
    return "".join(f"{key}\n" for key in [*keys.values(), *other_keys])


_signature: Callable[[Any], Any] = lru_cache(maxsize=1000)(signature)


def _get_per_value(task: Task, limit: AnyLimit, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    if limit.per is None:
        return ""
    if callable(limit.per):
        return format_key_value(limit.per(*args, **kwargs))
    bound = _signature(task.func).bind(*[None] * task.takes_context, *args, **kwargs)
    bound.apply_defaults()
    return format_key_value(to_plain(bound.arguments[limit.per]))
