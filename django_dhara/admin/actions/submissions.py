"""Makes sure that a form takes effect once, however often a double click, a reload or the Back button sends it.

Django masks the CSRF token anew for each page, so that token identifies the page from which a form was sent. A
submission's key is a hash of the token and of everything that was entered. A user who changes a value, or opens the
page again, therefore makes a new submission.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any
from uuid import UUID

from django.db import IntegrityError, connections, transaction
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.crypto import salted_hmac

from django_dhara.encoding.jsonb import compact
from django_dhara.models import Submission
from django_dhara.tasks.shards import OUTAGES

#: How long a submission is remembered.
KEEP = timedelta(days=7)
_CSRF_FIELD = "csrfmiddlewaretoken"
#: The fields that a confirmation may have or lack, depending on what has happened since it was first shown.
_VARYING_FIELDS = (_CSRF_FIELD, "submission", "confirmed", "unwarned")


def page_token(request: HttpRequest) -> str:
    """Return the token of the page on which the user began. Later pages pass it on, in the field "submission"."""
    return request.POST.get("submission") or request.POST.get(_CSRF_FIELD, "")


def key_of(request: HttpRequest) -> UUID | None:
    """Return the key of a POST request, or None if it was not sent from a page."""
    if not (token := page_token(request)):
        return None
    entered = sorted(item for item in request.POST.lists() if item[0] not in _VARYING_FIELDS)
    number = next(request.META.setdefault("dhara.submissions", count()))  # a project's action may call several of ours
    text = compact([str(request.user.pk), request.get_full_path(), token, entered, number])
    return UUID(bytes=salted_hmac("django_dhara.admin.submission", text, algorithm="sha256").digest()[:16])


@dataclass
class Claim:
    """The right to carry out a submission. If `is_first` is false, an earlier request had it, and left its `reply`."""

    is_first: bool
    reply: Any


def any_database(aliases: Iterable[str]) -> str:
    """Choose the database for a submission whose tasks may go to any of these, or return "" if none is up.

    One without an open transaction comes first, because a shard refuses to enqueue while another has written in one.
    """
    for alias in sorted(aliases, key=lambda alias: connections[alias].in_atomic_block):
        with suppress(*OUTAGES):
            connections[alias].ensure_connection()
            return alias
    return ""


@contextmanager
def claim(database: str, key: UUID | None, *, is_atomic: bool) -> Iterator[Claim]:
    """Claim a submission for the block, which sets the claim's `reply` if it has changed something.

    Without a reply, the claim is given up, so the form can be sent again.

    Args:
        is_atomic: whether the block shares a transaction with the claim. A second request then waits for the first,
            and a block that sets no reply is rolled back.
    """
    rows = Submission.objects.using(database)
    is_atomic &= bool(database)
    with transaction.atomic(using=database) if is_atomic else nullcontext():
        own = _insert(rows, key) if key else Claim(is_first=True, reply=None)
        try:
            yield own
        finally:
            if is_atomic and not own.reply:
                transaction.set_rollback(True, using=database)
            elif key and own.is_first and not own.reply:
                rows.filter(pk=key).delete()
        if key and own.is_first and own.reply:
            rows.filter(pk=key).update(reply=own.reply)
            transaction.on_commit(lambda: rows.filter(created_at__lt=Now() - KEEP).delete(), database, robust=True)


def _insert(rows: QuerySet[Submission], key: UUID) -> Claim:
    try:
        row, is_new = rows.get_or_create(pk=key)
    except IntegrityError:  # under REPEATABLE READ, the first request's row is not visible
        return Claim(is_first=False, reply=None)
    return Claim(is_new, row.reply)
