"""A retry does not repeat the mail of an earlier run, and every other message still goes out."""

import gc
from contextlib import suppress
from datetime import timedelta
from email.message import MIMEPart
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from itertools import count
from unittest import mock
from uuid import UUID, uuid4

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import LazySettings
from django.core import mail
from django.db import connection, transaction
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_dhara import Discard, Snooze, cancel, revive
from django_dhara.backend import DharaBackend
from django_dhara.encoding import seals
from django_dhara.mail import backend as email_backend
from django_dhara.models import Task as Row
from django_dhara.operate import transitions
from django_dhara.pruning import retention
from django_dhara.signals import attempt_failed
from django_dhara.states import State
from django_dhara.testing import run_all, run_one
from tests.app.models import Note
from tests.support.durable_runs import ascripted, enqueue, here
from tests.support.mail import send
from tests.support.pruning import prune_old

SEND = "django_dhara.mail.tasks.send_email"
mails = Row.objects.filter(function=SEND)


@pytest.fixture(params=["database", "memory"])
def either(request, db):
    if request.param == "memory":
        request.getfixturevalue("dhara_manual")


def run_everything():
    run_all(include_scheduled=True, raise_errors=False)


def fails_after(body, *, attempts=3, **options):
    """Run a task that calls `body` and fails, until it is DEAD."""

    def function(context):
        body(context)
        raise ValueError("failed on purpose")

    result = enqueue(function, max_attempts=attempts, **options)
    run_everything()
    result.refresh()
    assert (result.state, result.errors[-1].exception_class) == ("DEAD", ValueError)
    return result


@pytest.mark.quick
def test_a_bug_at_the_fourth_customer_sends_each_earlier_customer_one_mail(either, smtp):
    addresses = [[f"{name}@example.com"] for name in ("ann", "bob", "cy")]
    result = fails_after(lambda context: [*map(send, addresses)], attempts=20)
    assert smtp.recipients == addresses
    assert {warning.kind for warning in result.warnings} == {"mail_suppressed"}
    assert result.warnings[-1].message.endswith("Messages suppressed so far: 3.")


def mass_mail(*recipients):
    return mail.send_mass_mail([("Hi", "", None, [f"{name}@example.com" for name in to]) for to in recipients])


def test_a_retry_sends_only_the_new_messages_of_a_mass_mail(either, smtp):
    """In the second run, the recipients of one message have another order."""
    runs = iter([["a", "bc", "a"], ["a", "d", "a", "a", "cb"]])
    fails_after(lambda context: mass_mail(*next(runs)), attempts=2)
    assert sorted("".join(address[0] for address in to) for to in smtp.recipients) == ["a", "a", "a", "bc", "d"]


def test_a_mass_mail_that_could_not_be_enqueued_uses_no_numbers(db, smtp):
    def body(context):
        if context.attempt == 1:
            with mock.patch.object(DharaBackend, "enqueue_many", side_effect=OSError), suppress(OSError):
                mass_mail("a", "b")
        mass_mail("a", "b")

    fails_after(body, attempts=2)
    assert len(smtp.received) == 2


@pytest.mark.parametrize(("max_bytes", "inserts"), [(email_backend.MAX_STATEMENT_BYTES, 1), (1, 20)])
def test_the_messages_of_a_mass_mail_share_a_statement_unless_they_are_large(db, smtp, monkeypatch, max_bytes, inserts):
    monkeypatch.setattr(email_backend, "MAX_STATEMENT_BYTES", max_bytes)
    with CaptureQueriesContext(connection) as queries:
        assert mass_mail(*"abcdefghijklmnopqrst") == mails.count() == 20
    assert sum("INSERT INTO dhara_task" in query["sql"] for query in queries) == inserts


def test_two_equal_mails_of_one_run_both_go_out_once(either, smtp):
    counts = []
    fails_after(lambda context: counts.extend([send(), send()]))
    assert (len(smtp.received), counts) == (2, [1] * 6)


def test_a_retry_sends_the_further_equal_mails_that_it_reaches(either, smtp):
    fails_after(lambda context: [send() for _ in range(context.attempt)])
    assert len(smtp.received) == 3


def test_two_tasks_each_send_an_equal_mail(either, smtp):
    for _ in range(2):
        fails_after(lambda context: send())
    assert len(smtp.received) == 2


def test_a_poller_sends_an_equal_mail_in_each_round(either, smtp):
    errors = iter([Snooze(1), ValueError(), Snooze(1), Discard()])

    def poll(context):
        send()
        raise next(errors)

    enqueue(poll)
    run_everything()
    assert len(smtp.received) == 3


def test_a_revived_poller_repeats_no_round_and_loses_none(smtp):
    errors = iter([Snooze(1), Snooze(1), Discard(), Snooze(1), Discard(), Snooze(1), Discard()])

    def poll(context):
        send()
        raise next(errors)

    result = enqueue(poll)
    for expected in (3, 4, 5):
        run_everything()
        assert len(smtp.received) == expected
        revive(result)


CHANGES = {
    "subject": lambda message, text: setattr(message, "subject", text),
    "body": lambda message, text: setattr(message, "body", text),
    "from_email": lambda message, text: setattr(message, "from_email", f"{text}@example.com"),
    "to": lambda message, text: message.to.append(f"{text}@example.com"),
    "cc": lambda message, text: message.cc.append(f"{text}@example.com"),
    "bcc": lambda message, text: message.bcc.append(f"{text}@example.com"),
    "reply_to": lambda message, text: message.reply_to.append(f"{text}@example.com"),
    "extra_headers": lambda message, text: message.extra_headers.update({"X-Code": text}),
    "attachments": lambda message, text: message.attach("code.bin", text.encode(), "application/octet-stream"),
    "alternatives": lambda message, text: message.attach_alternative(text, "text/html"),
    "merge_data": lambda message, text: setattr(message, "merge_data", {"code": text}),
    "_code": lambda message, text: setattr(message, "_code", text),
}


class Stamped(mail.EmailMultiAlternatives):
    _code = ""

    def message(self, **options):
        mime = super().message(**options)
        mime["X-Stamp"] = self._code
        return mime


def test_each_stored_field_has_a_change():
    from django_dhara.mail.content import _FIELDS

    assert set(_FIELDS) <= set(CHANGES)


@pytest.mark.parametrize("field", CHANGES)
def test_a_mail_goes_out_again_only_if_it_has_changed(smtp, field):
    def body(context):
        message = Stamped("Hello", "Text", "shop@example.com", ["ann@example.com"])
        message.attach("terms.txt", "Terms", "text/plain")
        CHANGES[field](message, f"code{min(context.attempt, 2)}")
        message.send()

    fails_after(body)
    assert len(smtp.received) == 2


def test_the_random_boundary_of_an_attachment_does_not_matter(smtp):
    def body(context):
        part = MIMEMultipart() if django.VERSION < (6,) else MIMEPart()
        if isinstance(part, MIMEPart):
            part.make_mixed()
        part.attach(MIMEText(f"Terms {min(context.attempt, 2)}"))
        mail.EmailMessage("Hello", "Text", "shop@example.com", ["ann@example.com"], attachments=[part]).send()

    fails_after(body)
    assert len(smtp.received) == 2


def test_the_order_of_the_recipients_does_not_matter(either, smtp):
    fails_after(lambda context: send(["ann@example.com", "bob@example.com"][:: (-1) ** context.attempt]))
    assert len(smtp.received) == 1


def test_equal_mails_about_other_checkpoints_go_out(either, smtp):
    failing = {1, 2}

    def body(context):
        for number in range((context.checkpoint or {}).get("next", 0), 3):
            send()
            if number in failing:
                raise ValueError(failing.remove(number))
            context.save_checkpoint({"next": number + 1, "a": 1.5})

    fails_after(body)
    assert len(smtp.received) == 3


def test_equal_mails_of_other_steps_and_rows_go_out(either, smtp):
    Note.objects.bulk_create(Note(text=text) for text in "abc")
    failing = {"b", "c", "first", "last"}

    def notify(name):
        send()
        if name in failing:
            raise ValueError(failing.remove(name))

    def body(context):
        context.step("first", lambda: notify("first"))
        context.each("rows", Note.objects.all(), lambda note: notify(note.text))
        context.step("last", lambda: notify("last"))

    result = enqueue(body)
    run_all(include_scheduled=True, raise_errors=False, replay=False)
    result.refresh()
    assert (result.state, failing, len(smtp.received)) == ("COMPLETED", set(), 5)


def test_a_mail_that_was_rolled_back_suppresses_nothing(smtp):
    def body(context):
        with suppress(KeyError), transaction.atomic():
            send()
            if context.attempt == 1:
                raise KeyError

    fails_after(body)
    assert len(smtp.received) == 1


@pytest.mark.parametrize("attempt", [1, 2])
def test_a_transaction_that_is_tried_again_repeats_no_mail(smtp, attempt):
    def body(context):
        for rolls_back in [True] * (context.attempt == attempt) + [False]:
            with transaction.atomic():
                send(), send()
                transaction.set_rollback(rolls_back)

    fails_after(body)
    assert len(smtp.received) == 2


def test_a_failed_callback_does_not_make_a_run_suppress_its_own_mail(smtp, transactional_db):
    def body(context):
        with suppress(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            send()
        gc.collect()
        send()

    fails_after(body, attempts=1)
    assert len(smtp.received) == 2


def test_a_dead_mail_suppresses_nothing(either, smtp):
    smtp.replies["DATA"] = "554 Refused"
    result = enqueue(lambda context: [send(), 1 / 0], max_attempts=4, priority=-1)
    run_everything()
    result.refresh()
    assert (result.state, len(smtp.refused), len(smtp.received)) == ("DEAD", 1, 1)


@pytest.mark.parametrize("is_swept", [False, True])
def test_an_expired_mail_suppresses_nothing(smtp, configure, is_swept, caplog):
    configure(expires=60)
    enqueue(lambda context: [send(), 1 / 0], max_attempts=2, priority=1)
    run_one(raise_errors=False)
    mails.update(expires_at=F("enqueued_at") - timedelta(seconds=1), run_at=F("run_at") + timedelta(hours=not is_swept))
    if is_swept:
        mails.update(state="CANCELED", reason="It expired before it could start.", finished_at=F("enqueued_at"))
    else:
        Row.objects.exclude(function=SEND).update(run_at=F("enqueued_at"))
    run_everything()
    assert (mails.count(), len(smtp.received)) == (2, 1)
    assert "idempotency" not in caplog.text


def test_a_mail_that_an_operator_has_canceled_does_not_come_back(smtp):
    enqueue(lambda context: [send(), 1 / 0], max_attempts=2)
    run_one(raise_errors=False)
    cancel(mails.get().id)
    run_everything()
    assert (mails.get().state, smtp.received) == ("CANCELED", [])


def test_a_copy_sends_its_mail_but_a_revived_task_does_not(smtp):
    result = fails_after(lambda context: send())
    revive(result)
    run_everything()
    assert len(smtp.received) == 1
    transitions.copy_all(here, {UUID(result.id): uuid4()})
    run_everything()
    assert len(smtp.received) == 2


def test_a_receiver_can_report_each_failure(either, smtp):
    def report(**kwargs):
        send()

    attempt_failed.connect(report)
    try:
        fails_after(lambda context: None)
    finally:
        attempt_failed.disconnect(report)
    assert len(smtp.received) == 3


def test_the_mail_of_a_coroutine_is_not_repeated(smtp):
    async def body(context):
        await sync_to_async(send)()
        raise ValueError

    enqueue(body, ascripted, max_attempts=3)
    run_everything()
    assert len(smtp.received) == 1


def prune(backend="default"):
    prune_old(here, "default", backend, State.COMPLETED, older_than=0, keyed_older_than=0)
    for section in retention.keep_sections(backend, State.COMPLETED, older_than=0, keyed_older_than=0):
        retention.prune_batch(here, section, limit=10)


@pytest.mark.parametrize("options", [{}, {"keep": 0}])
def test_a_mail_is_erased_at_once_but_kept_until_its_sender_has_completed(smtp, configure, options):
    configure(**options)
    errors = iter([Snooze(1), Discard()])

    def body(context):
        send()
        for error in errors:
            raise error

    result = enqueue(body)
    run_everything()
    assert mails.update(finished_at=F("finished_at") - timedelta(hours=1)) == 2
    prune()
    assert "private" not in mails.get().payload, "no run can return to the round of the first mail"
    revive(result)
    mails.update(finished_at=F("finished_at") - timedelta(hours=1))
    prune()
    run_everything()
    assert len(smtp.received) == 2
    prune()
    assert mails.get().metadata["dhara.options"]["keep"] > 0, "the pruner does not read it in every round"
    mails.update(finished_at=F("finished_at") - timedelta(hours=1))
    prune()
    assert not mails.exists()


def test_an_expired_mail_is_pruned_although_its_sender_can_be_revived(smtp):
    fails_after(lambda context: send(), attempts=1)
    mails.update(state="CANCELED", reason="It expired before it could start.")
    prune_old(here, "default", "default", State.CANCELED, older_than=0, keyed_older_than=0)
    assert not mails.exists()


def test_a_project_needs_no_secret_key(smtp, monkeypatch):
    monkeypatch.setattr(seals, "settings", keyless := LazySettings())
    keyless.configure()
    fails_after(lambda context: send())
    assert len(smtp.received) == 1


def test_a_key_depends_on_the_secret_key(smtp, settings):
    secrets = count()
    fails_after(lambda context: [setattr(settings, "SECRET_KEY", f"key {next(secrets) // 2}"), send()])
    assert mails.count() == 2


@pytest.mark.parametrize("keeps_summary", [False, True])
def test_the_page_shows_what_was_suppressed(smtp, configure, admin_client, keeps_summary):
    configure(keep_summary=keeps_summary)
    result = fails_after(lambda context: send(), attempts=2)
    page = admin_client.get(reverse("admin:dhara_task_change", args=[result.id])).text
    assert "Email from an earlier run was not enqueued again" in page
    assert f">{mails.get().id}</a>. Messages suppressed" in page
    assert ("ann@example.com" in page) == keeps_summary


def test_the_warning_names_the_attempt_and_links_to_the_mail(smtp, admin_client):
    result = fails_after(lambda context: send(["ann@example.com"]), attempts=2)
    page, mail_id = admin_client.get(reverse("admin:dhara_task_change", args=[result.id])).text, mails.get().id
    assert "Attempt 2 suppressed" in page
    assert f'as task <a href="{reverse("admin:dhara_task_change", args=[mail_id])}">{mail_id}</a>.' in page
