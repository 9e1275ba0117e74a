"""Bearer tokens for the HTTP API. Only the SHA-256 hash of a token is stored.

A token has 256 random bits, so it needs neither a salt nor a slow hash function. A token is looked up by its hash and
is never compared as text, so response times reveal nothing about valid tokens.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from hashlib import sha256
from hmac import compare_digest
from secrets import token_urlsafe

from django.db import transaction
from django.db.models import Q, Value
from django.db.models.functions import Now
from django.http import HttpRequest
from django.views.decorators.debug import sensitive_variables

from django_dhara.encoding.payload import check_text
from django_dhara.models import Token
from django_dhara.tasks import backends
from django_dhara.tasks.options import check_queue

#: The "read" scope allows viewing tasks, queues, workers and counts. The "enqueue" scope allows adding tasks. The
#: "operate" scope allows canceling, retrying, pausing and resuming. The "send" scope allows sending messages to tasks.
#: The "logs" scope allows reading the logs of runs.
SCOPES = ("read", "enqueue", "operate", "send", "logs")
#: A fixed prefix allows secret scanners to recognize a leaked token.
PREFIX = "dht_"
_TOKEN_PATTERN = re.compile(r"dht_[A-Za-z0-9_-]{43}")
#: The number of leading characters that are stored to identify a token. The other 238 bits remain secret.
_HINT_LENGTH = len(PREFIX) + 3
#: The minimum interval between two updates of a token's `used_at`.
_USED_AT_INTERVAL = timedelta(minutes=1)
MAX_NAME_LENGTH = 100


def alias() -> str:
    """Return the alias of the database that stores the tokens, which is the database of the first Dhara backend."""
    return backends.database_aliases()[0]


@sensitive_variables("secret")
def create(
    name: str,
    scopes: Sequence[str],
    *,
    queues: Sequence[str] = (),
    expires_at: datetime | None = None,
    created_by: str = "",
) -> tuple[Token, str]:
    """Create a token.

    Args:
        name: a label that describes the token's owner or purpose.
        queues: the queues that the token is limited to. If empty, the token is valid for all queues.

    Returns:
        The `Token` row and the secret. The secret is not stored, so it cannot be retrieved later.

    Raises:
        ValueError: the name, a scope or a queue is invalid.
    """
    check_text(name, "name", max_length=MAX_NAME_LENGTH)
    if not scopes or not set(scopes) <= set(SCOPES):
        raise ValueError(f"scopes must be one or more of {', '.join(SCOPES)}.")
    for queue in queues:
        check_queue(queue, "queue")
    secret = PREFIX + token_urlsafe(32)
    row = Token.objects.using(alias()).create(
        name=name,
        hint=secret[:_HINT_LENGTH],
        digest=Secret(secret).digest(),
        scopes=[scope for scope in SCOPES if scope in scopes],
        queues=sorted(set(queues)),
        expires_at=expires_at,
        created_by=created_by,
    )
    return row, secret


class Secret:
    """The credentials sent with a request.

    The value is left out of `repr()`, so that it does not leak into Django's error emails or Sentry reports, which
    include local variables.
    """

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return "Secret()"

    @property
    def is_token(self) -> bool:
        """Return whether the secret has the format of an API token."""
        return _TOKEN_PATTERN.fullmatch(self._text) is not None

    def digest(self) -> bytes:
        return sha256(self._text.encode()).digest()

    def equals(self, other: str) -> bool:
        """Compare the secret with `other` in constant time. An empty `other` never matches."""
        return bool(other) and compare_digest(self._text.encode(), other.encode())


def get_bearer_secret(request: HttpRequest) -> Secret | None:
    """Return the secret from the `Authorization: Bearer …` header, or None if there is no such header."""
    scheme, _, text = request.headers.get("Authorization", "").partition(" ")
    return Secret(text.strip()) if scheme.lower() == "bearer" else None


def find(secret: Secret) -> Token | None:
    """Return the token that matches a secret, or None if the token is unknown, revoked or expired.

    Expiry is checked against the database's clock.
    """
    if not secret.is_token:
        return None
    rows = Token.objects.using(alias()).filter(digest=secret.digest(), revoked_at__isnull=True)
    row = rows.filter(Q(expires_at__isnull=True) | Q(expires_at__gt=Now())).annotate(now=Now()).first()
    if row is not None and (row.used_at is None or row.now - row.used_at > _USED_AT_INTERVAL):
        _record_use(row)
    return row


def _record_use(row: Token) -> None:
    """Update `used_at`. The update is skipped if another transaction has locked the row, so a request never waits."""
    is_due = Q(used_at__isnull=True) | Q(used_at__lt=Now() - Value(_USED_AT_INTERVAL))
    rows = Token.objects.using(alias())
    with transaction.atomic(using=alias()):
        unlocked_rows = rows.filter(is_due, pk=row.pk).select_for_update(skip_locked=True)
        rows.filter(pk__in=unlocked_rows.values("pk")).update(used_at=Now())


def revoke(pk: int) -> bool:
    """Revoke a token, with immediate effect. Return False if it does not exist or is already revoked."""
    rows = Token.objects.using(alias()).filter(pk=pk, revoked_at__isnull=True)
    return bool(rows.update(revoked_at=Now()))
