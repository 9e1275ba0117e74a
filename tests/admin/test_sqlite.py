"""On a database other than PostgreSQL, each page shows a notice."""

import re
import uuid

import pytest
from django.contrib import admin
from django.db import connections

pytestmark = pytest.mark.thorough

NOTICE = "This page needs PostgreSQL, but the database “default” uses SQLite."


@pytest.fixture(autouse=True)
def _sqlite(db, settings, monkeypatch):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    monkeypatch.setattr(connections["default"], "vendor", "sqlite")
    monkeypatch.setattr(connections["default"], "display_name", "SQLite")


def all_urls():
    yield "/admin/dhara/"
    for model, model_admin in admin.site._registry.items():
        for pattern in model_admin.urls if model._meta.app_label == "dhara" else ():
            route = re.sub(r"<int:\w+>", "1", str(pattern.pattern))
            yield f"/admin/dhara/{model._meta.model_name}/{re.sub(r'<[^>]+>', str(uuid.uuid4()), route)}"


def test_every_page_shows_a_notice(admin_client):
    urls = list(all_urls())
    assert len(urls) > 40
    for url in urls:
        for send in (admin_client.get, admin_client.post):
            response = send(url, follow=True)
            assert (response.status_code, NOTICE in response.text) == (200, True), url


def test_the_index_keeps_working(admin_client):
    page = admin_client.get("/admin/").text
    assert "/admin/dhara/task/" in page
    assert NOTICE not in page


def test_the_notice_needs_a_login_and_the_permission(client, django_user_model):
    assert client.get("/admin/dhara/task/").url.startswith("/admin/login/")
    client.force_login(django_user_model.objects.create_user("ada", is_staff=True))
    assert client.get("/admin/dhara/task/").status_code == 403
