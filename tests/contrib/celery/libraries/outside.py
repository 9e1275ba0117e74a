"""Fakes for a mail server and Sentry, which print what they receive."""

from django.core.mail.backends.base import BaseEmailBackend
from sentry_sdk.transport import Transport

refused = set()


class Mail(BaseEmailBackend):
    """Refuses the mails 0, 2 and 4 once."""

    def send_messages(self, messages):
        [subject] = [message.subject for message in messages]
        if int(subject) % 2 == 0 and subject not in refused:
            refused.add(subject)
            print(f"refused mail {subject}.", flush=True)
            raise OSError("try again")
        print(f"delivered mail {subject}.", flush=True)
        return 1


class Sentry(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(f"Sentry got {event.get('transaction')}.", flush=True)
