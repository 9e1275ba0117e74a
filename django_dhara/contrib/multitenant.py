"""A hook for django-multitenant. It is loaded by itself; see `hooks.active()`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, router
from django.db.models import Model, QuerySet
from django_multitenant import settings as library_settings
from django_multitenant import utils

from django_dhara.errors import Discard, PayloadTypeError
from django_dhara.hooks import Hook
from django_dhara.tasks.hooks import on_sync_thread

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.run.context import Context

__all__ = ["Tenant"]

#: The metadata key for the tenant. Its value is None or {"model": label, "pk": text, "database": alias}. The library
#: also accepts several tenants at once, and then "pk" is a list.
KEY = "multitenant"


class Tenant(Hook):
    """Runs each task with the tenant that was current when the task was enqueued."""

    key_scope = KEY

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        values = utils.get_current_tenant_value()
        if not values:
            return {KEY: None}
        current = utils.get_current_tenant()
        tenants: list[Any] = list(current) if isinstance(values, list) else [current]
        if not all(isinstance(each, Model) and each.__class__ is tenants[0].__class__ for each in tenants):
            raise PayloadTypeError(
                f"The current tenant {current!r:.80} cannot be passed to a task. Give set_current_tenant() a model "
                "instance, or a list of instances of one model."
            )
        model, keys = tenants[0].__class__, [str(each.pk) for each in tenants]
        entry = {"model": model._meta.label_lower, "pk": keys if isinstance(values, list) else keys[0]}  # noqa: SLF001
        database = router.db_for_write(model, instance=tenants[0])
        return {KEY: entry if database == DEFAULT_DB_ALIAS else entry | {"database": database}}

    def scope_of(self, metadata: Mapping[str, Any]) -> object:
        entry = metadata.get(KEY)
        return ",".join(sorted(_keys_of(entry))) if entry else None

    @contextmanager
    def around_run(self, context: Context) -> Iterator[None]:
        previous, entry = utils.get_current_tenant(), context.metadata.get(KEY)
        try:
            utils.unset_current_tenant()
            if entry:
                utils.set_current_tenant(_load(entry))
            yield
        finally:
            utils.set_current_tenant(previous)

    def around_async_run(self, context: Context) -> AbstractAsyncContextManager[None]:
        if not library_settings.TENANT_USE_ASGIREF:
            raise ImproperlyConfigured(
                "All async tasks run on one thread, where django-multitenant would give them each other's tenants. "
                "Set TENANT_USE_ASGIREF = True."
            )
        return on_sync_thread(self.around_run(context))


def _keys_of(entry: Mapping[str, Any]) -> list[str]:
    return entry["pk"] if isinstance(entry["pk"], list) else [entry["pk"]]


def _load(entry: Mapping[str, Any]) -> Model | list[Model]:
    """Load the tenant. Without one, the function's queries would reach the rows of all tenants."""
    rows: QuerySet[Model] = QuerySet(apps.get_model(entry["model"]), using=entry.get("database", DEFAULT_DB_ALIAS))
    found = {str(each.pk): each for each in rows.filter(pk__in=_keys_of(entry))}
    try:
        tenants = [found[key] for key in _keys_of(entry)]
    except KeyError as error:
        raise Discard(f"There is no tenant {entry['model']} with the key {error}. It may have been deleted.") from None
    return tenants if isinstance(entry["pk"], list) else tenants[0]
