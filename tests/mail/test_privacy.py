"""The content of a message is never shown, and only the email backend can enqueue one."""

import json
from types import SimpleNamespace

import pytest
import sentry_sdk
from django.urls import reverse

from django_dhara import signals
from django_dhara.admin.schedule_pages.schedule_data import schedulable_functions
from django_dhara.contrib.celery.app.control import _describe_task
from django_dhara.contrib.sentry import arguments, reports
from django_dhara.database import sql
from django_dhara.mail.tasks import send_email, send_error_report
from django_dhara.models import Task as Row
from django_dhara.pruning.retention import erase_all
from tests.support.admin import LIST, a_client, group_of, page_of
from tests.support.api import Api, a_secret, problem
from tests.support.mail import run_once, send
from tests.support.observers import report_to

pytestmark = pytest.mark.thorough


def hide_recipients(function, payload):
    assert "private" not in payload
    return {**payload, "kwargs": {**payload["kwargs"], "to": "…"}}


@pytest.mark.parametrize("redact", ["", f"{__name__}.hide_recipients"])
def test_no_page_or_response_shows_the_content(smtp, settings, caplog, redact):
    settings.DHARA = {"REDACT": redact}
    smtp.replies["ann@example.com"] = "550 ann@example.com is unknown"
    send(subject="Your password")
    row, client = run_once(), a_client(superuser=True)
    pages = [page_of(row), group_of(row), reverse("admin:dhara_task_document", args=[row.pk, "payload"])]
    texts = [client.get(page).content.decode() for page in pages]
    texts.append(Api(a_secret()).get(f"/tasks/{row.pk}").content.decode())
    texts.append(str(_describe_task(row, SimpleNamespace(name="worker"), safe=True)))
    for text in texts:
        assert "Your password" in text
        assert ("ann@example.com" in text) == (not redact)
    texts += [str(_describe_task(row, SimpleNamespace(name="worker"))), caplog.text]
    texts.append(repr(send_email.get_result(str(row.pk)).kwargs))
    for text in texts:
        assert "secret link" not in text
        assert row.payload["private"][:40] not in text


def test_the_content_cannot_be_searched(smtp):
    send()
    row, client = Row.objects.get(), a_client(superuser=True)

    def finds(query):
        return page_of(row) in client.get(LIST, {"q": query}).content.decode()

    assert finds("payload.to:ann@example.com")
    assert not finds(f'payload.private:"{row.payload["private"]}"')
    assert not finds(f"payload.private:{row.payload['private'][:2]}*")


def test_sentry_gets_no_content_even_if_it_may_have_arguments(smtp, settings):
    settings.DHARA, events = {"SENTRY_ARGUMENTS": True}, []
    smtp.replies["DATA"] = "554 Spam"
    send()
    report_to(tell=events.append, default_integrations=False)
    signals.task_dead.connect(reports.report_dead)
    try:
        row = run_once()
    finally:
        signals.task_dead.disconnect(reports.report_dead)
        sentry_sdk.get_global_scope().set_client(None)
    crumb = {"message": "INSERT INTO dhara_task", "data": {"db.params": [json.dumps(row.payload)]}}
    text = json.dumps([events, arguments.without_private_parts({"breadcrumbs": [crumb]})])
    assert "ann@example.com" in text
    assert '"vars"' in text
    assert "secret link" not in text
    assert row.payload["private"][:40] not in text


@pytest.mark.parametrize("task", [send_email, send_error_report])
def test_only_the_email_backend_can_enqueue_a_message(db, task):
    api, call = Api(a_secret()), {"type": task.module_path, "payload": {"to": "", "subject": "", "mailer": None}}
    for response in (api.post("/tasks", call), api("PUT", "/schedules/mail", call | {"cron": "0 3 * * *"})):
        problem(response, 400, "type")
    assert task.module_path not in schedulable_functions()
    task.enqueue(**call["payload"])
    assert run_once().state == "DEAD"


def test_keep_summary_keeps_a_long_list_of_recipients(smtp, configure):
    configure(keep_summary=True)
    send(to=(addresses := [f"user{number}@example.com" for number in range(500)]))
    assert Row.objects.get().payload["kwargs"]["to"].split(", ") == addresses


def test_keep_summary_does_not_make_a_message_too_large(smtp, configure, settings):
    configure(keep_summary=True)
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"MAX_PAYLOAD_BYTES": 5000}}}
    assert send(to=[f"user{number}@example.com" for number in range(500)]) == 1


@pytest.mark.parametrize("keeps", [False, True])
def test_keep_summary_keeps_the_recipients_and_the_subject_but_not_the_content(smtp, configure, keeps):
    configure(keep_summary=keeps)
    send(subject="Your password")
    row, client = run_once(), a_client("view_task")
    erase_all(sql.on("default"), "default")
    assert erase_all(sql.on("default"), "default") == 0
    assert Row.objects.get().payload.keys() == {"args", "kwargs"}
    for address in (f"{LIST}?q=ann@example.com", page_of(row)):
        assert ("Your password" in client.get(address).text) == keeps
