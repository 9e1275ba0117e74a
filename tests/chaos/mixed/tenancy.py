"""A stand-in for `django_tenants.utils`, with the functions that Dhara's hook uses.

The library replaces the database backend, which would change how every other feature connects. Like the library, this
module keeps the current schema on the connection object of each thread. It does not set the `search_path`.
"""

import os
import sys
from contextlib import contextmanager
from types import SimpleNamespace

from django.apps import apps
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

PUBLIC = "public"
#: One user has no hook, like a project without tenants.
HAS_HOOK = os.environ.get("CHAOS_ROLE") != "enqueuer 1"


def install():
    sys.modules["django_tenants"] = SimpleNamespace(utils=sys.modules[__name__])
    BaseDatabaseWrapper.schema_name = PUBLIC


def get_tenant_database_alias():
    return "default"


def get_public_schema_name():
    return PUBLIC


def get_tenant_model():
    return apps.get_model("chaos", "Tenant")


def tenant_context(tenant):
    return schema_context(tenant.schema_name)


@contextmanager
def schema_context(name):
    connection = connections["default"]
    before, connection.schema_name = connection.schema_name, name
    try:
        yield
    finally:
        connection.schema_name = before
