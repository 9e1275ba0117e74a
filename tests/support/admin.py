"""Clients and readers for the pages of the admin."""

import re
from contextlib import contextmanager
from html import unescape
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection, connections
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_dhara.database import tuning
from django_dhara.models import Worker
from tests.support.rows import WORKER

LIST = "/admin/dhara/task/"
ALL = ("view_task", "cancel_task", "revive_task", "run_task_now", "view_worker")


@contextmanager
def queries():
    with CaptureQueriesContext(connection) as captured:
        captured.texts = []
        yield captured.texts
    captured.texts += [query["sql"] for query in captured.captured_queries]


def a_client(*permissions, superuser=False):
    """A client logged in as a member of the staff with these permissions."""
    user = User.objects.create_user(f"user{uuid4().hex[:8]}", is_staff=True, is_superuser=superuser)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client()
    client.force_login(user)
    client.user = user
    return client


def page_of(task):
    return reverse("admin:dhara_task_change", args=[task.pk])


def button(verb, task):
    return reverse(f"admin:dhara_task_{verb}", args=[task.pk])


def act(client, verb, tasks, *, address=LIST, **more):
    """Post a confirmed action of the task list, and follow the redirect."""
    data = {"action": verb, "_selected_action": [str(task.pk) for task in tasks], "confirmed": "yes", **more}
    return client.post(address, data, follow=True)


def is_not_pressed(client, address, page):
    """A GET of a button's address changes nothing and leads to its page; other methods are refused."""
    return (client.get(address).get("Location"), client.put(address).status_code) == (page, 405)


def messages(response):
    return [str(message) for message in response.context["messages"]]


def shown(response):
    """The text of a page, without tags."""
    assert response.status_code == 200
    body = re.sub(r"</?(a|bdi|code|time|wbr)\b[^>]*>", "", response.content.decode())
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", body)).split())


def a_worker(**columns):
    values = {"id": WORKER, "backend": "default", "name": "w1", "host": "box7", "pid": 4711, "version": "2.1.0"}
    values |= {"concurrency": 10, "lease_seconds": 30.0}
    return Worker.objects.create(**{**values, **columns})


@pytest.fixture
def second_database(transactional_db, settings):
    """An alias `queue` for the same database, with separate Dhara tables in their own schema."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA second")
        for table in connection.introspection.table_names():
            if table.startswith("dhara_"):
                cursor.execute(f"CREATE TABLE second.{table} (LIKE public.{table} INCLUDING ALL)")
    path = "second,frozen,pg_catalog"  # the schema `frozen` exists only with `frozen_clock`
    options = {**connection.settings_dict.get("OPTIONS", {}), "options": f"-c search_path={path}"}
    far = type(connections["default"])({**connection.settings_dict, "OPTIONS": options}, "queue")
    # Connect before registering the alias, because tests may not connect to an alias that they have not declared.
    far.ensure_connection()
    connections.settings["queue"], connections["queue"] = far.settings_dict, far
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": backend, "far": {**backend, "OPTIONS": {"DATABASE": "queue"}}, "same": backend}
    yield "queue"
    far.close()
    del connections["queue"], connections.settings["queue"]
    with connection.cursor() as cursor:
        cursor.execute("DROP SCHEMA second CASCADE")


@pytest.fixture
def no_timeouts(monkeypatch):
    """Keeps a busy machine from leaving out a part of a page."""
    set_local = tuning._set_local

    def with_a_minute(alias, values, *args):
        return set_local(alias, {**values, "statement_timeout": "60s"}, *args)

    monkeypatch.setattr(tuning, "_set_local", with_a_minute)


GROUP = "/admin/dhara/task/dead/group/"


def group_of(task, **more):
    names = {"backend": task.backend, "function": task.function}
    names |= {"error": task.error_class} if task.error_class is not None else {}
    names |= {"place": task.error_fingerprint} if task.error_fingerprint is not None else {}
    return f"{GROUP}?{urlencode({**names, **more})}"


TRACE = """Traceback (most recent call last):
  File "/srv/venv/lib/python3.13/site-packages/django_dhara/run/execution.py", line 88, in _call
    return function(*args, **kwargs)
           ~~~~~~~~^^^^^^^^^^^^^^^^^
  File "/srv/shop/orders/tasks.py", line 41, in send_receipt
    smtp.send_message(message)
  File "/usr/lib/python3.13/smtplib.py", line 908, in sendmail
    raise SMTPRecipientsRefused(senderrs)
  File "/srv/venv/lib/python3.13/site-packages/sentry_sdk/hub.py", line 5, in wrapped
    raise
  [Previous line repeated 3 more times]
smtplib.SMTPRecipientsRefused: {'a@example.org': (451, b'4.7.1')}
"""
