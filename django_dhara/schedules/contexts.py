"""The context of the code that sets a schedule, such as its tenant and language.

It is stored in the `options` column, under two keys:

- `CONTEXT` has the metadata from the hooks, which each of the schedule's tasks gets.
- `SCOPE` has the suffix that keeps the name apart from those of other scopes. It is empty outside of any tenant.

A schedule without `SCOPE` belongs to no scope, so callers in any scope find it. Schedules in code and imported ones are
like that, and so are rows of table formats 1 to 6 and rows from before a hook had a `key_scope`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django.db.models import F, Q, QuerySet
from django.db.models.functions import Now

from django_dhara import locales
from django_dhara.compat import DjangoTask
from django_dhara.conf import Options
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.encoding import payload
from django_dhara.errors import ScheduleError
from django_dhara.results import missing_task
from django_dhara.schedules.define import CONTEXT, MAX_METADATA_BYTES, SCOPE, Definition
from django_dhara.tasks import hooks, scopes
from django_dhara.tasks.backends import Backend

if TYPE_CHECKING:
    from django_dhara import models

_HAS_SCOPE = Q(options__has_key=SCOPE)


def of_caller(task: DjangoTask, options: Options) -> dict[str, Any]:
    """Return the context for a schedule of this task that is set here and now."""
    collected = dict(hooks.collect_metadata(task, hooks.active(options), scopes.warn_of_missing_entry) or {})
    own = getattr(task, "metadata", None) or {}
    if locale := collected.pop(locales.KEY, None):  # `migrate` turns translations off, which must not last for good
        locale = {name: value for name, value in locale.items() if value}
        collected |= {locales.KEY: locale} if locale else {}
    context: dict[str, Any] = {}
    if entries := {name: value for name, value in collected.items() if name not in own}:
        context[CONTEXT] = json.loads(payload.encode_metadata(entries, max_bytes=MAX_METADATA_BYTES))
    if scope := _caller_scope(options):
        context[SCOPE] = scope.suffix
    return context


def of_schedule(stored_options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the context from a schedule's `options` column."""
    return {key: stored_options[key] for key in (CONTEXT, SCOPE) if key in stored_options}


def add(definition: Definition, context: Mapping[str, Any]) -> Definition:
    """Return the definition with this context, and with the name that it has in the context's scope."""
    options = json.dumps(json.loads(definition.options) | context, sort_keys=True)
    return definition._replace(name=add_to_name(definition.name, context), options=options)


def add_to_name(name: str, context: Mapping[str, Any]) -> str:
    suffix: str = context.get(SCOPE, "")
    return name.removesuffix(suffix) + suffix


def given_name(row: models.Schedule) -> str:
    """Return a schedule's name as its caller has given it."""
    return row.name.removesuffix(str(row.options.get(SCOPE, ""))) if isinstance(row.options, dict) else row.name


def find(backend: Backend, name: str) -> QuerySet[models.Schedule]:
    """Return a queryset for the schedule that the caller means by this name."""
    return _schedules(backend).filter(name=stored_name(backend, name))


def stored_name(backend: Backend, name: str) -> str:
    """Return the name under which the caller's schedule is stored, or would be stored."""
    scope = _caller_scope(backend.settings)
    if not (scope and scope.entries):
        return name
    scoped_name = add_to_name(name, {SCOPE: scope.suffix})
    rows = _schedules(backend).filter(Q(name=scoped_name) | (Q(name=name) & ~_HAS_SCOPE))
    with explain_setup_errors(rows.db):
        metadata = dict(rows.values_list("name", "options__metadata"))
    if scoped_name in metadata or name not in metadata:
        return scoped_name
    owner = scopes.read_scope(metadata[name], scope.paths)  # `using(metadata=...)` may have named a tenant
    return scoped_name if owner and owner.entries and owner != scope else name


def visible_to_caller(options: Options) -> Q:
    """Return a filter for the schedules that the caller can name. Outside of any tenant, those are all of them."""
    scope = _caller_scope(options)
    return ~_HAS_SCOPE | Q(**{f"options__{SCOPE}": scope.suffix}) if scope and scope.entries else Q()


def adopt(backend: Backend, definition: Definition, context: Mapping[str, Any]) -> Definition:
    """Like `add()`, but also move a schedule with this name and no scope into the caller's. Use a transaction.

    Raises:
        ScheduleError: the name belongs to a schedule of another scope.
    """
    scoped, rows = add(definition, context), _schedules(backend)
    if SCOPE not in context:
        return scoped
    if stored_name(backend, definition.name) != scoped.name:
        # If two tenants do this at once, the second waits for the first, and then finds that the name has changed.
        older = rows.filter(~_HAS_SCOPE, name=definition.name)
        older.filter(source=definition.source).update(name=scoped.name, revision=F("revision") + 1, changed_at=Now())
        if older.exists():
            return definition  # it has another source, so `define()` refuses it
    with explain_setup_errors(rows.db):
        if rows.filter(_HAS_SCOPE, name=scoped.name).exclude(**{f"options__{SCOPE}": context[SCOPE]}).exists():
            raise ScheduleError(f"the schedule {scoped.name!r} belongs to another tenant: set it as that tenant.")
    return scoped


def _caller_scope(options: Options) -> scopes.Scope | None:
    """The hooks get a placeholder for the task, so that `set()` and `remove()`, which has no task, always agree."""
    paths = tuple(path for path in hooks.active(options) if hooks.load(path).key_scope)
    return scopes.read_scope(hooks.collect_metadata(missing_task("schedule"), paths), paths) if paths else None


def _schedules(backend: Backend) -> QuerySet[models.Schedule]:
    from django_dhara.models import Schedule

    return Schedule.objects.using(backend.settings.database).filter(backend=backend.alias)
