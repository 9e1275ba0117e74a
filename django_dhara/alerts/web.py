"""Sends requests to a webhook or a heartbeat URL. These URLs are secrets, so errors do not quote them."""

from __future__ import annotations

import re
from base64 import b64encode
from contextvars import Context
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from time import time
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote, unquote, unquote_to_bytes, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from django_dhara import __version__
from django_dhara.humanize import escape_invisible

TIMEOUT_SECONDS = 10
#: The number of characters of a refusal that an error quotes.
MAX_REASON_LENGTH = 300
#: A longer `Retry-After` is shortened to this, so that a mistaken one cannot silence the alerts.
MAX_RETRY_AFTER_SECONDS = 3600.0


class Refused(OSError):
    """The status of the response is not 2xx. `retry_after` is the number of seconds that it asks to wait, or 0."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class _NoRedirects(HTTPRedirectHandler):
    """Treats a redirect as an error. urllib would drop the body, and a login page would count as a success."""

    def redirect_request(self, *args: Any, **kwargs: Any) -> None:
        return None


def request(url: str, body: bytes | None = None) -> None:
    """POST a JSON body, or GET the URL if there is none.

    Raises:
        OSError: there was no response, or its status is not 2xx.
    """
    parts, headers = urlsplit(url), {"User-Agent": f"django-dhara/{__version__}"}
    credentials, _, host = parts.netloc.rpartition("@")
    if credentials:
        headers["Authorization"] = f"Basic {b64encode(unquote_to_bytes(credentials)).decode()}"
    if body is not None:
        headers["Content-Type"] = "application/json"
    path, query = (quote(part, safe="%/:=&?+@,;") for part in (parts.path, parts.query))
    address = parts._replace(netloc=host, path=path, query=query).geturl()
    prepared = Request(address, body, headers)  # noqa: S310 - the settings allow only HTTP
    try:
        # Sentry records each URL in the current context, and sends it with the next error. This context is discarded.
        Context().run(build_opener(_NoRedirects).open, prepared, timeout=TIMEOUT_SECONDS).close()
    except HTTPError as error:
        with error:
            reason = _read_reason(error, [path, query, credentials, headers.get("Authorization", "")])
        message = f"{host} answered with status {error.code}" + (reason and f": {reason}")
        raise Refused(message, _parse_retry_after(error.headers.get("Retry-After", "").strip())) from None


def _read_reason(response: HTTPError, secrets: list[str]) -> str:
    """Return the start of the body as one line. An error page may repeat the URL, so its parts are removed."""
    try:
        text = unquote(response.read(20_000).decode(errors="replace"))
    except (OSError, HTTPException) as error:
        return f"its body could not be read ({type(error).__name__})"
    words = {word for secret in secrets for word in re.split(r"[/&=: ]", unquote(secret)) if word}
    for word in sorted(words, key=len, reverse=True):
        text = re.sub(re.escape(word) if len(word) > 8 else rf"(?<!\w){re.escape(word)}(?!\w)", "…", text)
    return escape_invisible(" ".join(text.split())[:MAX_REASON_LENGTH])


def _parse_retry_after(value: str) -> float:
    """Return the seconds to wait. The header is a number or a date; if it is neither, the usual pauses apply."""
    try:
        is_number = re.fullmatch(r"\d+(\.\d+)?", value)
        seconds = float(value) if is_number else parsedate_to_datetime(value).timestamp() - time()
    except (ValueError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), MAX_RETRY_AFTER_SECONDS)
