"""A message arrives through the queue as it would without it."""

import asyncio
import os
from datetime import UTC, date, datetime
from decimal import Decimal
from email.message import MIMEPart
from email.mime.image import MIMEImage
from email.mime.text import MIMEText
from uuid import uuid4

import django
import pytest
from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.db import Error, connection, transaction
from django.utils import translation
from django.utils.translation import gettext_lazy

from django_dhara.errors import PayloadTooLarge, PayloadTypeError
from django_dhara.mail import content, options
from django_dhara.models import Task as Row
from django_dhara.testing import run_all
from tests.support.mail import backend, parse, run_once, send
from tests.support.mail_settings import HAS_MAILERS, LOCMEM

pytestmark = pytest.mark.versions
DEPRECATED = pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
WRAPPED = "real" if HAS_MAILERS else None


def outline(envelope):
    """Everything about a received message that does not differ each time it is built."""
    varying = ("Date", "Message-ID", "Content-Type")
    return [envelope.mail_from, envelope.rcpt_tos] + [
        (
            part.get_content_type(),
            part.get_content_charset(),
            [(name, str(value)) for name, value in part.items() if name not in varying],
            part.get_payload(decode=True),
        )
        for part in parse(envelope).walk()
    ]


@DEPRECATED
def test_every_part_of_a_message_arrives_as_it_does_without_the_queue(smtp):
    message = EmailMultiAlternatives(
        "Grüße 🎉",
        "Größe\0\nFrom here\n." + "x" * 1200,
        "Jürgen <shop@example.com>",
        ["Zoë <zoe@bücher.example>"],
        cc=["cc@example.com"],
        bcc=["bcc@example.com"],
        reply_to=["help@example.com"],
        headers={"X-Order": "Nº 7"},
        alternatives=[("<p>Größe</p>", "text/html")],
    )
    inner = EmailMessage("Innen", "ä", "a@example.com", ["b@example.com"])
    message.attach("größe.txt", "Größe")
    message.attach("data.bin", bytes(range(256)))
    for attached in (inner, inner.message(), inner.message().as_bytes()):
        message.attach("mail.eml", attached, "message/rfc822")
    image = MIMEImage(b"\x89PNG\r\n\0", "png")
    image["Content-ID"] = "<logo>"
    message.attach(image)
    message.attach(MIMEText("Größe", "plain", "iso-8859-1"))
    if django.VERSION >= (6, 0):
        part = MIMEPart()
        part.set_content("Größe", disposition="inline", cid="<text>", filename="ü.txt")
        message.attach(part)
    options.wrapped_backend(WRAPPED).send_messages([message])
    assert message.send() == 1
    assert len(smtp.received) == 1
    assert run_once().state == "COMPLETED"
    direct, queued = map(outline, smtp.received)
    assert queued == direct


def test_lazy_strings_are_in_the_language_of_the_caller(smtp):
    with translation.override("de"):
        send(subject=gettext_lazy("Monday"), body=gettext_lazy("Friday"))
    run_once()
    [message] = map(parse, smtp.received)
    assert (message["Subject"], message.get_content().strip()) == ("Montag", "Freitag")


def test_an_attachment_may_exceed_the_limit_for_payloads(smtp, monkeypatch):
    data = os.urandom(1_500_000)
    message = EmailMessage("Big", "", to=["ann@example.com"], attachments=[("big.pdf", data, "application/pdf")])
    message.send()
    run_once()
    assert next(parse(smtp.received[0]).iter_attachments()).get_content() == data
    monkeypatch.setattr(content, "MAX_BYTES", 100)
    with pytest.raises(PayloadTooLarge, match="Send a link instead"):
        send()


def test_each_message_is_one_task_in_the_transaction_of_the_caller(smtp, configure):
    configure(queue_name="mail", priority=5, max_attempts=7)
    with transaction.atomic():
        send()
        transaction.set_rollback(True)
    assert mail.send_mass_mail([("Hi", "", None, to) for to in (["a@example.com"], [], ["b@example.com"])]) == 2
    assert list(Row.objects.values_list("queue", "priority", "max_attempts")) == [("mail", 5, 7)] * 2


@pytest.mark.parametrize(
    "invalid",
    [
        {"subject": "a\nBcc: x@example.com"},
        {"headers": {"X-A": "a\nb"}},
        {"bcc": ["a@example.com\nb"]},
        {"bcc": ["a@example.com, b@example.com"]},
    ],
)
def test_an_invalid_message_fails_at_the_caller_and_nothing_is_enqueued(smtp, invalid):
    messages = [EmailMessage(to=["ann@example.com"]), EmailMessage(to=["ann@example.com"], **invalid)]
    with pytest.raises(ValueError):
        backend(fail_silently=True).send_messages(messages)
    assert not Row.objects.exists()


def test_extra_attributes_reach_the_wrapped_backend(db, configure):
    class Welcome(EmailMessage):
        content_subtype = "html"
        tags = ("welcome",)

    configure(LOCMEM)
    message = Welcome(to=["ann@example.com"])
    extras = {
        "metadata": {"id": uuid4(), 7: [Decimal("1.50"), date(2027, 1, 2), None]},
        "send_at": datetime(2027, 1, 1, tzinfo=UTC),
        "campaign": "spring",
    }
    vars(message).update(extras, request=object())
    message.send()
    run_once()
    [sent] = mail.outbox
    assert {name: getattr(sent, name) for name in extras} == extras
    assert (sent.tags, sent.content_subtype, sent.extra_headers) == (("welcome",), "html", {})
    assert not hasattr(sent, "request")
    message.metadata = {"user": object()}
    with pytest.raises(PayloadTypeError, match=r"'metadata'.*contains a object"):
        message.send()


def test_a_subclass_that_builds_its_own_message_is_sent_byte_for_byte(smtp):
    class Signed(EmailMessage):
        def message(self, **options):
            mime = super().message(**options)
            mime["X-Signature"] = " ".join([uuid4().hex] * 5)
            self.built = mime.as_bytes()
            return mime

        def recipients(self):
            return [*super().recipients(), "archive@example.com"]

    message = Signed("Grüße", "Größe", to=["ann@example.com"], attachments=[("a.bin", b"\0", None)])
    message.send()
    run_once()
    assert smtp.received[0].content == message.built.replace(b"\n", b"\r\n")
    assert smtp.recipients == [["ann@example.com", "archive@example.com"]]


def test_fail_silently_survives_a_database_error_and_keeps_the_transaction_usable(smtp, caplog):
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE dhara_task ADD CHECK (false)")
    message = EmailMessage(to=["ann@example.com"])
    assert backend(fail_silently=True).send_messages([message]) == 0
    assert "neither sent nor enqueued because of IntegrityError" in caplog.text
    assert not Row.objects.exists()
    with pytest.raises(Error), transaction.atomic():
        message.send()


@DEPRECATED
def test_credentials_are_refused_instead_of_being_stored(smtp):
    with pytest.raises(TypeError, match="does not accept password, username"):
        mail.send_mail("Hi", "", None, ["ann@example.com"], auth_user="ann", auth_password="secret")
    assert mail.send_mail("Hi", "", None, ["ann@example.com"], fail_silently=True) == 1


def test_mail_can_be_sent_from_asynchronous_code(smtp, transactional_db):
    async def view():
        return send()

    assert asyncio.run(view()) == 1
    assert run_once().state == "COMPLETED"


def test_the_manual_backend_runs_mail_tasks(smtp, settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}
    send()
    run_all()
    assert (smtp.recipients, Row.objects.count()) == ([["ann@example.com"]], 0)
