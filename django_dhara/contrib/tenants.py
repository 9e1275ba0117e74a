"""A hook for django-tenants. It is loaded by itself; see `hooks.active()`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TYPE_CHECKING, Any

from django.db import connections
from django_tenants import utils

from django_dhara.errors import Discard
from django_dhara.hooks import Hook
from django_dhara.tasks.hooks import TENANT_SCHEMA, on_sync_thread

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.run.context import Context

__all__ = ["Tenant"]

KEY = TENANT_SCHEMA


class Tenant(Hook):
    """Runs each task in the schema of the tenant that was active when the task was enqueued."""

    key_scope = KEY

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        connection: Any = connections[utils.get_tenant_database_alias()]
        return {KEY: connection.schema_name}

    def scope_of(self, metadata: Mapping[str, Any]) -> object:
        schema = metadata.get(KEY)
        return None if schema == utils.get_public_schema_name() else schema

    @contextmanager
    def around_run(self, context: Context) -> Iterator[None]:
        public = utils.get_public_schema_name()
        schema = context.metadata.get(KEY, public)
        with utils.schema_context(public):
            if schema == public:
                yield
                return
            # Without this check, PostgreSQL would skip the missing schema, and use the tables of the public one.
            tenant = utils.get_tenant_model().objects.filter(schema_name=schema).first()
            if tenant is None:
                raise Discard(f"There is no tenant with the schema {schema!r}. It may have been deleted.")
            with utils.tenant_context(tenant):
                yield

    def around_async_run(self, context: Context) -> AbstractAsyncContextManager[None]:
        return on_sync_thread(self.around_run(context))  # each thread has its own connection
