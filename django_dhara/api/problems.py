"""Converts errors to problem documents (RFC 9457). The documents never reveal tracebacks, SQL or settings."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import psycopg
from django.core.exceptions import BadRequest, RequestDataTooBig, SuspiciousOperation
from django.core.signals import got_request_exception
from django.db import InterfaceError, InternalError, OperationalError, ProgrammingError
from django.http import Http404, HttpRequest, HttpResponse, UnreadablePostError
from django.utils.log import log_response
from ninja.errors import ValidationError

from django_dhara.database import tuning
from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.errors import IsolationError
from django_dhara.search import CursorError
from django_dhara.telemetry import log_lines

MEDIA_TYPE = "application/problem+json"
#: The prefix of a problem document's `type`. The URI is only an identifier, not a link to a page.
TYPE = "urn:django-dhara:problem:"
#: The `Retry-After` value, in seconds, that is sent if the database is unreachable or busy.
RETRY_SECONDS = 2
#: The maximum number of invalid values that a problem document lists.
MAX_ERRORS = 20


class Kind(NamedTuple):
    """The HTTP status and the title of a type of error."""

    status: int
    title: str


KINDS = {
    "malformed": Kind(400, "Malformed request"),
    "invalid": Kind(400, "Invalid value"),
    "unauthenticated": Kind(401, "Not authenticated"),
    "forbidden": Kind(403, "Not allowed"),
    "not-found": Kind(404, "Not found"),
    "method-not-allowed": Kind(405, "Method not allowed"),
    "idempotency-conflict": Kind(409, "The idempotency key is already in use"),
    "wrong-status": Kind(409, "The task's status does not allow this operation"),
    "other-source": Kind(409, "The schedule was created elsewhere"),
    "too-large": Kind(413, "Too large"),
    "unsupported-media-type": Kind(415, "The body must be JSON"),
    "throttled": Kind(429, "Too many invalid tokens"),
    "internal": Kind(500, "Internal server error"),
    "unavailable": Kind(503, "The database is not available"),
}


class Problem(Exception):
    """An error that is returned to the client as a problem document.

    Args:
        kind: a key of `KINDS`.
        detail: a human-readable explanation.
        field: the path of the invalid field in the request, such as `tasks[2].priority`.
        errors: a (field, message) pair for each invalid field, if there are several.
        headers: additional response headers.
        more: additional members of the JSON document.
    """

    def __init__(
        self,
        kind: str,
        detail: str,
        *,
        field: str = "",
        errors: Iterable[tuple[str, str]] = (),
        headers: Mapping[str, str] | None = None,
        **more: Any,
    ) -> None:
        super().__init__(detail)
        self.kind, self.detail, self.field = kind, detail, field
        self.errors = list(errors)[:MAX_ERRORS] or ([(field, detail)] if field else [])
        self.headers = dict(headers or {})
        self.more = more

    def with_field_prefix(self, prefix: str) -> Problem:
        """Return a copy of this problem with `prefix` prepended to each field name.

        The prefix is typically the path of a list item.
        """
        errors = [(f"{prefix}.{field}", message) for field, message in self.errors]
        field = f"{prefix}.{self.field}" if self.field else prefix
        return Problem(self.kind, self.detail, field=field, errors=errors, headers=self.headers, **self.more)

    def document(self) -> dict[str, Any]:
        kind = KINDS[self.kind]
        members = {"type": TYPE + self.kind, "title": kind.title, "status": kind.status, "detail": self.detail}
        if self.errors:
            members |= {
                "field": self.errors[0][0],
                "errors": [{"field": field, "message": message} for field, message in self.errors],
            }
        return {**members, **self.more}


@contextmanager
def as_problem(error_class: type[Exception], kind: str = "invalid", *, field: str = "") -> Iterator[None]:
    """Turn an error of this class into a `Problem` with the same message."""
    try:
        yield
    except error_class as error:
        raise Problem(kind, str(error), field=field) from None


def unavailable_error(detail: str) -> Problem:
    return Problem("unavailable", detail, headers={"Retry-After": str(RETRY_SECONDS)})


def error_response(request: HttpRequest, error: Exception) -> HttpResponse:
    """Return the response for a request whose view has raised an exception."""
    problem = error if isinstance(error, Problem) else _from_exception(error) or _report_unexpected_error(request)
    status = KINDS[problem.kind].status
    return HttpResponse(json.dumps(problem.document()), status=status, content_type=MEDIA_TYPE, headers=problem.headers)


def _from_exception(error: BaseException) -> Problem | None:
    """Convert an exception to a `Problem`. Returns None if the exception is unexpected."""
    match error:
        case ValidationError():
            return _from_validation_errors(error.errors)
        case Http404():
            return Problem("not-found", "No endpoint matches this URL.")
        case CursorError():
            return Problem("invalid", "The cursor is not valid for this list.", field="cursor")
        case RequestDataTooBig():
            return Problem("too-large", "The body is too large.")
        case SuspiciousOperation() | BadRequest() | UnreadablePostError():
            return Problem("malformed", "Malformed request.")
    # django-ninja wraps a `Problem` that `StrictParser` has raised in its own exception.
    return error.__cause__ if isinstance(error.__cause__, Problem) else _from_database_error(error)


def _from_database_error(error: BaseException) -> Problem | None:
    match error:
        case tuning.TooSlow():
            return unavailable_error(
                "The query timed out, or was blocked by another transaction's lock. Try again, or request less data."
            )
        case IsolationError():
            return unavailable_error("The request conflicted with another transaction. Try again.")
        case OperationalError() | InterfaceError() | InternalError() | psycopg.OperationalError():
            _log_throttled(type(error.__cause__ or error).__name__)
            return unavailable_error("The database is unreachable or read-only. Try again.")
        case ProgrammingError() if is_not_migrated(error):
            _log_throttled("tables or columns are missing; run `manage.py migrate`")
            return unavailable_error("The database is not fully migrated. Run `manage.py migrate`.")
    return None


def _log_throttled(reason: str) -> None:
    log_lines.API_UNAVAILABLE.log_throttled(reason, reason=reason)


def _report_unexpected_error(request: HttpRequest) -> Problem:
    """Log the error and send `got_request_exception`, as Django does. Return a `Problem` that reveals no details."""
    got_request_exception.send(sender=None, request=request)
    response = HttpResponse(status=KINDS["internal"].status)
    log_response("Internal Server Error: %s", request.path, response=response, request=request, exception=True)  # type: ignore[arg-type]
    return Problem("internal", "The error was logged.")


def _from_validation_errors(errors: Iterable[Mapping[str, Any]]) -> Problem:
    field_errors = [(_field_path(error["loc"]), str(error["msg"]).removeprefix("Value error, ")) for error in errors]
    field, message = field_errors[0]
    return Problem("invalid", f"{field}: {message}" if field else message, errors=field_errors)


def _field_path(loc: Iterable[Any]) -> str:
    """Format the location of a pydantic error, without "body" and the name of the view's parameter."""
    source, *parts = loc
    if source == "body":
        parts = parts[1:]
    path = ""
    for part in parts:
        path += f"[{part}]" if isinstance(part, int) else f".{part}" if path else str(part)
    return path or str(source)
