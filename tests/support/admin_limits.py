"""The admin's pages of limits."""

from contextlib import contextmanager

from django.contrib.admin.utils import quote
from django.db import transaction

from tests.support.limits import here

LIST = "/admin/dhara/limit/"


def page_of(limit, verb="change"):
    return f"{LIST}{quote(f'default:{limit}')}/{verb}/"


@contextmanager
def before_limits():
    """The database before the migration that adds limits and links."""
    with transaction.atomic():
        for table in ("limit", "limit_key", "override", "link", "sweep"):
            here(f"ALTER TABLE dhara_{table} RENAME TO later_{table}", {})
        yield
        transaction.set_rollback(True)
