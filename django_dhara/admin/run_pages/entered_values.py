"""Gives the times in an argument from a form a time zone, and checks its model instances, at any depth."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import fields
from datetime import datetime
from typing import Any

from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import router
from django.db.models import Model
from django.utils.translation import gettext as _

from django_dhara.database.sql import chunks
from django_dhara.encoding.restore import BATCH
from django_dhara.encoding.typed import kind_of, pydantic_fields
from django_dhara.encoding.user_text import make_aware


def complete(value: Any, previous: Any) -> Any:
    """Return the value with aware times, unless `previous` has only naive ones. The value may be changed in place."""
    old_times: list[datetime] = []
    keys: dict[type[Model], list[Any]] = defaultdict(list)

    def note(part: Any) -> Any:
        if isinstance(part, datetime):
            old_times.append(part)
        return part

    def visit(part: Any) -> Any:
        if isinstance(part, Model):
            keys[type(part)].append(part.pk)
        return make_aware(part) if _is_naive(part) and needs_zone else part

    _map_parts(previous, note)
    needs_zone = settings.USE_TZ and (isinstance(value, datetime) or {*map(_is_naive, old_times)} != {True})
    value = _map_parts(value, visit)
    for model, own_keys in keys.items():
        for chunk in chunks(own_keys, BATCH):
            _check_rows(model, chunk)
    return value


def _is_naive(value: object) -> bool:
    return isinstance(value, datetime) and value.tzinfo is None


def _map_parts(value: Any, visit: Callable[[Any], Any]) -> Any:
    cls = type(value)
    if cls is dict:
        return {_map_parts(key, visit): _map_parts(item, visit) for key, item in value.items()}
    if cls in (list, tuple, set, frozenset) or kind_of(cls) == "namedtuple":
        return getattr(cls, "_make", cls)(_map_parts(item, visit) for item in value)
    for name in _entered_fields(value):
        if "NaiveDatetime" not in repr(pydantic_fields(cls).get(name)):
            object.__setattr__(value, name, _map_parts(getattr(value, name), visit))
    return visit(value)


def _entered_fields(value: Any) -> list[str]:
    """Return the fields of an object, except those that have their default, which other objects may share."""
    if kind_of(type(value)) == "dataclass":
        return [each.name for each in fields(value) if getattr(value, each.name, each.default) != each.default]
    return [name for name in pydantic_fields(type(value)) if name in value.model_fields_set]


def _check_rows(model: type[Model], keys: Sequence[Any]) -> None:
    meta = model._meta  # noqa: SLF001 - a documented API
    found = set(meta.base_manager.using(router.db_for_write(model)).filter(pk__in=keys).values_list("pk", flat=True))
    for key in keys:
        if key not in found:
            raise ValidationError(
                _("There is no %(model)s with the id %(id)s.") % {"model": meta.verbose_name, "id": key}
            )
