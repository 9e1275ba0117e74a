"""The mail server of a run. It listens on the loopback interface, and writes each message into the history."""

from contextlib import contextmanager
from email import message_from_bytes, policy

from aiosmtpd.controller import Controller


@contextmanager
def serving(port, ledger):
    controller = Controller(_Handler(ledger), "127.0.0.1", port, server_hostname="mail.example.com", ready_timeout=60)
    controller.start()
    try:
        yield
    finally:
        controller.stop()


class _Handler:
    """Refuses the addresses that begin with "gone", and defers each one that begins with "busy" once."""

    def __init__(self, ledger):
        self._ledger, self._deferred = ledger, set()

    async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802
        if address.startswith("gone"):
            return "550 No such user"
        if address.startswith("busy") and address not in self._deferred:
            self._deferred.add(address)
            return "451 Try again later"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):  # noqa: N802
        message = message_from_bytes(envelope.content, policy=policy.default)
        headers = {"subject": message["Subject"], "message_id": message["Message-ID"].strip()}
        self._ledger.write("mail", to=envelope.rcpt_tos, body=message.get_content().strip(), **headers)
        return "250 OK"
