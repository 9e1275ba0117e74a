"""A task that sends mail, for tests with real workers."""

import time
from concurrent.futures import ThreadPoolExecutor

from django.core.mail import send_mail
from django.db import connection

from django_dhara import task
from tests.support.polling import NEVER


def _send(name):
    send_mail("Reminder", "Please pay.", "shop@example.com", [f"{name}@example.com"])
    connection.close()


@task(takes_context=True)
def remind(context):
    """The first run hangs before its last message."""
    _send("ann")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(_send, "bob").result()
    if context.lease == 1:
        time.sleep(NEVER)  # until the test kills the worker
    _send("cy")
