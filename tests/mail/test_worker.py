"""Django's password reset goes through a real worker to a real SMTP server."""

import re

import pytest
from django.contrib.auth.models import User

from django_dhara.models import LimitKey
from django_dhara.models import Task as Row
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
