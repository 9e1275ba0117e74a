"""Passes a message to the wrapped backend, and decides whether a failure is permanent."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import blake2b
from smtplib import SMTP, SMTPRecipientsRefused, SMTPResponseException, SMTPServerDisconnected
from typing import TYPE_CHECKING, Any

from django.core.mail import EmailMessage, get_connection
from django.core.mail.backends.smtp import EmailBackend as SMTPBackend
from django.utils import timezone

from django_dhara.access.redaction import is_redacting
from django_dhara.errors import Cancel, DharaError, Discard
from django_dhara.logs.warn import warn
from django_dhara.mail import options
from django_dhara.mail.content import QueuedMessage
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import WarningKind

if TYPE_CHECKING:
    from django_dhara.run.context import Context

#: The timeout for SMTP backends that do not configure one. Django's default is to wait forever, which would block a
#: thread.
SMTP_TIMEOUT_SECONDS = 60
#: A message is given up after this many retries that have handed it over and got no answer. Each may have delivered it.
MAX_UNANSWERED = 2
_UNANSWERED = "unanswered "
#: The HTTP status codes below 500 that indicate a temporary failure.
_TEMPORARY_STATUSES = (408, 409, 423, 425, 429)

#: Maps each refused address to the server's reply code and text.
Refusals = Mapping[str, tuple[int, bytes]]


class MessageRefused(Discard):
    """The message was refused permanently, so it is not retried."""


class MessageDeferred(DharaError):
    """The message was refused temporarily, for some or all of its recipients."""


def deliver(context: Context, mailer: str | None, text: str) -> None:
    """Send a stored message to the recipients who have not received it yet.

    Raises:
        MessageRefused: the failure is permanent.
        Cancel: the backend did not send the message.
        Exception: any other failure, which is retried.
    """
    message = QueuedMessage(text)
    mailer = mailer or options.default_mailer()  # the project may have switched to MAILERS since the enqueue
    backend, envelope = options.wrapped_backend(mailer), _Envelope(context, message.get_message_id())
    envelope.refuse_further_copies()
    with _connected(backend), _classified_errors(), timezone.override(message.get_time_zone()):
        smtp = getattr(backend, "connection", None)
        if isinstance(smtp, SMTP):
            vars(smtp)["sendmail"] = partial(envelope.send, smtp.sendmail)
            vars(smtp)["data"] = partial(envelope.hand_over, smtp.data)
            sent = backend.send_messages([message])
        else:
            sent = envelope.hand_over(backend.send_messages, [message])
    if envelope.deferred:
        raise MessageDeferred(_describe_refusals(envelope.deferred))
    if sent == 0:
        raise Cancel("The email backend did not send the message, and reported no error.")


def send_now(mailer: str | None, message: EmailMessage) -> int:
    """Send a message without the queue, and return the number of messages sent."""
    backend = options.wrapped_backend(mailer)
    with _connected(backend):
        return backend.send_messages([message]) or 0


def send_without_queue(message: EmailMessage) -> None:
    """Send a message with the project's default backend, or with the one that it wraps if it is Dhara's.

    Raises:
        Exception: the message was not sent.
    """
    is_plain = options.mailer_settings() is None and not any(options.queueing_mailers())
    backend = get_connection() if is_plain else options.wrapped_backend(options.default_mailer())
    with _connected(backend):
        if backend.send_messages([message]) == 0:
            raise MessageDeferred("The email backend did not send the message, and reported no error.")


@contextmanager
def _connected(backend: Any) -> Iterator[None]:
    backend.fail_silently = False
    if isinstance(backend, SMTPBackend) and backend.timeout is None:
        backend.timeout = SMTP_TIMEOUT_SECONDS
    try:
        with _classified_errors(is_sending=False):
            backend.open()
        yield
    finally:
        # At this point, the outcome of sending is already known. Ignore errors from the SMTP QUIT command, so that they
        # do not cause the message to be sent again.
        with suppress(OSError):
            backend.close()


class _Envelope:
    """Tracks the recipients of a message across attempts.

    An SMTP server accepts or refuses each recipient separately, but Django ignores refusals unless every recipient is
    refused. The task's checkpoint lists the recipients who do not need another attempt. Checkpoints are not redacted,
    so the list contains hashes instead of email addresses. It also lists the retries that got no answer.
    """

    def __init__(self, context: Context, message_id: str) -> None:
        self._context, self._salt = context, message_id
        entries: set[str] = set(context.checkpoint or ())
        self._finished = {entry for entry in entries if not entry.startswith(_UNANSWERED)}
        # Only failed runs count. Lost runs do not add to `failures`, and reviving a task resets it.
        self._unanswered = entries & {f"{_UNANSWERED}{number}" for number in range(context.failures)}
        if entries != self._finished | self._unanswered:
            self._save()
        self.deferred: dict[str, tuple[int, bytes]] = {}

    def refuse_further_copies(self) -> None:
        if len(self._unanswered) >= MAX_UNANSWERED:
            raise MessageRefused(
                "The message was sent several times without an answer, so it may have been delivered each time. "
                "Check that before you retry it, and raise the timeout if the server is slow."
            )

    def hand_over(self, send: Callable[[Any], Any], message: Any) -> Any:
        """Call `send`. A retry is noted beforehand, because a run that has timed out can no longer store anything."""
        if not self._context.failures:
            return send(message)
        self._save(f"{_UNANSWERED}{self._context.failures}")
        try:
            answer = send(message)
        except SMTPServerDisconnected:
            raise
        except Exception:
            self._save()
            raise
        if isinstance(answer, tuple) and answer[0] != 250:  # the SMTP server has refused the message
            self._save()
        return answer

    def _save(self, *more: str) -> None:
        self._context.save_checkpoint(sorted({*self._finished, *self._unanswered, *more}))

    def send(
        self, sendmail: Callable[..., Refusals], sender: str, recipients: Sequence[str], *args: Any, **kwargs: Any
    ) -> Refusals:
        """Send the message to the remaining recipients. This method replaces `SMTP.sendmail()`."""
        addresses = [recipients] if isinstance(recipients, str) else recipients
        pending = [address for address in addresses if self._hash(address) not in self._finished]
        try:
            refusals = sendmail(sender, pending, *args, **kwargs) if pending else {}
        except SMTPRecipientsRefused as error:
            if not self._finished or not _are_permanent(error.recipients):
                raise
            refusals = error.recipients  # the other recipients got the message in an earlier attempt
        has_accepted = any(address not in refusals for address in pending)
        permanent_refusals = {
            address: reply
            for address, reply in refusals.items()
            if _is_permanent(reply[0]) and not (has_accepted and _may_be_one_too_many(*reply))
        }
        self.deferred |= {address: reply for address, reply in refusals.items() if address not in permanent_refusals}
        self._finished |= {self._hash(address) for address in pending if address not in self.deferred}
        if self.deferred:
            self._save()
        if permanent_refusals:
            reason = _describe_refusals(permanent_refusals)
            log_lines.MAIL_PARTLY_REFUSED.log(task_id=self._context.task_result.id, reason=reason)
            # With `keep_summary`, the warning outlasts the message, which the text of a reply may quote.
            codes = _describe_refusals({address: (code, b"") for address, (code, _) in permanent_refusals.items()})
            warn(WarningKind.RECIPIENTS_REFUSED, f"The mail server refused {codes}")
        return refusals

    def _hash(self, address: str) -> str:
        return blake2b(f"{self._salt} {address}".encode(errors="replace"), digest_size=8).hexdigest()


@contextmanager
def _classified_errors(*, is_sending: bool = True) -> Iterator[None]:
    """Turn a server's refusal into `MessageRefused` or `MessageDeferred`. Other errors propagate and are retried."""
    try:
        yield
    except SMTPRecipientsRefused as error:
        raise _refusal(_are_permanent(error.recipients), _describe_refusals(error.recipients)) from None
    except SMTPResponseException as error:
        reply = _describe_reply(error.smtp_code, error.smtp_error)
        raise _refusal(_is_permanent(error.smtp_code), f"{type(error).__name__}: {reply}") from None
    except Exception as error:
        name, status = type(error).__name__, getattr(error, "status_code", None)
        # A ValueError means an invalid message, unless it is also an OSError, such as a TLS certificate error.
        is_invalid = is_sending and isinstance(error, ValueError) and not isinstance(error, OSError)
        if isinstance(status, int) and status >= 400:
            is_permanent = status < 500 and status not in _TEMPORARY_STATUSES
            raise _refusal(is_permanent, f"{name}: {_describe_reply(status, str(error))}") from None
        if name == "AnymailRecipientsRefused" or (is_invalid and status is None):
            raise MessageRefused(name if is_redacting() else f"{name}: {error}") from None
        raise


def _refusal(is_permanent: bool, text: str) -> DharaError:
    return MessageRefused(text) if is_permanent else MessageDeferred(text)


def _is_permanent(code: int) -> bool:
    return 500 <= code <= 599


def _may_be_one_too_many(code: int, text: bytes) -> bool:
    """Whether a reply can mean "too many recipients", which is temporary; see RFC 5321, section 4.5.3.1.10."""
    return code == 552 or text.startswith(b"5.5.3")


def _are_permanent(refusals: Refusals) -> bool:
    return bool(refusals) and all(_is_permanent(code) for code, _ in refusals.values())


def _describe_refusals(refusals: Refusals) -> str:
    return "; ".join(
        f"{'a recipient' if is_redacting() else address}: {_describe_reply(*reply)}"
        for address, reply in refusals.items()
    )


def _describe_reply(code: int, text: bytes | str) -> str:
    """Format a server's reply.

    The reply text often contains an email address, so it is omitted if task arguments are redacted.
    """
    if is_redacting() or not text:
        return str(code)
    return f"{code} {text.decode(errors='replace') if isinstance(text, bytes) else text}"
