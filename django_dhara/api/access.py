"""Authenticates API requests, using either a session with permissions or a bearer token with scopes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

from django.core.cache import cache
from django.http import HttpRequest
from django.middleware.csrf import CsrfViewMiddleware

from django_dhara.access import tokens
from django_dhara.api.problems import Problem
from django_dhara.conf import project
from django_dhara.telemetry import log_lines

_SAFE_METHODS = ("GET", "HEAD", "OPTIONS", "TRACE")
_FORM_CONTENT_TYPES = ("application/x-www-form-urlencoded", "multipart/form-data")
#: The length of the time window, in seconds, over which invalid tokens are counted.
_WINDOW_SECONDS = 60


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated user or token that sent a request."""

    #: The name that is used in log messages: `user NAME` or `token NAME (ID)`.
    name: str
    #: Returns whether the caller has the required token scope or user permissions.
    has_access: Callable[[Requirement], bool]
    #: The queues that the caller is restricted to. Empty means all queues. `decision.allows()` checks them.
    queues: tuple[str, ...] = ()
    is_user: bool = False


class Request(HttpRequest):
    """The type of an authenticated request. As usual in django-ninja, its caller is in `auth`."""

    auth: Caller


@dataclass(frozen=True, slots=True)
class Requirement:
    """The access that an endpoint requires: a scope for tokens, and a set of permissions for users."""

    scope: str
    permissions: tuple[str, ...]
    more_scopes: tuple[str, ...] = ()

    @property
    def scopes(self) -> list[str]:
        return [self.scope, *self.more_scopes]

    def __call__(self, request: Request) -> Caller:
        """Return the caller, or raise a 403 error. django-ninja calls this before it parses the request."""
        if not request.auth.has_access(self):
            raise Problem(
                "forbidden",
                f"This request requires a token with the {' and the '.join(self.scopes)} scope, "
                f"or a user with {' and '.join(self.permissions)}.",
            )
        return request.auth


# As in the admin, every action also requires the `view` permission. The `change` permission implies `view`.
VIEW_TASKS = Requirement("read", ("dhara.view_task",))
VIEW_LOGS = Requirement("logs", ("dhara.view_task", "dhara.view_log"))
VIEW_WORKERS = Requirement("read", ("dhara.view_worker",))
VIEW_QUEUES = Requirement("read", ("dhara.view_queue",))
ENQUEUE = Requirement("enqueue", ("dhara.add_task",))
CANCEL = Requirement("operate", ("dhara.view_task", "dhara.cancel_task"))
RETRY = Requirement("operate", ("dhara.view_task", "dhara.revive_task"))
RUN_NOW = SKIP_SLEEP = Requirement("operate", ("dhara.view_task", "dhara.run_task_now"))
CORRECT = Requirement("operate", ("dhara.view_task", "dhara.enqueue_task"), ("enqueue",))
DELETE = Requirement("operate", ("dhara.view_task", "dhara.delete_task"))
SEND = Requirement("send", ("dhara.view_task", "dhara.send_message"))
#: The access required to continue or stop a bulk change. The endpoint also checks that the caller may start it.
CHANGE = Requirement("operate", ("dhara.view_task",))
PAUSE = Requirement("operate", ("dhara.view_queue", "dhara.pause_queue"))
VIEW_SCHEDULES = Requirement("read", ("dhara.view_schedule",))
SET_SCHEDULE = Requirement("enqueue", ("dhara.add_schedule", "dhara.change_schedule"))
PAUSE_SCHEDULE = Requirement("operate", ("dhara.view_schedule", "dhara.pause_schedule"))
RUN_SCHEDULE = Requirement("operate", ("dhara.view_schedule", "dhara.run_schedule"))
REMOVE_SCHEDULE = Requirement("operate", ("dhara.view_schedule", "dhara.delete_schedule"))
VIEW_LIMITS = Requirement("read", ("dhara.view_limit",))
SET_LIMIT = Requirement("operate", ("dhara.change_limit",))
PAUSE_LIMIT = Requirement("operate", ("dhara.view_limit", "dhara.pause_limit"))
VIEW_EVENTS = Requirement("read", ("dhara.view_event",))
PUBLISH = Requirement("enqueue", ("dhara.add_event",))


def authenticate(request: HttpRequest) -> Caller:
    """Authenticate a request. If it has a bearer token, its session cookie is ignored.

    Raises:
        Problem: 401 without valid credentials, 403 if the CSRF check fails, or 429 after too many invalid tokens.
    """
    secret = tokens.get_bearer_secret(request)
    if secret is not None:
        return _authenticate_token(request, secret)
    user: Any = getattr(request, "user", None)
    if user is None or not user.is_authenticated or not user.is_active:
        raise _unauthenticated_error("Send a token as `Authorization: Bearer dht_...`, or log in.")
    _check_csrf(request)
    return Caller(f"user {user.get_username()}", lambda needs: user.has_perms(needs.permissions), is_user=True)


def _authenticate_token(request: HttpRequest, secret: tokens.Secret) -> Caller:
    row = tokens.find(secret)
    if row is None:
        _throttle(request)
        raise _unauthenticated_error("This token does not exist, has expired, or was revoked.")
    scopes, queues = _parse_names(row.scopes), _parse_names(row.queues)
    return Caller(f"token {row.name} ({row.pk})", lambda needs: {*needs.scopes} <= {*scopes}, queues)


def _parse_names(column: Any) -> tuple[str, ...]:
    """Return the names in a JSON list. For any other value, return one that matches no scope or queue."""
    return tuple(map(str, column)) if isinstance(column, list) else (",",)


def _unauthenticated_error(detail: str) -> Problem:
    return Problem("unauthenticated", detail, headers={"WWW-Authenticate": 'Bearer realm="django_dhara"'})


class _CsrfCheck(CsrfViewMiddleware):
    """Django's CSRF check, changed to return the reason for a failure instead of an HTML page."""

    def _reject(self, request: HttpRequest, reason: str) -> Any:
        return reason


def _check_csrf(request: HttpRequest) -> None:
    if request.method in _SAFE_METHODS:
        return
    # Reject form submissions first. Otherwise Django would read a body of any size to find the CSRF token.
    if request.content_type in _FORM_CONTENT_TYPES:
        raise Problem("unsupported-media-type", "Send `Content-Type: application/json`.")
    check = _CsrfCheck(lambda request: None)  # type: ignore[arg-type]
    check.process_request(request)
    reason: Any = check.process_view(request, lambda request: None, (), {})  # type: ignore[arg-type,return-value]
    if reason:
        raise Problem("forbidden", f"Session-authenticated requests that change data require a CSRF token: {reason}")


def _throttle(request: HttpRequest) -> None:
    """Count an invalid token, and raise `Problem` if its address has sent too many.

    Valid tokens are never throttled, because many clients may share an address, and tokens are too long to guess.
    """
    max_failures = project.read_with_fallbacks().api_failures_per_minute
    if max_failures and _count_failure(request.META.get("REMOTE_ADDR", "")) > max_failures:
        detail = "This token does not exist, has expired, or was revoked. This address has sent too many such tokens."
        raise Problem("throttled", detail, headers={"Retry-After": str(_WINDOW_SECONDS)})


def _count_failure(address: str) -> int:
    """Return the number of invalid tokens from this address, including the current one, or 0 if the cache fails."""
    key = f"django_dhara.api.failures.{sha256(address.encode()).hexdigest()[:32]}"
    try:
        return 1 if cache.add(key, 1, _WINDOW_SECONDS) else cache.incr(key) or 0  # some backends return None on errors
    except Exception as error:  # noqa: BLE001 - errors vary by cache backend, and `incr` fails on an expired key
        log_lines.API_TOKENS_UNCOUNTED.log_throttled("", error_class=type(error).__name__)
        return 0
