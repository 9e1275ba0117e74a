"""Recognizes the names of secrets, and masks their values in texts. `tasks/sensitive.py` finds a call's secrets."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import quote, quote_plus

from django_dhara.encoding.tracebacks import describe_exception

#: The placeholder for a hidden value.
MASK = "…"
#: A shorter secret is not masked inside a text, where it would match by accident.
MIN_LENGTH = 6

#: These words also count in the plural. "token" alone does not, because "tokens" is usually an amount.
_WORDS = (
    *("password", "passwd", "pwd", "cookie", "passphrase", "secret", "credential", "authorization"),
    *("api_key", "access_key", "private_key", "access_token", "api_token", "auth_token", "refresh_token"),
)


def _in_any_style(words: str) -> str:
    return re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", words).replace("_", "[-_ ]?")


#: Finds such a word in a name such as `newPassword`, `password1` or `X-API-Key`, but not in `secretary`. Searches use
#: the same pattern in PostgreSQL.
SECRET_NAME = re.compile(f"(?:{_in_any_style('s?|'.join([*_WORDS, 'token']))})(?:(?<=[a-z])(?![a-z])|(?![A-Za-z]))")

_JSON_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"?')
_JSON_SCALAR = re.compile(rf"{_JSON_STRING.pattern}|-?\d[-+.\deE]*+")
#: Looking for each of fewer secrets than this is faster than looking up each position of a text.
_FEW = 200
#: The marks with which Dhara and libraries such as pydantic shorten a text.
_CUT = re.compile(r"((?:\n\[)?\.\.\.(?:\]\n)?|…)")
#: The key in the message of `InstanceMissing`.
_MISSING_KEY = re.compile(r"(?<= with the primary key ).{1,500}?(?= no longer exists)")
#: Containers and exceptions that are nested more deeply are left out of a masked copy.
_MAX_DEPTH = 50


class Secrets:
    """The secret values of a call. It is false if the call has none.

    Args:
        values: JSON values. Each string and number in them is a secret.
        hides_keys: also mask the primary key where an error says that a row no longer exists.
    """

    def __init__(self, values: Iterable[Any] = (), *, hides_keys: bool = False) -> None:
        self._values, self._hides_keys = list(values), hides_keys
        self._texts = {each for text in _texts_in(self._values) for each in _spellings(text)}
        #: The secrets by their first and by their last characters. A call may have thousands, and log a line for each.
        self._by_start: dict[str, list[str]] = {}
        self._by_end: dict[str, list[str]] = {}
        for text in self._texts:
            self._by_start.setdefault(text[:MIN_LENGTH], []).append(text)
            self._by_end.setdefault(text[-MIN_LENGTH:], []).append(text)
        self._lengths = sorted({*map(len, self._texts)}, reverse=True)

    def __bool__(self) -> bool:
        return bool(self._values)

    def union(self, others: list[Secrets]) -> Secrets:
        values = [value for other in others for value in other._values]  # noqa: SLF001
        return Secrets([*self._values, *values], hides_keys=self._hides_keys) if values else self

    def mask(self, text: str) -> str:
        for secret in self._found_in(text):
            text = text.replace(secret, MASK) if not secret.isdigit() else re.sub(rf"(?<!\d){secret}(?!\d)", MASK, text)
        if self._texts and len(parts := _CUT.split(text)) > 1:
            for secret in self._beside_cuts(parts):
                _drop_beside_cuts(parts, secret)
            text = "".join(parts)
        return _MISSING_KEY.sub(MASK, text) if self._hides_keys else text

    def _found_in(self, text: str) -> list[str]:
        """Return the secrets that a text contains, the longest first."""
        if len(self._texts) < _FEW:
            found = {secret for secret in self._texts if secret in text}
        else:
            starts = (at for at in range(len(text)) if text[at : at + MIN_LENGTH] in self._by_start)
            found = {text[at : at + length] for at in starts for length in self._lengths} & self._texts
        return sorted(found, key=len, reverse=True)

    def _beside_cuts(self, parts: list[str]) -> Iterable[str]:
        """Return the secrets that may begin before a cut, or end after one."""
        if len(self._texts) < _FEW:
            return sorted(self._texts, key=len, reverse=True)
        longest, found = self._lengths[0], set[str]()
        for before, after in zip(parts[:-1:2], parts[2::2], strict=True):
            for index, edge in (self._by_start, before[-longest:]), (self._by_end, after[:longest]):
                found.update(*(index.get(edge[at : at + MIN_LENGTH], ()) for at in range(len(edge))))
        return sorted(found, key=len, reverse=True)

    def mask_json(self, text: str, *, numbers: bool = True) -> str:
        """Like `mask()`, but valid JSON stays valid."""
        is_affected = self._found_in(text) or self.mask(text) != text
        return (_JSON_SCALAR if numbers else _JSON_STRING).sub(self._mask_scalar, text) if is_affected else text

    def _mask_scalar(self, match: re.Match[str]) -> str:
        try:
            value = json.loads(match[0]) if match[0].startswith('"') else match[0]
        except ValueError:  # the JSON was truncated
            return self.mask(match[0] + MASK)
        return match[0] if (masked := self.mask(value)) == value else json.dumps(masked, ensure_ascii=False)

    def mask_value(self, value: Any) -> Any:
        """Return a copy in which strings and exceptions are masked, also inside lists, tuples and dictionaries."""
        return self._copy(value, {}, 0) if self._texts or self._hides_keys else value

    def _copy(self, value: Any, copies: dict[int, tuple[Any, Any]], depth: int) -> Any:
        if issubclass(type(value), str):
            return value if (masked := self.mask(str.__str__(value))) == value else masked
        if id(value) not in copies:
            copies[id(value)] = value, None  # this ends a cycle, and keeps the id from being reused
            copies[id(value)] = value, self._copy_parts(value, copies, depth + 1) if depth < _MAX_DEPTH else None
        return copies[id(value)][1]

    def _copy_parts(self, value: Any, copies: dict[int, tuple[Any, Any]], depth: int) -> Any:
        from django_dhara.encoding.exceptions import rewrite

        cls = type(value)
        if cls is dict:
            return {key: self._copy(item, copies, depth) for key, item in list(value.items())}
        if cls in (list, tuple):
            return cls(self._copy(item, copies, depth) for item in value)
        text = describe_exception(value, max_bytes=2**31).traceback if issubclass(cls, BaseException) else ""
        return value if self.mask(text) == text else rewrite(value, lambda part: self._copy(part, copies, depth))


def _drop_beside_cuts(parts: list[str], secret: str) -> None:
    """Remove the start of a secret before each cut, and its end after it. Every second part is the mark of a cut."""
    for cut in range(1, len(parts), 2):
        before, after = parts[cut - 1], parts[cut + 1]
        start, end = before.find(secret[:MIN_LENGTH], -len(secret)), after.rfind(secret[-MIN_LENGTH:], 0, len(secret))
        if start >= 0 and secret.startswith(before[start:]):
            parts[cut - 1] = before[:start]
        if end >= 0 and secret.endswith(after[: end + MIN_LENGTH]):
            parts[cut + 1] = after[end + MIN_LENGTH :]


def _texts_in(value: Any) -> Iterator[str]:
    if type(value) in (dict, list):
        for item in value.values() if type(value) is dict else value:
            yield from _texts_in(item)
    elif type(value) in (str, int, float):
        text = str(value)
        # The credentials of a header such as "Bearer abc123" and the lines of a key file are also used alone.
        texts = [text, re.sub(r"^(Bearer|Basic|Token) ", "", text), *map(str.strip, text.splitlines())]
        with suppress(ValueError):  # bytes are stored in base64
            if len(data := b64decode(text, validate=True)) >= MIN_LENGTH:
                texts += [repr(data)[2:-1], data.decode(errors="replace")]
        yield from (each for each in texts if len(each) >= MIN_LENGTH)


def _spellings(text: str) -> set[str]:
    """Return the forms that a value has in a message, in a `repr()`, in JSON and in a URL."""
    data = text.encode(errors="replace")
    escaped = repr(text), repr(data)[1:], json.dumps(text), json.dumps(text, ensure_ascii=False)
    return {text, quote(data), quote(data, safe=""), quote_plus(data), *(each[1:-1] for each in escaped)}
