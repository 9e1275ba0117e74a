"""Reads JSON columns as text for display, leaving out type information and the private part of a payload.

The type information is not useful to display, and it can contain dictionary keys that `REDACT` is supposed to hide. It
is removed in SQL, so that Python does not have to parse the JSON and the text can safely be truncated.
"""

from __future__ import annotations

from django.db.models import Func, TextField
from django.db.models.functions import Cast

from django_dhara.encoding import private
from django_dhara.encoding.payload import NEEDS_NEWER_WORKER, OPTIONS_KEY
from django_dhara.encoding.rare_options import RESULT_TYPE

_RESULT_NOTE = f"ARRAY['{OPTIONS_KEY}', '{RESULT_TYPE}']"
_WITHOUT_NOTES = {
    "payload": f"""CASE WHEN %(expressions)s ->> 'ended' = '{NEEDS_NEWER_WORKER}'
        THEN %(expressions)s - 'ended' - 'types' - '{private.KEY}'
        WHEN jsonb_typeof(%(expressions)s) = 'object' THEN %(expressions)s - '{private.KEY}'
        ELSE %(expressions)s END""",
    "metadata": f"""CASE WHEN %(expressions)s #> {_RESULT_NOTE} IS NULL THEN %(expressions)s
        WHEN (%(expressions)s #- {_RESULT_NOTE}) -> '{OPTIONS_KEY}' <> '{{}}' THEN %(expressions)s #- {_RESULT_NOTE}
        ELSE nullif(%(expressions)s - '{OPTIONS_KEY}', '{{}}') END""",
}


def displayed_text(column: str) -> Cast:
    """Return a query expression that selects a JSON column of a task, schedule or event as text for display."""
    template = _WITHOUT_NOTES.get(column)
    return Cast(Func(column, template=template) if template else column, TextField())
