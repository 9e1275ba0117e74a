"""Reads the body of a request, enforces its size limit, and parses it as strict JSON."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Container, Mapping
from typing import Any, NoReturn

from django.http import HttpRequest
from django.urls.converters import UUIDConverter
from ninja.parser import Parser
from pydantic import BaseModel

from django_dhara.api import scope
from django_dhara.api.problems import MAX_ERRORS, Problem
from django_dhara.conf import project

#: The maximum number of tasks that one task can wait for.
MAX_AFTER = 10_000


def read_body(request: HttpRequest) -> None:
    """Read the request body. At most one byte more than the size limit is read, to detect an oversized body.

    Raises:
        Problem: the body is too large, or its content type is not JSON.
    """
    max_bytes = project.read_with_fallbacks().api_max_body_bytes
    if _content_length(request) > max_bytes or len(data := request.read(max_bytes + 1)) > max_bytes:
        raise Problem("too-large", f"The body must not be larger than {max_bytes:,} bytes.")
    if data and request.content_type != "application/json":
        raise Problem("unsupported-media-type", "Send `Content-Type: application/json`.")
    request._body = data  # noqa: SLF001 - Django caches `request.body` in this attribute


def _content_length(request: HttpRequest) -> int:
    try:
        return int(request.META.get("CONTENT_LENGTH") or 0)
    except ValueError:
        return 0


#: A client that sends one of these expects it to narrow or change a request, even if the endpoint has no such field.
_MEANINGFUL = ("args", "arguments", "dry_run", "from_step", "function", "kwargs", "payload")
#: In a URL, these look like filters.
_FILTERS = ("state", "status", "type")


class StrictParser(Parser):
    """Parses strict JSON in UTF-8. Unlike Python's parser, it rejects NaN and Infinity."""

    def parse_body(self, request: HttpRequest) -> Any:
        try:
            return json.loads(request.body.decode(), parse_constant=_reject_constant)
        except RecursionError:
            raise Problem("malformed", "The JSON is nested too deeply.") from None
        except UnicodeDecodeError:
            raise Problem("malformed", "The body is not valid UTF-8.") from None
        except json.JSONDecodeError as error:
            raise Problem("malformed", f"The body is not valid JSON: {error}.") from None
        except ValueError:
            # An integer has too many digits. Python's own error message would not help an API client.
            max_digits = sys.get_int_max_str_digits()
            raise Problem("malformed", f"An integer in the body has more than {max_digits:,} digits.") from None


def read_fields(request: HttpRequest) -> dict[str, Any]:
    """Return the fields of the body as they were sent. If an endpoint takes no body, it need not be a JSON object."""
    try:
        body = StrictParser().parse_body(request)
    except Problem:
        if any(f'"{name}"'.encode() in request.body for name in _MEANINGFUL):
            raise
        return {}
    return body if isinstance(body, dict) else {}


def reject_misplaced(ignored: Mapping[str, Any], used: BaseModel | None, sent: Mapping[str, Any], place: str) -> None:
    """Reject input that would be ignored if it contradicts the input that is used, or asks for something more.

    Args:
        sent: the input that is used, before it was parsed.
    """
    errors, meaningful = {}, (*_MEANINGFUL, *(_FILTERS if place == "URL" else ()))
    for each in getattr(used, "tasks", [used]):
        values = {name: sent.get(name, value) for name, value in each or ()}
        if "backend" in ignored and values.get("backend", "") is None:
            values["backend"] = scope.backend(None).alias
        for name, value in ignored.items():
            asks_for_more = name in meaningful and value and _as_text(value) != "false"
            if value is not None and (_as_text(value) != _as_text(values[name]) if name in values else asks_for_more):
                errors[name] = f"not accepted in the {place}"
    if errors:
        raise Problem("invalid", f"The endpoint does not accept this input in the {place}.", errors=[*errors.items()])


def _as_text(value: Any) -> str:
    return str(value).lower() if str(value) in ("True", "False") else str(value)


def _reject_constant(name: str) -> NoReturn:
    raise Problem("malformed", f"The body is not valid JSON: {name} is not a JSON value.")


# The following checks run before pydantic validates the body. Without them, pydantic could spend minutes describing
# every invalid value in a large body.


def check_bulk_size(tasks: object) -> object:
    """Reject a bulk request with too many tasks."""
    max_tasks = project.read_with_fallbacks().api_max_bulk
    if isinstance(tasks, list) and len(tasks) > max_tasks:
        raise Problem(
            "too-large", f"A bulk request may have at most {max_tasks:,} tasks, not {len(tasks):,}.", field="tasks"
        )
    return tasks


def limit_id_list(values: object) -> object:
    """Reject a list that has too many ids.

    If the list contains invalid ids, truncate it after the first of them, so that only one error is reported.
    """
    if not isinstance(values, list):
        return values
    if len(values) > MAX_AFTER:
        raise ValueError(
            f"may have at most {MAX_AFTER:,} ids, not {len(values):,}; split the dependencies into several stages"
        )
    return next((values[: position + 1] for position, value in enumerate(values) if not is_id(value)), values)


def is_id(value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(UUIDConverter.regex, value.lower()) is not None


def trim_unknown_fields(data: object, field_names: Container[str]) -> object:
    """Keep only the first `MAX_ERRORS` unknown fields of an object, since a response lists at most that many errors."""
    if not isinstance(data, dict):
        return data
    excess_fields = set([name for name in data if name not in field_names][MAX_ERRORS:])
    return {name: value for name, value in data.items() if name not in excess_fields} if excess_fields else data
