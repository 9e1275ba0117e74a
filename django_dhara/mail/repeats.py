"""Keeps a retry from repeating the mail of an earlier run, by giving each message of a run an idempotency key.

A key is "mail ROUND DIGEST NUMBER". The round counts the sender's snoozes, so that a poller can send an equal message
each time. The digest covers the sender, the message, and the place from which a retry would continue. The number
counts the equal messages of one run that were not rolled back. `pruning/remove.py` keeps the keys of the current round
until the sender has completed.
"""

from __future__ import annotations

import json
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


def enqueue_once(backend: QueueBackend, call: Call) -> None:
    """Enqueue a message, unless an earlier run of the current task has done so, and its delivery has not failed."""
    run = cast("Run | None", current_run.get()) or active_run.get()  # the jobs of a thread pool only have the latter
    if run is None or current_effects.get() is None:  # error reports are not tracked
        backend.enqueue_many([call])
        return
    prefix = _key_prefix(run, call)
    numbers = run.effects.mail_numbers[prefix]
    while True:
        number = numbers.take()
        keyed_call = replace(call, task=copy_task(call.task, idempotency_key=f"{prefix} {number}"))
        if (earlier := _enqueue_or_find(backend, keyed_call, run)) is None:
            numbers.enqueued.add(number)
            break
        if number not in numbers.enqueued and not _has_failed(backend, earlier):
            _report(run, call, earlier)
            break
    numbers.free_on_rollback(number, connections[backend.settings.database])


def _enqueue_or_find(backend: QueueBackend, call: Call, run: Run) -> TaskResult | None:
    """Enqueue a call, or return the task that already has its key."""
    token = current_task.set(run.claim.id)  # the job of a thread pool does not know its task
    try:
        [result] = backend.enqueue_many([call])
    except IdempotencyConflict as error:  # the summary has the recipients in another order
        return backend.get_result(str(error.task_id))
    finally:
        current_task.reset(token)
    return result if result.duplicate else None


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
