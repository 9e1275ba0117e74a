"""Every view authorizes its own requests, so `LoginRequiredMiddleware` changes nothing about who gets an answer."""

import re
from pathlib import Path
from uuid import uuid4

import pytest
from django.contrib import admin
from django.test import Client
from django.urls import URLResolver, include, path

import django_dhara
from tests.support.api import a_secret

pytestmark = pytest.mark.django_db

PACKAGE = Path(django_dhara.__file__).parent
URLCONFS = [
    ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts)
    for file in sorted(PACKAGE.rglob("*.py"))
    if b"\nurlpatterns = " in file.read_bytes()
]
OURS = [path(f"{name}/", include(name)) for name in URLCONFS]
urlpatterns = [*OURS, path("admin/", admin.site.urls)]


def addresses(patterns, start="/"):
    for each in patterns:
        address = start + re.sub("<.*?>", lambda part: str(uuid4()) if "uuid" in part[0] else "1", str(each.pattern))
        yield from addresses(each.url_patterns, address) if isinstance(each, URLResolver) else [address]


@pytest.fixture(autouse=True)
def _login_required(settings):
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.contrib.auth.middleware.LoginRequiredMiddleware"]


def test_no_view_redirects_a_program_and_only_livez_and_static_files_are_open(client):
    statuses = {address: client.get(address).status_code for address in addresses(OURS)}
    others = {address: status for address, status in statuses.items() if status != 401}
    static = {address: 200 for address in others if "/docs/" in address and address.endswith((".js", ".css"))}
    assert others == {"/django_dhara.probes/livez": 200, "/django_dhara.progress.urls/1/": 404, **static}


def test_a_token_gets_the_real_answer():
    client = Client(headers={"Authorization": f"Bearer {a_secret()}"})
    for address, status in {"probes/readyz?worker=gone": 503, "api.urls/api/v1/tasks": 200}.items():
        assert client.get(f"/django_dhara.{address}").status_code == status


def test_the_pages_of_the_admin_still_need_a_login(client):
    pages = [address for address in addresses(urlpatterns) if address.startswith("/admin/dhara/")]
    assert {"/login/" in client.get(address)["Location"] for address in pages} == {True}
