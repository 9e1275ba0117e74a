"""The floors of W33, and the site's URLs."""

import json
import os
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

from django.conf import settings
from django.contrib import admin
from django.contrib.auth.models import User
from django.core.mail import EmailMessage
from django.db import connection
from django.http import JsonResponse
from django.test import Client
from django.urls import include, path

from benchmarks.peers.shared import harness
from benchmarks.survey.tasks import for_each, new_lines, new_mails, new_tasks, new_users, own_rows, plain
from django_dhara import enqueue_many


def execute(statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchall() if cursor.description else []


def bulk(count):
    return lambda: enqueue_many([plain.bind(i) for i in range(count)])


def single(count):
    return for_each(plain.enqueue, range(count))


def read(count):
    return partial(execute, "SELECT * FROM dhara_task WHERE id = ANY(%s::uuid[])", new_tasks(count))


def read_each(count):
    return for_each(partial(execute, "SELECT * FROM dhara_task WHERE id = %s"), new_tasks(count, "COMPLETED"))


def count_states(count):
    new_tasks(count)
    return partial(execute, "SELECT queue, state, count(*) FROM dhara_task GROUP BY 1, 2")


def update(count):
    return partial(execute, "UPDATE dhara_task SET run_at = now() WHERE id = ANY(%s::uuid[])", new_tasks(count))


def update_each(count):
    return for_each(partial(execute, "UPDATE dhara_task SET run_at = now() WHERE id = %s"), new_tasks(count))


def _store(value):
    execute("INSERT INTO bench_document VALUES (%s::jsonb)", json.dumps(value))


def store_lines(count):
    return partial(_store, new_lines(count))


def dump_lists(count):
    return partial(json.dumps, [[i, 1] for i in range(count)])


def build_mails(count):
    """Any email backend builds each message."""
    mails = [EmailMessage(*mail) for mail in new_mails(count)]
    return lambda: enqueue_many([plain.bind(len(mail.message().as_bytes())) for mail in mails])


def check_site(queue):
    site = Path(harness.__file__).with_name("new_site.py")
    variables = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    variables |= {"BENCH_SITE_DATABASE": json.dumps(settings.DATABASES["default"]), "PYTHONDONTWRITEBYTECODE": ""}
    return partial(subprocess.check_output, [sys.executable, site, "check", queue], env=variables)


def check_plain_site(count):
    return check_site("none")


@cache
def operator():
    """Return a client that is logged in as a superuser."""
    client = Client()
    client.force_login(User.objects.get_or_create(username="operator", is_staff=True, is_superuser=True)[0])
    return client


def request(method, address, data=None, client=None, **options):
    """Return a call that sends a request, and fails unless that succeeds."""
    send = getattr(client or operator(), method)

    def call():
        response = send(address, data, **options)
        if response.status_code >= 400:
            raise RuntimeError(f"{address}: {response.status_code} {response.content[:500]}")
        return response

    return call


def post_lines(count):
    return request("post", "/plain/", json.dumps(new_lines(count)), content_type="application/json")


def post_rows(count):
    return request("post", "/plain/rows/", json.dumps([*range(count)]), content_type="application/json")


def get_rows(count):
    new_tasks(count)
    return request("get", "/plain/rows/", {"limit": count})


def show_list(count):
    new_users(count)
    return request("get", "/admin/auth/user/")


def change_selected(count):
    selected = [user.pk for user in new_users(count)]
    return request("post", "/admin/auth/user/", {"action": "deactivate", "_selected_action": selected})


def deactivate(model_admin, request, users):
    model_admin.log_deletions(request, users)
    users.update(is_active=False)


def _echo(request):
    _store(value := json.loads(request.body))
    return JsonResponse(value, safe=False)


def _rows(request):
    if request.method == "POST":
        enqueue_many([plain.bind(value) for value in json.loads(request.body)])
    rows = own_rows().order_by("-id").values("id", "function", "queue", "state", "payload", "enqueued_at", "run_at")
    return JsonResponse(list(rows[: int(request.GET.get("limit", 1000))]), safe=False)


admin.site.get_model_admin(User).actions = [*admin.site.get_model_admin(User).actions, deactivate]
urlpatterns = [
    path("admin/", admin.site.urls),
    path("dhara/", include("django_dhara.api.urls")),
    path("plain/", _echo),
    path("plain/rows/", _rows),
]
