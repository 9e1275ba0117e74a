"""No table accepts a time that Python cannot read, because every page that shows such a row would fail."""

import pytest
from django.apps import apps
from django.db import connection, models

pytestmark = pytest.mark.versions

COLUMNS = [
    (model._meta.db_table, field.column)
    for model in apps.get_app_config("dhara").get_models()
    for field in model._meta.local_fields
    if isinstance(field, models.DateTimeField)
]
CHECKS = """
SELECT pg_get_expr(conbin, conrelid) FROM pg_constraint WHERE conrelid = %s::regclass AND contype = 'c' AND convalidated
"""


def is_refused(table, column, value):
    """Whether a CHECK fails for a row that has this value and is otherwise empty."""
    with connection.cursor() as cursor:
        conditions = " AND ".join(f"({each})" for (each,) in cursor.execute(CHECKS, [table]).fetchall()) or "true"
        row = f"jsonb_populate_record(NULL::{table}, jsonb_build_object(%s::text, %s::text))"
        return cursor.execute(f"SELECT ({conditions}) IS FALSE FROM {row}", [column, value]).fetchone()[0]


@pytest.mark.parametrize(("table", "column"), COLUMNS)
def test_every_time_column_refuses_what_python_cannot_read(db, table, column):
    assert not is_refused(table, column, "2030-01-01")
    for value in ("infinity", "-infinity", "10000-01-01", "0001-01-01 BC"):
        assert is_refused(table, column, value), value
