"""Serializes email messages to text for storage in a task, and restores them. No pickles or class paths are stored.

The message's attributes are stored, because email backends for HTTP services read them directly. If a message subclass
builds the MIME message in its own way, the built MIME message is stored too, because the worker could not rebuild it.
"""

from __future__ import annotations

import json
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, tzinfo
from decimal import Decimal
from email import message_from_bytes, policy
from email.header import Header
from email.headerregistry import BaseHeader
from email.message import Message, MIMEPart
from email.mime.base import MIMEBase
from typing import Any
from uuid import UUID

from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.utils import timezone
from django.utils.functional import Promise

from django_dhara.errors import PayloadTooLarge, PayloadTypeError

#: The maximum size of a stored message. This allows for about 35 MB of attachments, which is more than most servers
#: accept.
MAX_BYTES = 50_000_000
#: The same limit before compression. Building a message takes about ten times its size in memory.
MAX_CONTENT_BYTES = MAX_BYTES * 3 // 4

_FIELDS = ("subject", "body", "from_email", "to", "cc", "bcc", "reply_to", "extra_headers", "attachments")
#: The message attributes that django-anymail reads. If one of these cannot be stored, an error is raised. Other
#: attributes that cannot be stored are skipped, because they are most likely objects that a subclass used only to
#: compose the message, such as a request.
_SERVICE_ATTRIBUTES = (
    *("envelope_sender", "esp_extra", "metadata", "send_at", "tags", "template_id", "track_clicks", "track_opens"),
    *("merge_data", "merge_global_data", "merge_headers", "merge_metadata"),
)
#: The headers that Django regenerates each time it builds a message.
_GENERATED_HEADERS = ("Message-ID", "Date")
_DJANGO_CLASSES = EmailMultiAlternatives.__mro__
#: The methods that build the MIME message. The private ones differ between versions of Django.
_MIME_BUILDER_METHODS = frozenset(
    ["message", *(name for cls in _DJANGO_CLASSES for name in vars(cls) if re.match("_(add|create|set|idna)_", name))]
)


def dump(message: EmailMessage, *, needs_mime: bool = True) -> str:
    """Return a message as compressed ASCII text.

    Args:
        needs_mime: False if the delivering backend may read only the attributes, and accept more than Django does.

    Raises:
        ValueError: Django rejects the message, for example because a header contains a newline.
        PayloadError: the message is too large, or an attribute cannot be stored.
    """
    fields = {name: getattr(message, name) for name in _FIELDS} | {"alternatives": getattr(message, "alternatives", [])}
    names = {
        *vars(message),
        *(name for cls in type(message).__mro__ if cls not in _DJANGO_CLASSES for name in vars(cls)),
    }
    _check_size(_size(message), MAX_CONTENT_BYTES)
    headers, rendered = _build_mime(message, is_required=needs_mime or bool(names & _MIME_BUILDER_METHODS))
    zone = timezone.get_current_timezone()
    data = {
        "attributes": {name: _encode(value, str) for name, value in fields.items()}
        | dict(_extra_attributes(message, names - fields.keys())),
        "headers": headers,
        "zone": getattr(zone, "key", None) or datetime.now(zone).strftime("%z"),
        "rendered": _encode(rendered, str) if names & _MIME_BUILDER_METHODS else None,
        "envelope": _encode(message.recipients(), str) if "recipients" in names else None,
    }
    text = b64encode(zlib.compress(json.dumps(data).encode(), 1)).decode()
    _check_size(len(text), MAX_BYTES)
    return text


def identify(text: str) -> str:
    """Return the parts of a stored message that stay the same when the same code builds the message again."""
    data = json.loads(zlib.decompress(b64decode(text)))
    attributes, rendered = data["attributes"], _decode(data["rendered"]) or b""
    recipients = {name: sorted(map(str, _decode(attributes.pop(name)) or ())) for name in ("to", "cc", "bcc")}
    for value in data["headers"].values():
        rendered = rendered.replace(value.encode(), b"")
    attachments = [*map(_describe_attachment, _decode(attributes.pop("attachments")) or ())]
    text = json.dumps([attributes, recipients, attachments, data["envelope"], rendered.decode("latin-1")])
    return re.sub(r"={15}\d+==", "", text)  # Python's MIME boundaries are random


def _describe_attachment(value: Any) -> Any:
    if isinstance(value, Message):
        return value.as_bytes().decode("latin-1")
    return [*map(_describe_attachment, value)] if isinstance(value, tuple) else _encode(value, str)


def _build_mime(message: EmailMessage, *, is_required: bool) -> tuple[dict[str, str], bytes]:
    """Have Django check a message. Return its generated headers, and the message as it is sent."""
    try:
        mime = message.message()
        return {name: str(mime[name]) for name in _GENERATED_HEADERS if name in mime}, mime.as_bytes()
    except (AttributeError, TypeError, KeyError):  # for example, the body is None, or a header is a number
        if is_required:
            raise
        return {}, b""


def _size(value: Any) -> int:
    """Estimate the size of the content without copying it."""
    if isinstance(value, EmailMessage):
        return _size([value.body, value.attachments, getattr(value, "alternatives", ())])
    if isinstance(value, Message):
        return int(_size(_raw_payload(value)) * (0.74 if value["Content-Transfer-Encoding"] == "base64" else 1))
    if isinstance(value, list | tuple):
        return sum(map(_size, value))
    return len(value) if isinstance(value, str | bytes | bytearray | memoryview) else 0


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise PayloadTooLarge(
            f"The email message is {size:,} bytes long, but at most {limit:,} can be queued. "
            "Send a link instead of a large attachment."
        )


def _extra_attributes(message: EmailMessage, names: set[str]) -> Iterator[tuple[str, Any]]:
    for name in sorted(names - {"connection"}):
        is_required = name in (*_SERVICE_ATTRIBUTES, "content_subtype", "encoding")
        is_computed = hasattr(getattr(type(message), name, None), "__get__") and name not in vars(message)
        if name.startswith("_") or (is_computed and not is_required):
            continue
        value = getattr(message, name)
        if callable(value):  # this includes django-anymail's marker for an attribute that is not set
            continue
        try:
            yield name, _encode(value, _reject)
        except (PayloadTypeError, RecursionError) as error:
            if is_required:
                raise PayloadTypeError(
                    f"The attribute {name!r} of the email message cannot be stored: {error}"
                ) from None


def _reject(value: object) -> str:
    raise PayloadTypeError(f"it contains a {type(value).__qualname__}. Convert that value to text or a number.")


def _encode(value: Any, convert_other: Callable[[object], str]) -> Any:
    """Encode a value as a JSON scalar, or as a (type, JSON value) pair in which the type is a key of `_DECODERS`."""
    if value is None or issubclass(type(value), str | int | float):
        return value
    if isinstance(value, Promise):
        return str(value)
    if isinstance(value, Mapping):
        return ["dict", [_encode(pair, convert_other) for pair in value.items()]]
    if isinstance(value, list | tuple | set | frozenset):
        return ["tuple" if isinstance(value, tuple) else "list", [_encode(item, convert_other) for item in value]]
    return _encode_as_text(value.message() if isinstance(value, EmailMessage) else value) or convert_other(value)


def _encode_as_text(value: Any) -> list[Any] | None:
    if isinstance(value, Message):
        kind, text = "part" if isinstance(value, MIMEPart) else "legacy part", b64encode(value.as_bytes()).decode()
        return [kind, text, _find_changes(value, _DECODERS[kind](text))]
    if isinstance(value, bytes | bytearray | memoryview):
        return ["bytes", b64encode(bytes(value)).decode()]
    return next(([cls.__name__, str(value)] for cls in (datetime, date, Decimal, UUID) if isinstance(value, cls)), None)


def _raw_payload(part: Any) -> Any:
    """Return the payload as the part holds it. `get_payload()` would replace bytes that it cannot decode."""
    return part._payload  # noqa: SLF001


def _find_changes(original: Message, parsed: Message) -> list[Any]:
    """Return the headers of the part and of each subpart, each with its payload if that has changed.

    When a part is written as bytes and parsed again, long headers are folded, and line endings are changed. That does
    not matter to SMTP, but backends for HTTP services read the part's headers and payload as they are.
    """
    if len([*original.walk()]) != len([*parsed.walk()]):  # the part holds its subparts as text
        return []
    return [
        [_headers(old), None if old.is_multipart() or _raw_payload(old) == _raw_payload(new) else _raw_payload(old)]
        for old, new in zip(original.walk(), parsed.walk(), strict=True)
    ]


def _headers(part: Message) -> list[tuple[str, str, bool]]:
    items: Any = part.raw_items()
    return [
        (name, value.encode() if isinstance(value, Header) else str(value), isinstance(value, BaseHeader))
        for name, value in items
    ]


def _undo_changes(parsed: Message, changes: list[Any]) -> Message:
    """Apply the result of `_find_changes()` to a parsed part, and return the part."""
    for part, (headers, payload) in zip([*parsed.walk()], changes, strict=False):
        for name in {*part}:
            del part[name]
        for name, value, is_structured in headers:
            part.set_raw(name, policy.default.header_factory(name, value) if is_structured else value)
        if payload is not None:
            part.set_payload(payload)
    return parsed


class _LegacyPart(MIMEBase):
    """A `MIMEBase` subclass that the email parser can instantiate. Django 5.2 requires MIME attachments to be one."""

    def __init__(self, policy: Any = policy.compat32) -> None:
        Message.__init__(self, policy)


_DECODERS: dict[str, Callable[[Any], Any]] = {
    "dict": lambda pairs: dict(map(_decode, pairs)),
    "list": lambda items: list(map(_decode, items)),
    "tuple": lambda items: tuple(map(_decode, items)),
    "part": lambda text: message_from_bytes(b64decode(text), policy=policy.default),
    "legacy part": lambda text: message_from_bytes(b64decode(text), _LegacyPart),
    "bytes": b64decode,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "Decimal": Decimal,
    "UUID": UUID,
}


def _decode(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    kind, encoded, *changes = value
    return _undo_changes(_DECODERS[kind](encoded), *changes) if changes else _DECODERS[kind](encoded)


def _to_attachment(filename: Any, content: Any, mimetype: Any = None) -> Any:
    return mail.EmailAttachment(filename, content, mimetype)


class QueuedMessage(EmailMultiAlternatives):
    """An email message restored from the output of `dump()`."""

    def __init__(self, text: str) -> None:
        super().__init__()
        data = json.loads(zlib.decompress(b64decode(text)))
        vars(self).update({name: _decode(value) for name, value in data["attributes"].items()})
        self.alternatives = [mail.EmailAlternative(*alternative) for alternative in self.alternatives]
        self.attachments = [
            attachment if isinstance(attachment, Message) else _to_attachment(*attachment)
            for attachment in self.attachments
        ]
        self._generated_headers: dict[str, str] = data["headers"]
        self._rendered: bytes | None = _decode(data["rendered"])
        self._envelope: list[str] | None = _decode(data["envelope"])
        self._zone: str | None = data.get("zone")

    def get_time_zone(self) -> tzinfo | str | None:
        """Return the sender's current time zone, in which django-anymail reads a naive `send_at`."""
        return datetime.strptime(self._zone, "%z").tzinfo if self._zone and self._zone[0] in "+-" else self._zone

    def get_message_id(self) -> str:
        return self._generated_headers.get("Message-ID", "")

    def recipients(self) -> list[str]:
        return super().recipients() if self._envelope is None else self._envelope

    def message(self, **options: Any) -> Any:
        """Build the MIME message, with the Message-ID and Date headers that were assigned when it was enqueued.

        These headers are not stored in `extra_headers`, because some HTTP email services reject them as custom headers.
        """
        if self._rendered is not None:
            return _RenderedMessage.parse(self._rendered, options.get("policy", policy.default))
        mime = super().message(**options)
        for name, value in self._generated_headers.items():
            mime.replace_header(name, value)
        return mime


class _RenderedMessage(MIMEPart):
    """A MIME message that is sent byte for byte as it was built, so that a cryptographic signature stays valid."""

    _source: bytes | None = None

    @classmethod
    def parse(cls, source: bytes, policy: Any) -> _RenderedMessage:
        parsed: _RenderedMessage = message_from_bytes(source, cls, policy=policy)
        parsed._source = source
        return parsed

    def as_bytes(self, unixfrom: bool = False, policy: Any = None, *, linesep: str = "") -> bytes:
        """Return the original bytes. Django 5.2 passes the line ending as `linesep`; later versions use a policy."""
        if self._source is None:  # this object is a MIME subpart, not the whole message
            return super().as_bytes(unixfrom, policy)
        return re.sub(rb"\r?\n", (linesep or (policy or self.policy).linesep).encode(), self._source)
