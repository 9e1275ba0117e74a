"""Our entries on the admin's index page do not get in the way of a project's own code."""

from django.contrib import admin

from django_dhara.admin.entries import DeadLetter, Overview
from tests.support.admin import LIST, a_client


def test_a_later_override_of_the_app_list_applies_and_may_add_bare_entries(db, monkeypatch):
    client, original = a_client("view_task"), admin.AdminSite.get_app_list
    client.get(LIST)
    extra = {"name": "Our reports", "app_url": "/reports/", "models": []}
    monkeypatch.setattr(admin.AdminSite, "get_app_list", lambda *args: [*original(*args), extra])
    for address in "/admin/", LIST:
        assert extra in client.get(address).context["available_apps"]


def test_the_placeholder_models_can_be_queried(db):
    for model in Overview, DeadLetter:
        assert (model.objects.count(), [*model._default_manager.filter(pk=1)]) == (0, [])
