"""A real SMTP server on the loopback interface."""

import asyncio
import socket
from email import message_from_bytes, policy

import pytest
from aiosmtpd.controller import Controller
from django.core import mail

from django_dhara.mail import EmailBackend
from django_dhara.models import Task as Row
from django_dhara.testing import run_all
from tests.support.mail_settings import HAS_MAILERS, mail_settings


class Server:
    """Accepts all mail, except that each entry of `replies` refuses a recipient or "DATA" once."""

    def __init__(self):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.replies, self.received, self.refused = {}, [], []
        #: How long the server takes to answer after it has received a message.
        self.seconds = 0
        self.controller = Controller(self, "127.0.0.1", self.port, server_hostname="mail.example.com")

    async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802
        if address not in self.replies:
            envelope.rcpt_tos.append(address)
        return self.replies.pop(address, "250 OK")

    async def handle_DATA(self, server, session, envelope):  # noqa: N802
        (self.refused if "DATA" in self.replies else self.received).append(envelope)
        reply = self.replies.pop("DATA", "250 OK")
        await asyncio.sleep(self.seconds)
        return reply

    @property
    def recipients(self):
        return [envelope.rcpt_tos for envelope in self.received]


def parse(envelope):
    return message_from_bytes(envelope.content, policy=policy.default)


def backend(**more):
    return EmailBackend(alias="default", using="real", **more) if HAS_MAILERS else EmailBackend(**more)


def send(to=("ann@example.com",), subject="Hello", body="The secret link"):
    return mail.send_mail(subject, body, "shop@example.com", to)


def run_once():
    """Run the only task once, even if it is waiting for a retry, and return its row."""
    Row.objects.update(run_at=Row.objects.get().enqueued_at)
    run_all(raise_errors=False)
    return Row.objects.get()


@pytest.fixture(scope="module")
def smtp_server():
    server = Server()
    server.controller.start()
    yield server
    server.controller.stop()


@pytest.fixture
def configure(smtp_server, settings):
    """A function that changes the email settings; see `mail_settings`."""

    def configure(*args, **options):
        for name, value in mail_settings(smtp_server.port, *args, **options).items():
            setattr(settings, name, value)

    return configure


@pytest.fixture
def smtp(smtp_server, configure, db):
    """The server to which queued mail is sent."""
    smtp_server.replies, smtp_server.received, smtp_server.refused = {}, [], []
    configure()
    return smtp_server
