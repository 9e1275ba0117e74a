"""Retries deliver a message to everyone, but neither late nor again and again."""

import pytest
from django.core import mail

from django_dhara import revive
from django_dhara.errors import PayloadTooLarge
from django_dhara.models import Attempt
from django_dhara.models import Task as Row
from tests.support.mail import run_once, send
from tests.support.polling import until
from tests.support.rows import ago

pytestmark = pytest.mark.thorough

ANN, BOB = "ann@example.com", "bob@example.com"


@pytest.mark.parametrize(("lost", "state"), [(0, "DEAD"), (1, "CANCELED")])
def test_a_message_expires_between_retries_unless_it_is_revived(smtp, configure, lost, state):
    configure(expires=86_400)
    send()
    for _ in range(4):
        smtp.replies["DATA"] = "451 Try again"
        assert run_once().state == "PENDING"
    Row.objects.update(expires_at=ago(1), lost=lost)
    assert (run_once().state, smtp.received) == (state, [])
    revive(Row.objects.get().id)
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[ANN]])


@pytest.mark.parametrize("reply", ["552 Too many recipients", "550 5.5.3 Too many recipients"])
def test_a_recipient_beyond_the_limit_of_the_server_gets_the_message_later(smtp, reply):
    smtp.replies[BOB] = reply
    send([ANN, BOB])
    assert [run_once().state, run_once().state, smtp.recipients] == ["PENDING", "COMPLETED", [[ANN], [BOB]]]


def test_a_full_mailbox_is_tried_only_once_more(smtp):
    send([ANN, BOB])
    for state in "PENDING", "COMPLETED":
        smtp.replies[BOB] = "552 Mailbox full"
        assert run_once().state == state


def test_a_server_that_is_slower_than_the_timeout_gets_at_most_three_copies(crew, smtp, configure, monkeypatch):
    configure(timeout=1)
    monkeypatch.setattr(smtp, "seconds", 3)
    send()
    crew.start(DJANGO_SETTINGS_MODULE="tests.mail.settings", SMTP_PORT=smtp.port)
    until(lambda: Row.objects.update(run_at=ago(0)) and Row.objects.get().state == "DEAD", pause=0.3)
    assert "without an answer" in Attempt.objects.latest("id").message
    smtp.seconds = 0
    Row.objects.update(timeout=60)
    revive(Row.objects.get().id)
    until(lambda: Row.objects.get().state == "COMPLETED")
    assert len(smtp.received) <= 3 + 1


def test_a_large_message_is_refused_before_it_is_built_although_it_compresses_well(smtp, monkeypatch):
    monkeypatch.setattr(mail.EmailMessage, "message", lambda *args, **options: pytest.fail("it was built"))
    with pytest.raises(PayloadTooLarge, match="40,000,0"):
        mail.EmailMessage(to=[ANN], attachments=[("a.csv", "a" * 40_000_000, "text/csv")]).send()
