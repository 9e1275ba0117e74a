"""Django's password reset goes through a real worker to a real SMTP server."""

import re

import pytest
from django.contrib.auth.models import User

from django_dhara.models import LimitKey
from django_dhara.models import Task as Row
from tests.app import mailing
from tests.support.mail import parse
from tests.support.polling import until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
def test_a_password_reset_link_is_delivered_and_then_erased(crew, smtp, client, settings, flags):
    settings.ROOT_URLCONF = "django.contrib.auth.urls"
    User.objects.create_user("ann", "ann@example.com", "password")
    client.post("/password_reset/", {"email": "ann@example.com"})
    assert (Row.objects.count(), smtp.received) == (1, [])
    worker = crew.start(*flags, DJANGO_SETTINGS_MODULE="tests.mail.settings", SMTP_PORT=smtp.port)
    [envelope] = until(lambda: smtp.received)
    [link] = re.findall(r"/reset/\S+", parse(envelope).get_content())
    assert client.get(link).url.endswith("/set-password/")
    until(lambda: (row := Row.objects.get()).state == "COMPLETED" and "private" not in row.payload)
    assert link not in worker.log
    assert LimitKey.objects.exists(), "the worker has applied the rate"


def test_the_mail_of_a_killed_worker_is_not_repeated(crew, smtp):
    env = {"DJANGO_SETTINGS_MODULE": "tests.mail.settings", "SMTP_PORT": smtp.port}
    result, worker = mailing.remind.enqueue(), crew.start(**env)
    until(lambda: Row.objects.filter(state="COMPLETED").count() == 2)
    worker.kill()
    crew.rescue(worker)
    crew.start(**env)
    until(lambda: Row.objects.filter(state="COMPLETED").count() == 4)
    assert sorted(smtp.recipients) == [["ann@example.com"], ["bob@example.com"], ["cy@example.com"]]
    assert Row.objects.filter(parent_id=result.id).count() == 3
    result.refresh()
    assert [warning.kind for warning in result.warnings] == ["mail_suppressed"] * 2
