"""Checks the model instances in the arguments that a user has entered, at any depth."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from typing import Any, NamedTuple

from django.core.exceptions import ValidationError
from django.db import connections, router
from django.db.models import Model
from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_dhara.access.starts import model_admins
from django_dhara.access.stored_call import InvalidEdit, StoredCall
from django_dhara.database.sql import chunks
from django_dhara.encoding.classes import kind_of, pydantic_fields
from django_dhara.encoding.restore import BATCH


class Chooser(NamedTuple):
    """A user who enters arguments, and the admin site of the form, if there is one."""

    request: HttpRequest
    site: Any = None


def check_rows(value: Any, chooser: Chooser | None = None, stored: StoredCall | None = None) -> None:
    """Raise `ValidationError` if a row does not exist. A row that its admin hides from the user gets the same error.

    Args:
        stored: the call that is being edited. The user may keep the rows that it shows.
    """
    if not (entered := _keys_by_model(value)):
        return
    kept = _keys_by_model(_shown_arguments(stored) if stored else None)
    for model, keys in entered.items():
        meta, kept_keys = model._meta, {*kept[model]}  # noqa: SLF001 - a documented API
        if not has_table(model):
            if {*keys} <= kept_keys:
                continue
            message = _("Each tenant has its own %s. Use the tenant's admin to choose one.")
            raise ValidationError(message % meta.verbose_name_plural)
        for chunk in chunks(keys, BATCH):
            rows = meta.base_manager.using(router.db_for_write(model)).filter(pk__in=chunk)
            found = set(rows.values_list("pk", flat=True))
            if chooser and (new_keys := {*chunk} - kept_keys):
                found -= _hidden_keys(chooser, model, new_keys)
            if missing := [key for key in chunk if key not in found]:
                message = _("There is no %(model)s with the id %(id)s.")
                raise ValidationError(message % {"model": meta.verbose_name, "id": missing[0]})


def has_table(model: type[Model]) -> bool:
    """Return False if the model belongs to the tenants of django-tenants, and none of them is active."""
    connection = connections[router.db_for_write(model)]
    if not hasattr(connection, "schema_name"):
        return True
    with connection.cursor() as cursor:
        cursor.execute("SELECT to_regclass(%s)", [connection.ops.quote_name(model._meta.db_table)])  # noqa: SLF001
        return cursor.fetchone()[0] is not None


def _shown_arguments(stored: StoredCall) -> list[Any]:
    values = []
    for name, argument in stored.arguments.items():
        if not argument.is_redacted:
            with suppress(InvalidEdit):  # the stored value no longer fits its parameter
                values.append(stored.restore(name))
    return values


def _hidden_keys(chooser: Chooser, model: type[Model], keys: set[Any]) -> set[Any]:
    """Return the keys that the model's admin hides. A proxy or a child without an admin has that of its parent."""
    request, hidden = chooser.request, set()
    for page in next(filter(None, (model_admins(cls, chooser.site) for cls in model.__mro__)), []):
        if not page.has_view_or_change_permission(request):
            raise ValidationError(_("You need permission to view %s to choose one.") % page.opts.verbose_name_plural)
        rows = page.get_queryset(request).filter(pk__in=keys)
        hidden |= keys - {row.pk for row in rows if page.has_view_or_change_permission(request, row)}
    return hidden


def _keys_by_model(value: Any) -> dict[type[Model], list[Any]]:
    keys: dict[type[Model], list[Any]] = defaultdict(list)

    def note(part: Any) -> Any:
        if isinstance(part, Model):
            keys[type(part)].append(part.pk)
        return part

    map_parts(value, note)
    return keys


def map_parts(value: Any, visit: Callable[[Any], Any]) -> Any:
    """Replace each part of a value with the result of `visit`. Objects are changed in place."""
    cls = type(value)
    if cls is dict:
        return {map_parts(key, visit): map_parts(item, visit) for key, item in value.items()}
    if cls in (list, tuple, set, frozenset) or kind_of(cls) == "namedtuple":
        return getattr(cls, "_make", cls)(map_parts(item, visit) for item in value)
    for name in _entered_fields(value):
        if "NaiveDatetime" not in repr(pydantic_fields(cls).get(name)):
            object.__setattr__(value, name, map_parts(getattr(value, name), visit))
    return visit(value)


def _entered_fields(value: Any) -> list[str]:
    """Return the fields of an object, except those that have their default, which other objects may share."""
    if kind_of(type(value)) == "dataclass":
        return [each.name for each in fields(value) if getattr(value, each.name, each.default) != each.default]
    return [name for name in pydantic_fields(type(value)) if name in value.model_fields_set]
