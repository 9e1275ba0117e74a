"""Runs a part of a test as a role that was not granted one of the tables."""

from contextlib import contextmanager
from uuid import uuid4

from django.db import connection, transaction


@contextmanager
def without_privileges(table):
    """All changes that are made in the block are rolled back."""
    role = f"dhara_{uuid4().hex}"
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        cursor.execute(f"REVOKE ALL ON {table} FROM {role}; SET LOCAL ROLE {role}")
        yield
        transaction.set_rollback(True)
