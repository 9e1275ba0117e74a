"""The tabs, the order of the pages, and the controls that all lists share."""

import re

import pytest
from django.contrib import admin

from django_dhara.access import tokens
from django_dhara.admin import QueueAdmin, TaskAdmin, lists
from django_dhara.models import BulkChange, Queue, Task
from django_dhara.operate.queues import pause
from tests.support.admin import a_client, a_worker, shown
from tests.support.rows import a_task

pytestmark = [pytest.mark.versions, pytest.mark.django_db]

ROOT = "/admin/dhara/"
LISTS = ["task/", "task/dead/", "queue/", "worker/", "schedule/", "event/", "limit/", "bulkchange/", "token/"]


def tabs(response):
    """The labels of the tabs. The current one has a star."""
    nav = response.content.decode().partition('class="dhara-nav"')[2].partition("</nav>")[0]
    return [
        label + "*" * bool(current) for current, label in re.findall(r'"( aria-current="page")?>([^<\n]+)</a>', nav)
    ]


def rows(response):
    return response.content.decode().partition('id="result_list"')[2].partition("</table>")[0].count('scope="row"')


def test_the_tabs_lead_only_to_pages_that_the_user_may_see():
    assert tabs(a_client("view_queue", "view_worker").get(f"{ROOT}worker/")) == ["Queues", "Workers*"]
    assert tabs(a_client("view_task").get(f"{ROOT}task/dead/")) == [
        "Overview",
        "Tasks",
        "Dead letters*",
        "Bulk changes",
    ]


def test_the_index_lists_the_overview_first():
    [app] = a_client("view_task").get("/admin/").context["app_list"]
    assert [model["name"] for model in app["models"]] == ["Overview", "Tasks", "Dead letters", "Bulk changes"]


def test_a_site_with_an_order_of_its_own_keeps_it(rf):
    class Site(admin.AdminSite):
        def get_app_list(self, request, app_label=None):
            return [{**app, "models": app["models"][::-1]} for app in super().get_app_list(request, app_label)]

    site, request = Site(name="own"), rf.get("/")
    site.register(Task, TaskAdmin)
    site.register(Queue, QueueAdmin)
    request.user = a_client(superuser=True).user
    [app] = site.get_app_list(request)
    assert [model["name"] for model in app["models"]] == ["Tasks", "Queues", "Overview", "Dead letters"]


@pytest.mark.parametrize("address", LISTS)
def test_every_list_has_the_same_search_box_and_takes_any_text(address):
    a_task("DEAD", queue="email")
    a_worker()
    tokens.create("ci", ["read"])
    BulkChange.objects.create(verb="revive", search="state:dead")
    client = a_client(superuser=True)
    response = client.get(ROOT + address, {"q": "<nowhere>"})
    assert "admin/dhara/list/search.html" in [template.name for template in response.templates]
    assert 'value="&lt;nowhere&gt;"' in response.content.decode()
    assert rows(response) == 0
    assert client.get(ROOT + address, {"q": "\0", "p": "x"}, follow=True).status_code == 200


def test_queues_are_searched_filtered_and_paged(monkeypatch):
    monkeypatch.setattr(lists, "ROWS_PER_PAGE", 2)
    for name in ("mail-a", "mail-b", "Mail-c", "images"):
        a_task(queue=name)
    pause("mail-b")
    client = a_client("view_queue")
    first = client.get(f"{ROOT}queue/?q=MAIL")
    assert (rows(first), "3 queues" in shown(first)) == (2, True)
    assert 'href="?q=MAIL&amp;p=2"' in first.content.decode()
    assert rows(client.get(f"{ROOT}queue/?q=MAIL&p=2")) == 1
    paused = client.get(f"{ROOT}queue/?q=MAIL&status=paused")
    assert [queue.row.queue for queue in paused.context["rows"]] == ["mail-b"]
    assert '<input type="hidden" name="status" value="paused">' in paused.content.decode()


def test_dead_letters_are_searched_by_their_error():
    a_task("DEAD", error_class="builtins.KeyError")
    a_task("DEAD", error_class="smtplib.Refused")
    seen = shown(a_client("view_task").get(f"{ROOT}task/dead/?q=keyerror"))
    assert "1 KeyError" in seen
    assert "Refused" not in seen
