"""Turns rows into those of earlier table formats."""

from django.db import connection

TYPED_MARK = "This task has typed arguments, which need a newer django_dhara."


def mark_typed_payloads():
    """In table formats 3 to 6, a payload with type notes also has a message under "ended"."""
    with connection.cursor() as cursor:
        for table in "dhara_task", "dhara_schedule", "dhara_event":
            cursor.execute(
                f"UPDATE {table} SET payload = payload || jsonb_build_object('ended', %s::text) WHERE payload ? 'types'",
                [TYPED_MARK],
            )
