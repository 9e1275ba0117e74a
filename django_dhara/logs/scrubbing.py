"""Passes the text that a run leaves behind through `DHARA["SCRUB"]`, before it is stored."""

from __future__ import annotations

from contextvars import ContextVar

from django.conf import settings
from django.utils.module_loading import import_string

#: True while the project's function runs. Anything that it logs or prints is not captured.
is_scrubbing: ContextVar[bool] = ContextVar("dhara_is_scrubbing", default=False)


def scrub(function: str, text: str) -> str:
    """Return the text to store. If the project's function fails, that is a notice, without any part of the text."""
    token = is_scrubbing.set(True)
    try:
        path = getattr(settings, "DHARA", {}).get("SCRUB")
        return str.__str__(import_string(path)(function, text)) if path and text else text
    except Exception as error:  # noqa: BLE001 - the project's function can raise any exception
        return f'(This text was not stored, because DHARA["SCRUB"] failed with {type(error).__name__}.)'
    finally:
        is_scrubbing.reset(token)
