"""An admin site of a project's own: links stay on it, and lead nowhere that it does not have."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.contrib.admin import AdminSite
from django.db.models.functions import Now
from django.urls import path

from django_dhara import every, publish, schedules, search
from django_dhara.admin import (
    BulkChangeAdmin,
    EventAdmin,
    QueueAdmin,
    ScheduleAdmin,
    TaskAdmin,
    TokenAdmin,
    WorkerAdmin,
)
from django_dhara.events.topics import Topic
from django_dhara.models import BulkChange, Event, Queue, Schedule, Task, Token, Worker
from django_dhara.operate import bulk
from django_dhara.states import State
from example_project.urls import urlpatterns as ours
from tests.app.tasks import add
from tests.support.admin import a_client, a_worker, group_of
from tests.support.rows import WORKER, a_task, an_attempt, everything

ADMINS = {
    Task: TaskAdmin,
    Schedule: ScheduleAdmin,
    Event: EventAdmin,
    Worker: WorkerAdmin,
    Queue: QueueAdmin,
    BulkChange: BulkChangeAdmin,
    Token: TokenAdmin,
}


def a_site(name, *models):
    site = AdminSite(name=name)
    for model in models:
        site.register(model, ADMINS[model])
    return path(f"{name}/", site.urls)


#: One with all of it, and some that show a part.
SITES = {"ops": tuple(ADMINS), "desk": (Task,), "fleet": (Worker, Queue), "clock": (Schedule, Event)}
urlpatterns = [*ours, *(a_site(name, *models) for name, models in SITES.items())]
pytestmark = [pytest.mark.thorough, pytest.mark.urls(__name__)]


@pytest.fixture
def pages(db):
    """The pages of each model, with rows that have a link for everything."""
    a_worker(heartbeat_at=Now())
    running = a_task(State.RUNNING)
    waiting, dead = a_task(parent_id=running.pk), a_task(State.DEAD, error_class="x.E", error_fingerprint="f00")
    an_attempt(dead)
    Queue.objects.create(backend="default", name="default", paused_at=Now())
    change = bulk.create("default", "cancel", search.parse("state:dead"))
    schedule = schedules.set("nightly", every(days=1), add.bind(1))
    nightly = schedules.run_now("nightly")
    publish(Topic("test.nobody", keep=timedelta(days=1)))
    group = group_of(dead).removeprefix("/admin/dhara/")
    tasks = [f"task/{task.pk}/{page}/" for task in (running, waiting, dead) for page in ("change", "live")]
    tasks.append(f"task/{nightly}/change/")
    return {
        Task: ["task/", "task/dead/", group, *tasks],
        Schedule: ["schedule/", "schedule/add/", f"schedule/{schedule.pk}/change/"],
        Event: ["event/", "event/default_3Atest.nobody/change/"],
        Worker: ["worker/", f"worker/{WORKER}/change/"],
        Queue: ["queue/", "queue/default_3Adefault/change/"],
        BulkChange: ["bulkchange/", f"bulkchange/{change.pk}/change/"],
        Token: ["token/", "token/add/"],
    }


@pytest.mark.parametrize("site", SITES)
def test_every_page_stays_on_its_site(pages, site):
    client = a_client(superuser=True)
    for address in ["", *(page for model in SITES[site] for page in pages[model])]:
        response = client.get(f"/{site}/dhara/{address}")
        assert response.status_code == 200, address
        found = {unescape(link) for link in re.findall(r'(?:href|action)="([^"]*)"', response.content.decode())}
        assert not [link for link in found if link.startswith("/admin/")], address
        assert 'href=""' not in response.content.decode(), address


@pytest.mark.parametrize("site", SITES)
def test_the_start_page_and_the_sidebar_have_the_overview_and_dead_letters(db, site):
    has_tasks = Task in SITES[site]
    for client, is_shown in (a_client(superuser=True), has_tasks), (a_client("view_queue"), False):
        body = client.get(f"/{site}/").content.decode()
        for address, name in ("overview/", "Overview"), ("task/dead/", "Dead letters"):
            links = re.findall(rf'<a href="/{site}/dhara/{address}"[^>]*>{name}</a>', body)
            assert len(links) == is_shown, (client, address)
    if has_tasks:
        client = a_client(superuser=True)
        assert client.get(f"/{site}/dhara/overview/").url == f"/{site}/dhara/"
        assert 'aria-current="page">Dead letters</a>' in client.get(f"/{site}/dhara/task/dead/").content.decode()


def test_a_site_without_the_bulk_change_admin_refuses_bulk_changes(pages):
    client, before = a_client(superuser=True), everything()
    assert "select_across" not in client.get("/desk/dhara/task/").content.decode()
    assert "Delete all" not in client.get(f"/desk/dhara/{pages[Task][2]}").content.decode()
    everywhere = {"action": "cancel", "select_across": "1", "confirmed": "yes"}
    assert client.post("/desk/dhara/task/", everywhere).status_code == 400
    assert everything() == before
    assert BulkChange.objects.count() == 1
