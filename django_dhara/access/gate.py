"""Authorization for `/readyz` and `/metrics`. Access is denied by default.

Health probes and metrics scrapers have no session, and probes must get a response even while the database is down. For
that reason, access can be granted not only by an API token or a user permission, but also by a secret or a list of
networks in the settings.
"""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from typing import Any

from django.db import Error
from django.http import HttpRequest, HttpResponse, JsonResponse

from django_dhara.access import tokens
from django_dhara.conf import project
from django_dhara.models import Token

#: The permission that a logged-in user needs to access `/readyz` and `/metrics`.
PERMISSION = "dhara.view_worker"

_NO_CREDENTIALS = (
    "Send DHARA['OBSERVE_TOKEN'], or an API token with the scope `read`, as `Authorization: Bearer …`. You can "
    "also log in as a user with permission to view workers."
)
_LIMITED_TOKEN = (
    "This token is limited to some queues, but this page covers all queues. Send a token for all queues, or "
    "DHARA['OBSERVE_TOKEN']."
)


def deny_unauthorized(request: HttpRequest, *, whole: bool = False) -> HttpResponse | None:
    """Return an error response if the request is not authorized, else None.

    Args:
        whole: True if the page covers all queues, so that a token limited to some queues is not enough.
    """
    settings = project.read_with_fallbacks()
    if _is_in_networks(request, settings.observe_networks):
        return None
    secret = tokens.get_bearer_secret(request)
    if secret is None:
        return None if _has_permission(request) else _unauthenticated_response()
    if secret.equals(settings.observe_token):
        return None
    token = _find_read_token(secret)
    if token is None:
        return _unauthenticated_response()
    return problem(403, "Not allowed", _LIMITED_TOKEN) if whole and token.queues != [] else None


def _find_read_token(secret: tokens.Secret) -> Token | None:
    """Return the API token that matches `secret`, or None if there is no such token with the `read` scope."""
    try:
        token = tokens.find(secret)
    except Error:  # tokens cannot be looked up while the database is down
        return None
    return token if token is not None and isinstance(token.scopes, list) and "read" in token.scopes else None


def _is_in_networks(request: HttpRequest, networks: str) -> bool:
    """Return whether the client's IP address is in one of the networks.

    Headers are ignored, because clients can forge them. Behind a proxy, the proxy's address is the one checked.
    """
    try:
        client_ip = ip_address(request.META.get("REMOTE_ADDR", ""))
    except ValueError:  # there is no IP address, for example on a Unix socket
        return False
    # On a dual-stack socket, the IPv4 address 10.0.0.5 appears as ::ffff:10.0.0.5, so check both forms.
    candidates = {client_ip, getattr(client_ip, "ipv4_mapped", None) or client_ip}
    return any(ip in ip_network(network) for network in project.parse_networks(networks) for ip in candidates)


def _has_permission(request: HttpRequest) -> bool:
    user: Any = getattr(request, "user", None)
    try:
        return user is not None and user.is_active and user.has_perm(PERMISSION)
    except Error:  # the session cannot be loaded while the database is down
        return False


def _unauthenticated_response() -> HttpResponse:
    response = problem(401, "Not authenticated", _NO_CREDENTIALS)
    response["WWW-Authenticate"] = 'Bearer realm="django_dhara"'
    return response


def problem(status: int, title: str, detail: str, **more: Any) -> HttpResponse:
    """Return an error response in the RFC 9457 "problem details" format."""
    document = {"type": "about:blank", "title": title, "status": status, "detail": detail, **more}
    response = JsonResponse(document, status=status, content_type="application/problem+json")
    return disable_caching(response)


def disable_caching(response: HttpResponse) -> HttpResponse:
    """Set the header that prevents caches from storing the response."""
    response["Cache-Control"] = "no-store"
    return response
