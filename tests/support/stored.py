"""Turns rows into those of earlier table formats."""

import json

from django.db import connection

TYPED_MARK = "This task has typed arguments, which need a newer django_dhara."


def mark_typed_payloads():
    """In table formats 3 to 6, a payload with type notes also has a message under "ended"."""
    with connection.cursor() as cursor:
        for table in "dhara_task", "dhara_schedule", "dhara_event":
            mark = json.dumps({"ended": TYPED_MARK})
            cursor.execute(f"UPDATE {table} SET payload = payload || %s::jsonb WHERE payload ? 'types'", [mark])
