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


def secret_keys() -> list[str | bytes]:
    """Return `SECRET_KEY` and its fallbacks. A project without a site may have none."""
    try:
        return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    except ImproperlyConfigured:
        return []


def _seals(hash_: bytes, key: str) -> list[bytes]:
    value = hash_ + key.encode()
    return [(_sign(b"", each)[:_PREFIX_BYTES] + _sign(value, each))[:SEAL_BYTES] for each in secret_keys()]


def _sign(value: bytes, secret: str | bytes) -> bytes:
    return hmac.digest(force_bytes(secret), b"django_dhara.seal" + value, "sha256")
