"""The emails of django-celery-email are hidden without any setting, since they may hold a password-reset link."""

import pytest

from django_dhara import search, task
from django_dhara.models import Task
from django_dhara.states import State
from tests.support.admin import LIST, a_client
from tests.support.api import Api, problem
from tests.support.rows import a_task, ago

pytestmark = pytest.mark.django_db

NAME, SECRET = "djcelery_email_send_multiple", "c0ffee-token"
BODY = f"Please go to the following page: https://shop.example/reset/{SECRET}/"
MAIL = {"subject": "Password reset", "to": ["root@shop.example"], "body": BODY, "alternatives": [[BODY, "text/html"]]}
BY_POSITION = {"args": [[MAIL], {"password": SECRET}], "kwargs": {}}


def unchanged(function, payload):
    return payload


@task
def send_emails(messages, backend_kwargs=None): ...


@pytest.mark.parametrize("payload", [BY_POSITION, {"args": [], "kwargs": {"messages": MAIL, "password": SECRET}}])
@pytest.mark.parametrize("options", [{}, {"REDACT": f"{__name__}.unchanged"}])
def test_only_the_subject_and_the_recipients_are_shown(settings, payload, options):
    settings.DHARA = options
    id_, client = a_task(function=NAME, payload=payload).pk, a_client("view_task")
    for address in f"{LIST}{id_}/change/", f"{LIST}{id_}/document/payload/", f"/dhara/api/v1/tasks/{id_}":
        text = client.get(address).getvalue().decode()
        assert (SECRET in text, "Password reset" in text, "root@shop.example" in text) == (False, True, True)


def test_a_search_does_not_confirm_a_guess():
    payload = {"args": [[MAIL], {"login": SECRET}], "kwargs": {}}
    mail, other = a_task(function=NAME, payload=payload), a_task(payload=payload)
    for text in f'payload.0.0.body:"{BODY[:-5]}…"', SECRET:
        assert [*search.page("default", search.parse(text)).ids] == [other.pk]
    assert {*search.page("default", search.parse("root@shop.example")).ids} == {mail.pk, other.pk}


def test_a_mail_cannot_be_sent_to_another_server_even_if_the_task_is_renamed(settings):
    settings.CELERY_EMAIL_TASK_CONFIG = {"name": send_emails.module_path}
    id_, client = send_emails.enqueue([MAIL]).id, a_client("view_task", "enqueue_task")
    Task.objects.update(state=State.CANCELED, finished_at=ago(1))
    for page in "edit", "correct":
        response = client.get(f"{LIST}{id_}/{page}/", follow=True)
        assert response.redirect_chain
        assert SECRET not in response.content.decode()
    problem(Api(client=client).post(f"/tasks/{id_}/correct", {"arguments": {"backend_kwargs": {"port": 1}}}), 403)
