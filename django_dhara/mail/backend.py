"""The email backend, which validates messages and enqueues one task for each.

Django may import this module while apps are loading, so the tasks are imported inside the functions that use them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

from django import db
from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail import message as django_message
from django.core.mail.backends import console, locmem
from django.core.mail.backends.base import BaseEmailBackend
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend

from django_dhara.encoding import private
from django_dhara.encoding.tracebacks import clean_text
from django_dhara.errors import PayloadTooLarge, ShardError
from django_dhara.logs.effects import untracked
from django_dhara.mail import content, options
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.mail.reports import Report
    from django_dhara.tasks import Call, Task

#: The size limit for the copies of the recipient list and the subject that are shown in the admin. With
#: `keep_summary`, the recipient list may be longer.
MAX_SHOWN_BYTES = 1000
#: Messages share a statement only up to this size, because they may have large attachments.
MAX_STATEMENT_BYTES = 4_000_000
#: The backends that are known to build the MIME message.
_MIME_BACKENDS = (SMTPBackend, console.EmailBackend, locmem.EmailBackend)


class EmailBackend(BaseEmailBackend):
    """An email backend that enqueues each message in the caller's transaction.

    A worker then delivers the message through another email backend.

    Raises:
        ImproperlyConfigured: an option is unknown.
        TypeError: the caller passed connection settings, such as a password.
    """

    uses_dhara = True

    def __init__(self, fail_silently: bool = False, *, alias: str | None = None, **kwargs: Any) -> None:
        super().__init__()
        self.alias, self.fail_silently = alias, fail_silently
        # Django 6.1 merges the arguments of `get_connection()` with the mailer's OPTIONS. `_ignore_unknown_kwargs`
        # lists the names that came from `get_connection()`.
        from_caller = kwargs.pop("_ignore_unknown_kwargs", ()) if alias else list(kwargs)
        if names := [name for name in from_caller if kwargs.pop(name, None) is not None]:
            raise TypeError(
                f"Dhara's email backend does not accept {', '.join(sorted(names))}, because the worker connects with "
                "its own settings. To use other settings for a message, send it with the wrapped backend."
            )
        self.options = options.read(alias, kwargs)
        self.mailer: str | None = self.options.get("using")

    def send_messages(self, email_messages: Iterable[EmailMessage]) -> int:
        """Enqueue the messages that have recipients, and return the count. If any is invalid, none are enqueued."""
        from django_dhara.mail import reports, tasks

        messages = [message for message in email_messages or () if message.recipients()]
        if report := reports.current_report():
            with untracked():  # each failure has its own report
                return sum(self._send_report(message, report) for message in messages)
        try:
            enqueue = partial(self._enqueue, self._build_calls(tasks.send_email, messages))
            return _call_in_thread(enqueue) if _is_on_event_loop() else enqueue()
        except (db.Error, PayloadTooLarge, ShardError) as error:
            return self._fail(error, len(messages))

    def configure(self, task: Task) -> Task:
        """Return the mail task, configured with this mailer's options.

        Raises:
            InvalidTask: an option is invalid. This exception is defined by Django.
        """
        metadata: dict[str, Any] = (
            {"metadata": {private.KEEPS_ARGUMENTS: True}} if self.options.get("keep_summary") else {}
        )
        return task.using(**options.select(self.options, options.CALL_OPTIONS), **metadata)

    def _build_calls(self, task: Task, messages: Sequence[EmailMessage]) -> list[Call]:
        from django_dhara.tasks import Call
        from django_dhara.tasks.backends import dhara_backends

        task, check_address = self.configure(task), _address_validator(self.mailer)
        needs_mime = issubclass(options.wrapped_class(self.mailer), _MIME_BACKENDS)
        calls, max_recipient_bytes = [], MAX_SHOWN_BYTES
        if self.options.get("keep_summary"):  # support searches for any of the recipients
            limit = min((each.settings.max_payload_bytes for each in dhara_backends()), default=0)  # of any shard
            max_recipient_bytes = max(limit // 10, MAX_SHOWN_BYTES)
        for message in messages:
            text = content.dump(message, needs_mime=needs_mime)
            for address in (message.from_email, *message.recipients()):
                _reject_newlines(address)
                check_address(address)
            to = clean_text(", ".join(map(str, message.recipients())), max_bytes=max_recipient_bytes)
            subject = clean_text(str(message.subject), max_bytes=MAX_SHOWN_BYTES)
            calls.append(Call(task, (), {"to": to, "subject": subject, "mailer": self.mailer}, private=text))
        return calls

    def _enqueue(self, calls: Sequence[Call]) -> int:
        from django_dhara.mail.repeats import enqueue_once
        from django_dhara.tasks.backends import backend_of
        from django_dhara.tasks.routing import route

        if not calls:
            return 0
        calls = route(calls)
        backend = backend_of(calls[0].task)
        # With `fail_silently`, the savepoint keeps the caller's transaction usable after an error.
        with backend.atomic() if len(calls) > 1 or self.fail_silently else nullcontext():
            size = max(MAX_STATEMENT_BYTES // max(len(call.private) for call in calls), 1)
            for start in range(0, len(calls), size):
                enqueue_once(backend, calls[start : start + size])
        return len(calls)

    def _send_report(self, message: EmailMessage, report: Report) -> int:
        """Send an error report at once. If that fails, enqueue it outside the caller's transaction."""
        from django_dhara.mail import delivery, tasks

        try:
            return delivery.send_now(self.mailer, message)
        except Exception as error:  # noqa: BLE001 - the wrapped backend may raise anything
            if report.event == log_lines.MAIL_DROPPED.name:
                return 0  # do not log this failure, since that would call the same log handler again
            if not report.may_be_enqueued:
                return self._give_up(error, 1)
        try:
            return _call_in_thread(partial(self._enqueue, self._build_calls(tasks.send_error_report, [message])))
        except (db.Error, PayloadTooLarge, ShardError) as error:
            return self._fail(error, 1)

    def _fail(self, error: Exception, count: int) -> int:
        if not self.fail_silently:
            raise error
        return self._give_up(error, count)

    def _give_up(self, error: Exception, count: int) -> int:
        log_lines.MAIL_DROPPED.log(count=count, error_class=type(error).__name__)
        return 0


def _address_validator(mailer: str | None) -> Callable[[Any], object]:
    """Return a validator that raises ValueError for any address that the wrapped SMTP backend would reject."""
    if not issubclass(options.wrapped_class(mailer), SMTPBackend):
        return lambda address: None
    if hasattr(SMTPBackend, "prep_address"):  # since Django 6.0
        validator: Callable[[Any], object] = options.wrapped_backend(mailer).prep_address
        return validator
    return partial(django_message.sanitize_address, encoding=settings.DEFAULT_CHARSET)


def _reject_newlines(address: object) -> None:
    if {"\r", "\n"} & set(str(address)):
        raise ValueError(f"Invalid address {address!r}: it must not contain a newline.")


def _is_on_event_loop() -> bool:
    """Return whether this is called from async code. Django's other email backends work there, but the ORM does not."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _call_in_thread(enqueue: Callable[[], int]) -> int:
    """Enqueue the messages in another thread with its own database connection, and wait for that thread to finish."""

    def call() -> int:
        try:
            return enqueue()
        finally:
            db.connections.close_all()

    with ThreadPoolExecutor(1, "dhara-mail") as executor:
        return executor.submit(copy_context().run, call).result()
