"""Temporary failures are retried, permanent ones are not, and error reports are neither lost nor repeated."""

import logging
import ssl

import django
import pytest
from django.core import mail
from django.core.mail.backends import locmem
from django.db import Error, OperationalError, connection, transaction
from django.utils.log import AdminEmailHandler

from django_dhara import revive, task
from django_dhara.compat import task_backends
from django_dhara.mail import EmailBackend, content
from django_dhara.models import Attempt
from django_dhara.models import Task as Row
from django_dhara.testing import run_all, run_one
from tests.support.mail import backend, parse, run_once, send
from tests.support.mail_settings import HAS_MAILERS, LOCMEM

pytestmark = pytest.mark.versions
ANN, BOB, CY = "ann@example.com", "bob@example.com", "cy@example.com"


@pytest.fixture(autouse=True)
def _retries_are_not_due_at_once(monkeypatch):
    monkeypatch.setattr("django_dhara.retry.Exponential.__call__", lambda *args: 60)


@pytest.mark.parametrize(
    ("step", "reply", "state"),
    [
        ("DATA", "451 Busy", "PENDING"),
        (ANN, "450 Greylisted", "PENDING"),
        ("DATA", "554 Spam", "DEAD"),
        (ANN, "550 No such user", "DEAD"),
    ],
)
def test_only_temporary_replies_are_retried(smtp, step, reply, state):
    smtp.replies[step] = reply
    send()
    row = run_once()
    assert (row.state, row.max_attempts, smtp.received) == (state, 100, [])
    assert reply in Attempt.objects.get().traceback
    revive(row.id)
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[ANN]])


def test_every_attempt_has_the_message_id_and_the_date_of_the_enqueue(smtp, monkeypatch):
    send()
    headers = content.QueuedMessage(Row.objects.get().payload["private"])._generated_headers
    smtp.replies["DATA"] = "451 Busy"
    run_once()
    run_once()
    sent = [
        {name: message[name] for name in ("Message-ID", "Date")} for message in map(parse, smtp.refused + smtp.received)
    ]
    assert sent == [headers, headers]


@pytest.mark.parametrize("keeps", [True, False])
def test_only_the_deferred_recipients_are_retried(smtp, caplog, configure, keeps):
    configure(keep_summary=keeps)
    smtp.replies = {BOB: "452 Mailbox full", CY: "550 No such user"}
    send([ANN, BOB, CY])
    row = run_once()
    assert row.state == "PENDING"
    assert "example" not in str(row.checkpoint)
    assert f"{CY}: 550 No such user" in caplog.text
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[ANN], [BOB]])
    [warning] = task_backends["default"].get_result(str(row.id)).warnings  # it outlasts the erased message
    assert warning[:2] == ("recipients_refused", f"The mail server refused {CY}: 550" if keeps else "")


def test_a_message_that_reached_someone_is_not_dead_when_the_rest_is_refused(smtp):
    send([ANN, BOB])
    for reply in ("452 Mailbox full", "550 No such user"):
        smtp.replies[BOB] = reply
        row = run_once()
    assert (row.state, smtp.recipients) == ("COMPLETED", [[ANN]])


def test_a_failure_after_the_message_was_accepted_does_not_send_it_again(smtp, monkeypatch):
    def quit_(self):
        self.close()
        raise TimeoutError

    monkeypatch.setattr("smtplib.SMTP.quit", quit_)
    send()
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[ANN]])


def http_error(status):
    return type("ServiceError", (OSError,), {"status_code": status})()


@pytest.mark.parametrize(
    ("outcome", "state"),
    [
        (ConnectionRefusedError(), "PENDING"),
        (ssl.SSLCertVerificationError(), "PENDING"),
        (http_error(429), "PENDING"),
        (http_error(503), "PENDING"),
        (http_error(422), "DEAD"),
        (ValueError("unsupported"), "DEAD"),
        (0, "CANCELED"),
    ],
)
def test_the_failures_of_other_backends_are_classified(db, configure, monkeypatch, outcome, state):
    def send_messages(self, messages):
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    configure(LOCMEM)
    monkeypatch.setattr(locmem.EmailBackend, "send_messages", send_messages)
    send()
    assert run_once().state == state


class Always(dict):
    """Replies that the server gives every time."""

    pop = dict.get


@pytest.fixture
def admins(settings):
    settings.ADMINS = [BOB] if django.VERSION >= (6, 0) else [("Bob", BOB)]
    logger, handler = logging.getLogger("django"), AdminEmailHandler(include_html=True)
    handler.setLevel(logging.ERROR)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logger, "handlers", [handler])
        patch.setattr(logging.getLogger("django_tasks"), "handlers", [handler])
        yield


def test_error_reports_need_no_database(smtp, admins):
    with transaction.atomic():
        with pytest.raises(Error), connection.cursor() as cursor:
            cursor.execute("SELECT 1 / 0")
        mail.mail_admins("Broken", "")
        logging.getLogger("django.request").error("Broken")
        transaction.set_rollback(True)
    assert (smtp.recipients, Row.objects.count()) == ([[BOB], [BOB]], 0)


def test_a_report_that_cannot_be_sent_is_enqueued_and_survives_a_rollback(smtp, admins, transactional_db):
    smtp.replies["DATA"] = "451 Busy"
    with transaction.atomic():
        mail.mail_admins("Broken", "")
        transaction.set_rollback(True)
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[BOB]])


@task
def report_and_fail():
    mail.mail_admins("Broken", "")
    raise ValueError("failed on purpose")


def test_an_enqueued_report_is_not_a_repeated_effect(smtp, admins, transactional_db):
    smtp.replies["DATA"] = "451 Busy"
    result = report_and_fail.enqueue()
    run_one(raise_errors=False)
    result.refresh()
    assert (Row.objects.count(), len(result.errors), result.warnings) == (2, 1, ())
    assert not Row.objects.exclude(idempotency_key=None).exists(), "a retry's report would be suppressed"


def test_reports_about_dead_mail_do_not_loop(smtp, admins, transactional_db):
    smtp.replies = Always(DATA="554 No")
    send()
    run_all(max_runs=5, raise_errors=False)
    ended = Row.objects.order_by("id").values_list("function", "state")
    assert [(path.rpartition(".")[2], state) for path, state in ended] == [
        ("send_email", "DEAD"),
        ("send_error_report", "DEAD"),
    ]
    original, *reports = (envelope.content for envelope in smtp.refused)
    assert len(reports) == 3
    assert b"secret link" in original
    private = Row.objects.order_by("id")[0].payload["private"]
    html = parse(smtp.refused[1]).get_body(["html"]).get_content()
    assert "secret link" not in html
    assert private[:40] not in html


def test_a_handler_that_mails_warnings_does_not_loop_when_nothing_works(smtp, admins, monkeypatch):
    def fail(*args):
        raise OperationalError

    smtp.replies = Always(DATA="451 Busy")
    monkeypatch.setattr(EmailBackend, "_enqueue", fail)
    monkeypatch.setattr(logging.getLogger("django_dhara.mail"), "handlers", [AdminEmailHandler()])
    backend(fail_silently=True).send_messages([mail.EmailMessage(to=[ANN])])
    assert len(smtp.refused) == 1


def test_a_worker_whose_backend_wraps_itself_keeps_the_message(smtp, configure):
    send()
    configure(f"{EmailBackend.__module__}.EmailBackend")
    assert run_once().state == "PENDING"
    assert "would be enqueued again" in Attempt.objects.get().traceback


@pytest.mark.skipif(not HAS_MAILERS, reason="needs Django 6.1 or later")
def test_a_message_from_before_the_switch_to_mailers_is_delivered(smtp):
    send()
    row = Row.objects.get()
    row.payload["kwargs"]["mailer"] = None
    Row.objects.update(payload=row.payload)
    assert (run_once().state, smtp.recipients) == ("COMPLETED", [[ANN]])
