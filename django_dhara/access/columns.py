"""Reads JSON columns as text for display, leaving out type information, internal options and a payload's private part.

The type information is not useful to display, and it can contain dictionary keys that `REDACT` is supposed to hide. It
is removed in SQL, so that Python does not have to parse the JSON and the text can safely be truncated.
"""

from __future__ import annotations

from django.db.models import Func, TextField
from django.db.models.functions import Cast

from django_dhara.encoding import private
from django_dhara.encoding.payload import OPTIONS_KEY

_OPTIONS = f"%(expressions)s -> '{OPTIONS_KEY}'"
#: The options that are shown as metadata. The others are internal, or have their own fields in the admin and the API.
_SHOWN_OPTIONS = f"""jsonb_strip_nulls(jsonb_build_object(
    'max_lost', {_OPTIONS} -> 'max_lost', 'soft_timeout', {_OPTIONS} -> 'soft_timeout'))"""
_WITHOUT_NOTES = {
    # Type notes come with a message under "ended".
    "payload": f"""CASE WHEN jsonb_typeof(%(expressions)s) <> 'object' THEN %(expressions)s
        WHEN %(expressions)s ? 'types' THEN %(expressions)s - 'ended' - 'types' - '{private.KEY}'
        ELSE %(expressions)s - '{private.KEY}' END""",
    "metadata": f"""CASE WHEN jsonb_typeof({_OPTIONS}) IS DISTINCT FROM 'object' THEN %(expressions)s
        WHEN {_SHOWN_OPTIONS} <> '{{}}' THEN %(expressions)s || jsonb_build_object('{OPTIONS_KEY}', {_SHOWN_OPTIONS})
        ELSE nullif(%(expressions)s - '{OPTIONS_KEY}', '{{}}') END""",
}


def displayed_text(column: str) -> Cast:
    """Return a query expression that selects a JSON column of a task, schedule or event as text for display."""
    template = _WITHOUT_NOTES.get(column)
    return Cast(Func(column, template=template) if template else column, TextField())
