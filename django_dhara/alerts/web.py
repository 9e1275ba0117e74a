"""Sends requests to a webhook or a heartbeat URL. These URLs are secrets, so errors do not quote them."""

from __future__ import annotations

from base64 import b64encode
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote, unquote_to_bytes, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from django_dhara import __version__

TIMEOUT_SECONDS = 10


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
    try:
        build_opener(_NoRedirects).open(Request(address, body, headers), timeout=TIMEOUT_SECONDS).close()  # noqa: S310 - the settings allow only HTTP
    except HTTPError as error:
        error.close()
        raise OSError(f"{host} answered with status {error.code}") from None
