"""Finds every page of the admin from its URL patterns, with an example for each."""

import pytest
from django.contrib.admin.utils import quote
from django.urls import URLResolver, reverse

from django_dhara.access import tokens
from django_dhara.admin.task_list import change_list
from django_dhara.models import BulkChange, Command, Link, Slot, Task
from django_dhara.progress.links import make_grant
from tests.app.by_hand import ship
from tests.browser.shop import a_dead_task
from tests.support.browser_fleet import BUSY
from tests.support.rows import a_task, ago
from tests.support.waits import a_waiting_task


@pytest.fixture
def examples(_warehouse, fleet, office, monkeypatch):
    """The values for the parameters of URLs: an object for each model, and values for some single views."""
    monkeypatch.setattr(change_list, "TASKS_PER_PAGE", 12)  # axe takes long for each row
    Slot.objects.filter(slot__lt=ago(7 * 86_400)).delete()
    dead = a_dead_task()
    follower = a_task("HELD", function="shop.orders.tasks.archive", awaits="succeeded")
    Link.objects.create(owner_id=follower.id, upstream_id=dead.id, kind="AFTER")
    Task.objects.filter(pk=dead.pk).update(error_fingerprint="a1")
    change = BulkChange.objects.create(verb="revive", search="state:dead", user_name="operator", stopped_at=ago(5))
    token, _secret = tokens.create("shop front", ["read", "enqueue"], queues=["email"])
    stack = Command.objects.create(worker_id=BUSY, verb="STACKS", argument={"task": str(dead.pk)})
    editable = a_task("DEAD", function=ship.module_path, payload={"args": [26, "DLH"], "kwargs": {}})
    return {
        "task": dead.pk,
        **dict.fromkeys(("task_edit", "task_correct"), editable.pk),
        "task_run?": "q=by_hand",
        "task_send": a_waiting_task("approval", function="shop.tasks.fulfill").pk,
        "task_dead_group?": f"backend=default&function={dead.function}&error={dead.error_class}&place=a1",
        "bulkchange": change.pk,
        "event": quote("default:order.placed"),
        "limit": quote("default:warehouse"),
        "queue": quote("default:email"),
        "schedule": office.pk,
        "token": token.pk,
        "signed": make_grant(follower.id)[0].sign(),
        "task_progress?": "format=page",
        "worker": BUSY,
        "command": stack.pk,
        "document": "payload",
    }


def views(patterns):
    """Yield the name and the parameters of each of our views."""
    for pattern in patterns:
        if isinstance(pattern, URLResolver):
            yield from views(pattern.url_patterns)
        elif (pattern.name or "").startswith("dhara_"):
            yield pattern.name.removeprefix("dhara_"), [*pattern.pattern.converters]


def pages(site, client, examples):
    """Return the name of each URL that answers with a whole page. A new parameter needs a value in `examples`."""
    found = {reverse("admin:app_list", args=["dhara"]): "overview"}
    for name, parameters in views(site.get_urls()):
        model = name.partition("_")[0]
        values = [examples.get(name, examples[model]) if key.endswith("_id") else examples[key] for key in parameters]
        url = f"{reverse(f'admin:dhara_{name}', args=values)}?{examples.get(f'{name}?', '')}"
        response = client.get(url)
        assert response.status_code in (200, 302, 403, 405), url  # all but the first are actions, or are turned off
        if response.status_code == 200 and b"<html" in response.content:
            found.setdefault(url, name)
    return found
