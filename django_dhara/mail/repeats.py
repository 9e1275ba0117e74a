"""Keeps a retry from repeating the mail of an earlier run, by giving each message of a run an idempotency key.

A key is "mail ROUND DIGEST NUMBER". The round counts the sender's snoozes, so that a poller can send an equal message
each time. The digest covers the sender, the message, and the place from which a retry would continue. The number
counts the equal messages of one run that were not rolled back. `pruning/remove.py` keeps the keys of the current round
until the sender has completed.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, cast
from uuid import UUID

from django.db import connections

from django_dhara.encoding import private, stored_options
from django_dhara.encoding.seals import seal
from django_dhara.errors import IdempotencyConflict
from django_dhara.lifecycle.current import current_run
from django_dhara.logs.effects import current_effects
from django_dhara.logs.warn import warn
from django_dhara.mail import content
from django_dhara.run.cutoff import active_run
from django_dhara.signals import current_task
from django_dhara.states import State
from django_dhara.tasks.definition import copy_task
from django_dhara.telemetry.task_warnings import WarningKind

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend
    from django_dhara.results import TaskResult
    from django_dhara.run.state import Run
    from django_dhara.tasks import Call

#: Celery's tasks poll with `self.retry()`. Its attempts have this error class, unless it was given an exception.
_CELERY_RETRY = "django_dhara.contrib.celery.exceptions.Retry"


def enqueue_once(backend: QueueBackend, calls: Sequence[Call]) -> None:
    """Enqueue messages, except those that an earlier run of the current task has enqueued and that have not failed."""
    run = cast("Run | None", current_run.get()) or active_run.get()  # the jobs of a thread pool only have the latter
    if run is None or current_effects.get() is None:  # error reports are not tracked
        backend.enqueue_many(calls)
        return
    messages = [(call, _key_prefix(run, call)) for call in calls]
    while messages:
        messages = _try_next_numbers(backend, messages, run)


def _try_next_numbers(backend: QueueBackend, messages: list[tuple[Call, str]], run: Run) -> list[tuple[Call, str]]:
    """Give each message and prefix its next number. Return those whose number cannot be used."""
    counters = run.effects.mail_numbers
    numbered = [(call, prefix, counters[prefix].take()) for call, prefix in messages]
    try:
        found = _enqueue_or_find(backend, [_with_key(*message) for message in numbered], run)
    except BaseException:
        for _, prefix, number in numbered:
            counters[prefix].free(number)
        raise
    left = []
    for (call, prefix, number), earlier in zip(numbered, found, strict=True):
        if earlier is None:
            counters[prefix].enqueued.add(number)
        elif number not in counters[prefix].enqueued and not _has_failed(backend, earlier):
            _report(run, call, earlier)
        else:
            left.append((call, prefix))
            continue
        counters[prefix].free_on_rollback(number, connections[backend.settings.database])
    return left


def _with_key(call: Call, prefix: str, number: int) -> Call:
    return replace(call, task=copy_task(call.task, idempotency_key=f"{prefix} {number}"))


def _enqueue_or_find(backend: QueueBackend, calls: list[Call], run: Run) -> list[TaskResult | None]:
    """Enqueue calls. For each, return the task that already has its key, or None."""
    token = current_task.set(run.claim.id)  # the job of a thread pool does not know its task
    try:
        return [result if result.duplicate else None for result in backend.enqueue_many(calls)]
    except IdempotencyConflict as error:  # a summary has the recipients in another order
        if len(calls) == 1:
            return [backend.get_result(str(error.task_id))]
        return [_enqueue_or_find(backend, [call], run)[0] for call in calls]
    finally:
        current_task.reset(token)


def _key_prefix(run: Run, call: Call) -> str:
    claim, position = run.claim, run.steps.position if run.steps else None
    polls = (claim.history or "").count(f'["{_CELERY_RETRY}"')
    place = json.dumps([polls, json.loads(claim.checkpoint or "null"), position], sort_keys=True)
    text = f"{claim.id} {place} {call.kwargs['mailer']} {content.identify(call.private or '')}"
    # The key outlasts the erased message. Without a secret, a short code in the message could be guessed from it.
    digest = seal(blake2b(text.encode(), digest_size=16).digest(), private.MAIL_KEY).hex()
    earlier_snoozes = int(stored_options.read(claim.metadata, stored_options.EARLIER_SNOOZES) or 0)
    return f"{private.MAIL_KEY}{earlier_snoozes + claim.snoozed} {digest}"


def _has_failed(backend: QueueBackend, mail: TaskResult) -> bool:
    """A message that was canceled on request has no reason. It has not failed, and must not come back."""
    if mail.is_finished:
        return mail.state is State.DEAD or (mail.state is State.CANCELED and mail.reason is not None)
    return backend.is_past_expiry(UUID(mail.id))


def _report(run: Run, call: Call, mail: TaskResult) -> None:
    """The recipients and the subject are only named if they would outlast the delivery anyway."""
    keeps_summary = private.KEEPS_ARGUMENTS in (getattr(call.task, "metadata", None) or {})
    summary = "{subject!r} to {to}".format_map(call.kwargs) if keeps_summary else "a message"
    run.effects.suppressed_mails += 1
    message = (
        f"Attempt {run.claim.attempt} suppressed {summary}, because it had already been enqueued as task {mail.id}. "
        f"Messages suppressed so far: {run.effects.suppressed_mails}."
    )
    warn(WarningKind.MAIL_SUPPRESSED, message, run)
