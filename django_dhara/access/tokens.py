"""Bearer tokens for the HTTP API. Only the SHA-256 of a token is stored.

A token has 256 random bits, so its hash needs neither salt nor a slow function. The database finds it by its hash in an
index. No text is compared, so response times reveal nothing about tokens.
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

#: "read" allows viewing tasks, queues, workers and counts. "enqueue" allows adding tasks. "operate" allows canceling,
#: retrying, pausing and resuming.
SCOPES = ("read", "enqueue", "operate")
#: The prefix lets scanners for leaked secrets recognize a token.
PREFIX = "dht_"
_TOKEN_PATTERN = re.compile(r"dht_[A-Za-z0-9_-]{43}")
#: Number of characters that are stored and shown to identify a token. The other 238 bits remain secret.
_HINT_LENGTH = len(PREFIX) + 3
#: The shortest time between two updates of `used_at`.
_USED_AT_INTERVAL = timedelta(minutes=1)
MAX_NAME_LENGTH = 100


def alias() -> str:
    """The alias of the database that holds the tokens: the first one with a queue."""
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
        name: its owner or purpose.
        queues: the queues that it is limited to; empty for all.

    Returns:
        The row, and the token itself, which cannot be read again.

    Raises:
        ValueError: a name, a scope or a queue is not valid.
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

    `repr()` hides the text, because Django's error emails and Sentry both include the local variables of a traceback.
    """

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return "Secret()"

    @property
    def is_token(self) -> bool:
        """Whether the text has the form of a token."""
        return _TOKEN_PATTERN.fullmatch(self._text) is not None

    def digest(self) -> bytes:
        return sha256(self._text.encode()).digest()

    def equals(self, other: str) -> bool:
        """Whether this is the text `other`, compared in constant time. An empty `other` never matches."""
        return bool(other) and compare_digest(self._text.encode(), other.encode())


def get_bearer_secret(request: HttpRequest) -> Secret | None:
    """The secret in the header `Authorization: Bearer …`; None if there is no such header."""
    kind, _, text = request.headers.get("Authorization", "").partition(" ")
    return Secret(text.strip()) if kind.lower() == "bearer" else None


def find(secret: Secret) -> Token | None:
    """The row of a valid token; None if it is unknown, expired or revoked. The database's clock decides."""
    if not secret.is_token:
        return None
    rows = Token.objects.using(alias()).filter(digest=secret.digest(), revoked_at__isnull=True)
    row = rows.filter(Q(expires_at__isnull=True) | Q(expires_at__gt=Now())).annotate(now=Now()).first()
    if row is not None and (row.used_at is None or row.now - row.used_at > _USED_AT_INTERVAL):
        _record_use(row)
    return row


def _record_use(row: Token) -> None:
    """Update `used_at`, unless another transaction has locked the row: a request never waits for this."""
    is_due = Q(used_at__isnull=True) | Q(used_at__lt=Now() - Value(_USED_AT_INTERVAL))
    rows = Token.objects.using(alias())
    with transaction.atomic(using=alias()):
        unlocked = rows.filter(is_due, pk=row.pk).select_for_update(skip_locked=True)
        rows.filter(pk__in=unlocked.values("pk")).update(used_at=Now())


def revoke(pk: int) -> bool:
    """Revoke a token; the next request with it is refused. Returns False if it does not exist or is revoked already."""
    rows = Token.objects.using(alias()).filter(pk=pk, revoked_at__isnull=True)
    return bool(rows.update(revoked_at=Now()))
