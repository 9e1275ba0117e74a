"""A *seal* replaces the hash of arguments that will be erased. Without `SECRET_KEY`, it allows no guesses at them."""

from __future__ import annotations

import hmac

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.encoding import force_bytes

#: A seal begins with bytes that identify its secret key. A plain hash is shorter than a seal.
_PREFIX_BYTES, SEAL_BYTES = 4, 20


def seal(hash_: bytes, key: str) -> bytes:
    """Return the seal for the hash of a call with this idempotency key, or the hash if there is no secret key."""
    return next(iter(_seals(hash_, key)), hash_)


def matches(stored: bytes, hash_: bytes, key: str) -> bool | None:
    """Return whether `stored` is the seal for this hash, or None if it is not the seal of any known secret key."""
    seals = [each for each in _seals(hash_, key) if each[:_PREFIX_BYTES] == stored[:_PREFIX_BYTES]]
    return stored in seals if seals else None


def _seals(hash_: bytes, key: str) -> list[bytes]:
    try:
        secrets = [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    except ImproperlyConfigured:  # Django requires the setting only when it is used
        return []
    return [(_sign(b"", each)[:_PREFIX_BYTES] + _sign(hash_ + key.encode(), each))[:SEAL_BYTES] for each in secrets]


def _sign(value: bytes, secret: str | bytes) -> bytes:
    return hmac.digest(force_bytes(secret), b"django_dhara.seal" + value, "sha256")
