"""Reads the body of a request, enforces its size limit, parses it as strict JSON, and rejects misplaced input."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from typing import Any, NoReturn

from django.http import HttpRequest, QueryDict
from django.urls.converters import UUIDConverter
from ninja.parser import Parser
from pydantic import BaseModel

from django_dhara import search
from django_dhara.api import scope
from django_dhara.api.problems import MAX_ERRORS, Problem
from django_dhara.conf import project
from django_dhara.encoding.payload import plain
from django_dhara.tasks import registry

#: The maximum number of tasks that one task can wait for.
MAX_AFTER = 10_000


def read_body(request: HttpRequest) -> None:
    """Read the request body. At most one byte more than the size limit is read, to detect an oversized body.

    Raises:
        Problem: the body is too large, or its content type is not JSON.
    """
    max_bytes = project.read_with_fallbacks().api_max_body_bytes
    if _content_length(request) > max_bytes or len(data := _body_stream(request).read(max_bytes + 1)) > max_bytes:
        raise Problem("too-large", f"The body must not be larger than {max_bytes:,} bytes.")
    if data and request.content_type != "application/json":
        raise Problem("unsupported-media-type", "Send `Content-Type: application/json`.")
    request._body = data  # noqa: SLF001 - Django caches `request.body` in this attribute


def _body_stream(request: HttpRequest) -> Any:
    """Return the source of the body. Under WSGI, Django would take a chunked body for an empty one."""
    if "Transfer-Encoding" not in request.headers or _content_length(request) or "wsgi.input" not in request.META:
        return request
    if request.META.get("wsgi.input_terminated"):
        return request.META["wsgi.input"]
    if request.content_type == "application/json":
        raise Problem("malformed", "This server cannot read a chunked body. Send `Content-Length`.")
    return request


def _content_length(request: HttpRequest) -> int:
    try:
        return int(request.META.get("CONTENT_LENGTH") or 0)
    except ValueError:
        return 0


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
    """Return the fields of the body as they were sent, or raise `Problem` if it is neither empty nor a JSON object."""
    body = request.body.strip() and StrictParser().parse_body(request)
    if body and not isinstance(body, dict):
        raise Problem("malformed", "The body must be empty or a JSON object.")
    return body or {}


def _stem(name: str) -> str:
    """Return the same text for spellings such as `task_id`, `taskIds` and `task-ids[]`."""
    return re.sub(r"[\W_]", "", name.lower()).removesuffix("s")


#: The names that mean something to any endpoint or in a search. `declare_names()` adds those of the endpoints.
_known_names = {*map(_stem, search.FIELDS)}
#: Matches a switch, and the usual forms of a number, a duration and a time.
_OPTION_VALUE = re.compile(
    r"true|false|yes|no|on|off|(?:[-+]|pt?)?(?:\d[\d.:]*+ ?+(?:[smhdw][a-z]*+ ?+)?+)++|\d{4}-\d\d-\d\d.*", re.IGNORECASE
)


#: Finds a word that makes a name a time or a condition, whatever its value is.
_QUALIFIER = re.compile(
    r"\b(after|at|before|delay|duration|eta|except|exclude|for|if|in|mode|only|unless|until)\b", re.IGNORECASE
)


def declare_names(names: Iterable[str]) -> None:
    _known_names.update(map(_stem, names))


def reject_misplaced(
    ignored: Mapping[str, Any],
    used: BaseModel | None,
    sent: Mapping[str, Any],
    place: str,
    *,
    path_values: Container[str],
    has_filters: bool,
) -> None:
    """Reject input that would be ignored, unless it repeats the input that is used or is only a note.

    Args:
        sent: the input that is used, before it was parsed.
        path_values: the ids and names in the URL's path.
        has_filters: the endpoint changes all rows that match, so even a note could be meant as a filter.
    """
    schemas = getattr(used, "tasks", [used])
    fields = dict(schemas[0] or ())

    def is_harmless(name: str, value: Any) -> bool:
        if name in fields:
            return all(_repeats(name, value, sent.get(name, getattr(each, name))) for each in schemas)
        if _stem(name) == "dryrun":
            return _as_text(value) in ("false", "0")
        # An endpoint without `backend` finds its row by id. Clients add `_` to get past caches.
        if name in ("backend", "reason", "_") or str(value) in path_values:
            return True
        return not has_filters and _is_note(name, value)

    lists = ignored.lists() if isinstance(ignored, QueryDict) else ((name, [ignored[name]]) for name in ignored)
    rejected = (name for name, values in lists if not all(each is None or is_harmless(name, each) for each in values))
    if names := [*map(plain, islice(rejected, MAX_ERRORS))]:
        accepted = f"In the {'body' if place == 'URL' else 'URL'}, it takes {', '.join(fields)}."
        detail = f"The endpoint does not accept {', '.join(names)} in the {place}, so nothing was changed."
        errors = [(name, f"not accepted in the {place}") for name in names]
        raise Problem("invalid", f"{detail} {accepted if fields else 'Leave this input out.'}", errors=errors)


def _repeats(name: str, value: Any, used: Any) -> bool:
    return _as_text(value) == _as_text(scope.backend(None).alias if name == "backend" and used is None else used)


def _is_note(name: str, value: Any) -> bool:
    """Return whether input asks for nothing: it is empty, or is free text under a name that has no meaning."""
    if not value or not isinstance(value, str):
        return value in ("", [], {})
    if name == "type" and value.isalpha():  # a word such as "manual", unless a function has that name
        registry.try_discover()
        return all(value != path.rpartition(".")[2] for _, _, path in registry.loaded())
    words = re.sub(r"_|(?<=[a-z])(?=[A-Z])", " ", name)
    stems = {_stem(name), _stem(name).removesuffix("name"), _stem(name).replace("name", "id")}  # as in `queue_name`
    return not (stems & _known_names or _QUALIFIER.search(words) or _OPTION_VALUE.fullmatch(value))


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
