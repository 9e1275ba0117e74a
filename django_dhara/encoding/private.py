"""The private part of a payload: text that a task needs, but that must never be shown, such as the body of an email.

    {"args": [], "kwargs": {"subject": "Your password"}, "private": "eAHtwQ…"}

The private part is not an argument, so it is hidden from results, signals, searches and `REDACT`, and does not count
toward `MAX_PAYLOAD_BYTES`. It is copied, erased and pruned with the rest of the payload. Code that displays the whole
payload column uses `access.columns.displayed_text()`, which leaves the private part out.
"""

from __future__ import annotations

import json
from dataclasses import replace

from django_dhara.encoding.payload import Encoded

KEY = "private"
#: If this key of a mail task's metadata is true, erasing the task removes the private part, but keeps the arguments.
MAIL_TASKS, KEEPS_ARGUMENTS = "django_dhara.mail.tasks.", "keep_summary"
#: The start of the idempotency key of a message that a task has sent; see `mail/repeats.py`.
MAIL_KEY = "mail "


def add(encoded: Encoded, text: str) -> Encoded:
    """Return a copy of the encoded call with `text` added as its private part."""
    return replace(encoded, text=f'{encoded.text[:-1]},"{KEY}":{json.dumps(text)}}}')


def read(payload: str) -> str | None:
    """Return the private part of a stored payload, or None if there is no private part."""
    text = json.loads(payload).get(KEY)
    return text if isinstance(text, str) else None


def is_in(value: object) -> bool:
    """Return whether a value, such as the parameters of a query, may contain the private part of a payload."""
    return f'"{KEY}":' in str(value)
