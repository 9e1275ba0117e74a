"""Declares the fields of settings, and converts their values from Python, the environment or a flag."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import Field, field
from typing import Any
from urllib.parse import urlsplit

from django_dhara.durations import to_seconds


def number_field(default: float | str, *, at_least: float, at_most: float) -> Any:
    return field(default=default, metadata={"at_least": at_least, "at_most": at_most})


def url_field() -> Any:
    """Return a field for a URL. It may contain a secret, so messages do not show its value."""
    return field(default="", repr=False, metadata={"parse": _parse_url})


def _parse_url(raw: Any) -> str:
    url = _parse_string("" if raw is None else raw).strip()
    with suppress(ValueError):
        parts = urlsplit(url)
        if not url or (parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and url.isprintable()):
            return url
    raise ValueError("must be a URL that starts with https:// or http://")


def parse_dsn(raw: Any) -> str:
    """Check a connection string. The errors of libpq are left out, because they quote it."""
    if not (dsn := _parse_string(raw)):
        return dsn
    from psycopg import ProgrammingError
    from psycopg.conninfo import conninfo_to_dict

    with suppress(ProgrammingError, UnicodeError):
        parts = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
        # After an unescaped @ or / in a password, libpq takes the rest for other parts, which its errors then quote.
        hosts = [host for host in parts.get("host", "").split(",") if not host.startswith(("/", "@"))]
        is_split = "@" in "".join(hosts) or re.match(r"\w+://[^/]*/[^?]*@", dsn)
        if re.fullmatch(r"[\d, ]*", parts.get("port", "")) and not is_split:
            return dsn
    raise ValueError(
        "must be a connection string such as 'host=db port=5432' or 'postgresql://user:password@db/name', in which "
        "the special characters of the password are percent-encoded"
    )


def get_env(name: str, environ: Mapping[str, str] | None = None) -> str:
    """Return the value of an environment variable, stripped of whitespace, or "" if it is not set.

    Docker Compose and Helm pass an empty value for a variable that was not set, so empty and unset are treated alike.
    """
    return (os.environ if environ is None else environ).get(name, "").strip()


def short_repr(raw: Any) -> str:
    """Format a value for an error message, truncating it if it is long.

    This also handles integers of more than 4,300 digits, which Python refuses to convert to a string.
    """
    try:
        text = repr(raw)
    except ValueError:
        return f"a number of {raw.bit_length()} bits"
    return text if len(text) <= 80 else f"{text[:60]}... ({len(text)} characters)"


def describe_invalid(option: Field[Any], raw: Any, error: ValueError) -> str:
    """Return the message for an invalid value. It shows the value, unless that may contain a secret."""
    return f"{error}, not {short_repr(raw)}." if option.repr else f"{error}."


def parse_field_value(option: Field[Any], raw: Any) -> Any:
    """Convert a value to the type of the option's default.

    Raises:
        ValueError: the value is invalid. The message describes the valid values.
    """
    default = option.default
    if "parse" in option.metadata:
        return option.metadata["parse"](raw)
    if isinstance(default, bool):
        return parse_bool(raw)
    if isinstance(default, tuple):
        return _parse_dotted_paths(raw)
    if "choices" in option.metadata:
        return _parse_choice(option.metadata["choices"], raw)
    if isinstance(default, str):
        return _parse_string(raw)
    return parse_whole_number(option, raw) if isinstance(default, int) else _check_bounds(option, _parse_seconds(raw))


def parse_bool(raw: Any) -> bool:
    words = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
    if isinstance(raw, bool):
        return raw
    if isinstance(raw, str) and raw.lower() in words:
        return words[raw.lower()]
    raise ValueError("must be true or false")


def _parse_choice(choices: tuple[str, ...], raw: Any) -> str:
    if isinstance(raw, str) and raw.strip().lower() in choices:
        return raw.strip().lower()
    raise ValueError(f"must be {', '.join(map(repr, choices[:-1]))} or {choices[-1]!r}")


def _parse_string(raw: Any) -> str:
    if not isinstance(raw, str):
        raise ValueError("must be a string")
    return raw


def _parse_dotted_paths(raw: Any) -> tuple[str, ...]:
    paths = raw.replace(",", " ").split() if isinstance(raw, str) else raw
    if not isinstance(paths, (list, tuple)) or not all(isinstance(path, str) for path in paths):
        raise ValueError("must be a list of dotted paths")
    return tuple(paths)


def parse_whole_number(option: Field[Any], raw: Any) -> float:
    return _check_bounds(option, _parse_int(raw))


def _parse_int(raw: Any) -> int:
    if isinstance(raw, (int, str)) and not isinstance(raw, bool):
        with suppress(ValueError):
            return int(raw)
    raise ValueError("must be a whole number")


def _parse_seconds(raw: Any) -> float:
    """Parse a duration. Every numeric option that is not an integer is a duration."""
    try:
        number = float(raw) if isinstance(raw, str) else to_seconds(raw)
    except ValueError:
        number = math.nan
    if math.isnan(number):
        raise ValueError("must be a number")
    if not math.isfinite(number):
        raise ValueError("must be a finite number")
    return number


def _check_bounds(option: Field[Any], number: float) -> float:
    low, high = option.metadata["at_least"], option.metadata["at_most"]
    if not low <= number <= high:
        raise ValueError(f"must be between {low:g} and {high:g}")
    return number
