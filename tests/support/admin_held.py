"""Redaction and old tables, for the tests of held tasks."""

from django.db import connection

from django_dhara.models.tasks import NEW_COLUMNS

REDACTED = {"REDACT": f"{__name__}.redact"}


def use_old_tables():
    """Revert to the schema without limits and links, until the test's transaction is rolled back."""
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE dhara_link, dhara_sweep, dhara_limit, dhara_limit_key, dhara_override")
        cursor.execute(f"ALTER TABLE dhara_task {', '.join(f'DROP {name}' for name in NEW_COLUMNS)}")
