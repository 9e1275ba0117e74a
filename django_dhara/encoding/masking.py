"""Recognizes the names of secrets, and masks their values. `tasks/sensitive.py` finds the secrets of a call."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import quote, quote_plus

from django_dhara.encoding import exceptions
from django_dhara.encoding.tracebacks import describe_exception

#: What is shown in place of a hidden value.
MASK = "…"
#: A shorter secret is not masked inside a text, where it would match by accident.
MIN_LENGTH = 6

#: These words also count in the plural. "tokens" does not, because it usually is an amount.
_WORDS = "password passwd passphrase secret credential authorization api_key access_key private_key access_token"


def _in_any_case(words: str) -> str:
    return re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", words).replace("_", "[-_ ]?")


#: Finds the end of such a word in a name of any style, such as `newPassword`, `password1` or `X-API-Key`. Searches use
#: the same pattern in PostgreSQL.
SECRET_NAME = re.compile(
    f"(?:{_in_any_case(_WORDS.replace(' ', 's?|') + 's?|token')})(?:(?<=[a-z])(?![a-z])|(?![A-Za-z]))"
)
_JSON_SCALAR = re.compile(r'"(?:[^"\\]|\\.)*+"?|-?\d[-+.\deE]*+')


class Secrets:
    """The secret values of a call. It is false if there are none."""

    def __init__(self, values: Iterable[Any] = ()) -> None:
        self._has_values = bool(values := list(values))
        texts = {spelling for text in _texts_in(values) for spelling in _spellings(text)}
        self._texts = sorted(texts, key=len, reverse=True)

    def __bool__(self) -> bool:
        return self._has_values

    def mask(self, text: str) -> str:
        for secret in self._texts:
            text = text.replace(secret, MASK)
        return text

    def mask_json(self, text: str) -> str:
        """Like `mask()`, but keep valid JSON valid."""

        def mask_scalar(match: re.Match[str]) -> str:
            masked = self.mask(match[0])
            return masked if masked == match[0] or masked.startswith('"') else f'"{MASK}"'

        return text if self.mask(text) == text else _JSON_SCALAR.sub(mask_scalar, text)

    def mask_value(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        """Return a copy in which the strings and exceptions are masked, also inside lists and dictionaries."""
        cls, path = type(value), (*parents, id(value))
        if id(value) in parents or len(parents) > 2 * exceptions.MAX_LEVELS:
            return None
        if cls is dict:
            return {key: self.mask_value(item, path) for key, item in list(value.items())}
        if cls in (list, tuple):
            return cls(self.mask_value(item, path) for item in value)
        if issubclass(cls, BaseException) and self._is_in(describe_exception(value, max_bytes=2**31).traceback):
            return exceptions.rewrite(value, lambda part: self.mask_value(part, path))
        return self.mask(value) if issubclass(cls, str) and self._is_in(value) else value

    def _is_in(self, text: str) -> bool:
        return any(secret in text for secret in self._texts)


def _texts_in(value: Any) -> Iterator[str]:
    if type(value) in (dict, list):
        for item in value.values() if type(value) is dict else value:
            yield from _texts_in(item)
    elif type(value) in (str, int, float) and len(text := str(value)) >= MIN_LENGTH:
        yield text
        yield from (line.strip() for line in text.splitlines() if len(line.strip()) >= MIN_LENGTH)
        with suppress(ValueError):  # bytes are stored in base64
            if len(data := b64decode(text, validate=True)) >= MIN_LENGTH:
                yield from (repr(data)[2:-1], data.decode(errors="replace"))


def _spellings(text: str) -> set[str]:
    """Return the forms that a value has in a message, in a `repr()`, in JSON and in a URL."""
    data = text.encode(errors="replace")
    escaped = repr(text), repr(data)[1:], json.dumps(text), json.dumps(text, ensure_ascii=False)
    return {text, quote(data), quote(data, safe=""), quote_plus(data), *(each[1:-1] for each in escaped)}
