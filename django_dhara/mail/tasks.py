"""The tasks that send mail.

Their visible arguments are only a summary. The message itself is stored in the private part of the payload.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from django_dhara.compat import task_backends
from django_dhara.encoding import private
from django_dhara.errors import Cancel, Discard
from django_dhara.lifecycle.current import current_run
from django_dhara.mail import delivery, options
from django_dhara.retry import exponential
from django_dhara.run.announcements import clear_locals
from django_dhara.run.context import Context
from django_dhara.tasks import Task, registry, task

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend

#: With these options, the attempts are spread over about two days, and are never more than an hour apart.
_DEFAULTS: dict[str, Any] = {"max_attempts": 100, "backoff": exponential(base=30, cap=3600)}


def _mail_task(**overrides: Any) -> Callable[[Callable[..., None]], Task]:
    """Return a `@task` decorator that uses the task options from the email settings.

    Options that can differ between mailers are applied to each call by the email backend.
    """
    email_settings = options.read()
    task_options = _DEFAULTS | options.select(email_settings, (*options.FUNCTION_OPTIONS, "queue_name"))
    queues = [mailer_options.get("queue_name") for _, mailer_options in options.queueing_mailers()]
    if queues and all(queues):  # the project may have no queue called "default"
        task_options.setdefault("queue_name", queues[0])
    decorator: Callable[[Callable[..., None]], Task] = task(takes_context=True, erase=True, **task_options | overrides)
    return decorator


@_mail_task()
def send_email(context: Context, *, to: str, subject: str, mailer: str | None) -> None:
    """Send one email message."""
    _deliver(context, mailer)


@_mail_task(limits=())
def send_error_report(context: Context, *, to: str, subject: str, mailer: str | None) -> None:
    """Send an error report that could not be sent at once. See `reports.py` for why this is a separate function."""
    _deliver(context, mailer)


registry.internal.update([send_email.module_path, send_error_report.module_path])


def _deliver(context: Context, mailer: str | None) -> None:
    try:
        _cancel_if_expired()
        delivery.deliver(context, mailer, _stored_message())
    except BaseException as error:
        # Do not store the message in a local variable here. Error trackers and Django's error reports show the local
        # variables in a traceback, and this frame's variables cannot be cleared while it is still running.
        clear_locals(error)
        raise


def _cancel_if_expired() -> None:
    """A message should not be late because of a later run, even where `run/deadlines.py` would let that start."""
    run = current_run.get()
    if run and run.claim.lease > 1 and cast("QueueBackend", task_backends[run.alias]).is_past_expiry(run.claim.id):
        raise Cancel("It expired before it could be delivered.")


def _stored_message() -> str:
    run = current_run.get()
    text = run and private.read(run.claim.payload)
    if not text:
        raise Discard("This task has no message. Use Django's send_mail() or EmailMessage.send() to send email.")
    return text
