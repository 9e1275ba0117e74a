"""Restores what a MIME part loses when it is written as bytes and parsed again.

Long headers are folded, and line endings are changed. That does not matter to SMTP, but backends for HTTP services
read the part's headers and payload as they are.
"""

from __future__ import annotations

from email import policy
from email.header import Header
from email.headerregistry import BaseHeader
from email.message import Message
from typing import Any


def raw_payload(part: Any) -> Any:
    """Return the payload as the part holds it. `get_payload()` would replace bytes that it cannot decode."""
    return part._payload  # noqa: SLF001


def find_changes(original: Message, parsed: Message) -> list[Any]:
    """Return the headers of the part and of each subpart, each with its payload if that has changed."""
    if len([*original.walk()]) != len([*parsed.walk()]):  # the part holds its subparts as text
        return []
    return [
        [_headers(old), None if old.is_multipart() or raw_payload(old) == raw_payload(new) else raw_payload(old)]
        for old, new in zip(original.walk(), parsed.walk(), strict=True)
    ]


def _headers(part: Message) -> list[tuple[str, str, bool]]:
    items: Any = part.raw_items()
    return [
        (name, value.encode() if isinstance(value, Header) else str(value), isinstance(value, BaseHeader))
        for name, value in items
    ]


def undo_changes(parsed: Message, changes: list[Any]) -> Message:
    """Apply the result of `find_changes()` to a parsed part, and return the part."""
    for part, (headers, payload) in zip([*parsed.walk()], changes, strict=False):
        for name in {*part}:
            del part[name]
        for name, value, is_structured in headers:
            part.set_raw(name, policy.default.header_factory(name, value) if is_structured else value)
        if payload is not None:
            part.set_payload(payload)
    return parsed
