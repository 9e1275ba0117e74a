"""Follows the admin's links: a number opens a list of that size, and nobody gets a link that they may not open."""

import re
from functools import cache, partial
from html import unescape
from urllib.parse import parse_qs, urljoin, urlsplit
from uuid import uuid4

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission
from django.db import connection
from django.db.models.functions import Now
from django.urls import resolve, reverse

from django_dhara.admin.registration import PAGES
from django_dhara.admin.task_list import change_list
from django_dhara.admin_urls import AdminUrls
from django_dhara.models import CollectedCall, Link, RunLog, Task
from django_dhara.search import results, sources
from django_dhara.states import RESOLVED
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.catalog import TYPES
from tests.browser.office import _warehouse, office  # noqa: F401
from tests.browser.pages import examples, pages  # noqa: F401
from tests.support.admin import (
    a_client,
    a_worker,
    no_timeouts,  # noqa: F401
    shown,
)
from tests.support.browser_fleet import fleet  # noqa: F401
from tests.support.minutes import a_minute
from tests.support.rows import ago, ahead, an_attempt
from tests.support.search import put
from tests.support.waits import a_waiting_task

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("frozen_clock", "no_timeouts")]

OVERVIEW = "/admin/dhara/"
CHARGE, SYNC, NOISE = "shop.charge", "shop.sync", "shop.noise"
#: The most rows that a search reads here, and the number of newer tasks of each state in front of the others.
SCAN_LIMIT, BACKLOG = 60, 90
DAY = 86_400


def links_of(response, url):
    """Return the URL and the text of each link to another page of Dhara."""
    found = re.findall(r'<a\b[^>]*?\bhref="([^"#]*)[^"]*"[^>]*>(.*?)</a>', response.content.decode(), re.DOTALL)
    links = [(urljoin(url, unescape(href)), re.sub(r"<[^>]+>", "", text).strip()) for href, text in found if href]
    return [(address, text) for address, text in dict.fromkeys(links) if address.startswith(OVERVIEW)]


# ------------------------------------------------------------------------------------------------------------ numbers


def a_failed_task(state, seconds_ago, runs, **columns):
    """A task of long ago, whose runs failed `seconds_ago`."""
    error = {"failures": runs, "error_class": "tests.Boom", "error_fingerprint": "a1", "function": CHARGE}
    task = put(state, 3 * DAY, **error | {"queue": "pay"} | columns)
    for _ in range(runs):
        an_attempt(task, ended_at=ago(seconds_ago))
    return task


def a_warning(task, kind, seconds_ago):
    lines = [[1, 0, "WARNING", kind, "Look."]]
    values = {"attempt": 1, "is_complete": True, "has_failed": False, "total": 1, "lines": lines}
    RunLog.objects.create(task_id=task.pk, lease=-1 - seconds_ago, claimed_at=ago(seconds_ago), **values)


@pytest.fixture
def _troubles(frozen_clock, monkeypatch):
    """Old tasks with every problem that links to tasks, and similar tasks that their numbers leave out."""
    monkeypatch.setattr(results, "WINDOWS", (SCAN_LIMIT,))
    monkeypatch.setattr(change_list, "TASKS_PER_PAGE", 5)
    for module in (results, sources):
        monkeypatch.setattr(module, "MAX_SMALL_SOURCE_ROWS", SCAN_LIMIT)
    a_worker(lease_seconds=600.0)
    a_worker(id=uuid4(), name="late", heartbeat_at=ago(40))
    a_worker(id=uuid4(), name="lost", heartbeat_at=ago(900))
    a_failed_task("DEAD", 2 * DAY, 1, finished_at=ago(2 * DAY))
    dead = a_failed_task("DEAD", 70, 2, finished_at=ago(70))
    a_failed_task("DEAD", 70, 1, finished_at=ago(60), error_fingerprint=f"{RESOLVED}a1")
    a_failed_task("COMPLETED", 70, 1, error_class=None, error_fingerprint=None)
    a_failed_task("PENDING", 70, 3, run_at=ahead(60))
    a_minute(1, function=CHARGE, queue="pay", failed=7, dead=2)
    for failures in (1, 12, 13):
        put("PENDING", DAY, function=SYNC, failures=failures, error_class="tests.Boom", run_at=ahead(600))
    follower = put("HELD", DAY, awaits="succeeded")
    Link.objects.create(owner_id=follower.id, upstream_id=dead.id, kind="AFTER", status=Link.Status.DEAD)
    for lost in (0, 0, 1):
        put("PENDING", DAY, queue="mail", run_at=ago(900), lost=lost)
    put("PENDING", DAY, queue="mail", run_at=ahead(900))
    put("RUNNING", DAY, queue="videos")
    for run_at in (ago(5), ahead(500)):
        put("HELD", DAY, queue="pdf", line="pdf\n", run_at=run_at)
    a_waiting_task("approval")
    for seconds_ago, other_kind in (60, "writes_lost"), (9 * DAY, "writes_lost"):
        task = put("COMPLETED", 10 * DAY, function=SYNC)
        a_warning(task, "path_changed", seconds_ago)
        a_warning(task, other_kind, 30)
    values = {"number": 3, "length": 9, "size": 10, "is_distinct": False, "priority": 0, "max_attempts": 1}
    values |= {"backend": "default", "function": SYNC, "queue": "mail", "payload": {}, "metadata": {}}
    CollectedCall.objects.create(group_key=uuid4(), due_at=ahead(60), **values)


@pytest.fixture
def _backlog(_troubles):
    noise = {"function": NOISE, "queue": "bulk"}
    for _ in range(BACKLOG):
        put("PENDING", run_at=ago(100), **noise)
    for _ in range(BACKLOG):
        put("COMPLETED", **noise)
        put("DEAD", finished_at=Now(), error_fingerprint=f"{RESOLVED}b2", **noise)
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE dhara_task")


def size_of(response):
    """Return the number of rows that a list says it has, and whether it says “at least” or the like."""
    total = re.search(r'class="dhara-total">(\D*)([\d,]+)', response.content.decode())
    return (int(total[2].replace(",", "")), bool(total[1])) if total else (0, "Search further back" in shown(response))


def agrees(number, response):
    """A list stops counting at its scan limit. The real one is higher than any number that the pages show."""
    size, has_more = size_of(response)
    return 0 < size <= number and number > SCAN_LIMIT if has_more else size == number


@pytest.mark.slow
@pytest.mark.usefixtures("_backlog")
@pytest.mark.parametrize(
    "url",
    [
        *(f"{OVERVIEW}?range={name}" for name in RANGES),
        *(f"{OVERVIEW}{model._meta.model_name}/" for model in PAGES),
        f"{OVERVIEW}task/dead/",
        f"{OVERVIEW}queue/default_3Amail/change/",
    ],
)
def test_each_number_opens_a_list_of_that_size(url):
    client, wrong, numbers = a_client(superuser=True), [], 0
    for address, text in links_of(client.get(url), url):
        response = client.get(address, follow="/overview/" in address)
        assert response.status_code == 200, address
        if "failed_after" in address and "range" in url:
            number = 4 + (url.endswith("7d") and text[0].isdigit())  # a current problem covers only five minutes
        elif re.search("q=(priority|attempts)", address):  # the choices of these filters are numbers, too
            continue
        elif match := re.fullmatch(r"(?:[A-Z][a-z]+ )?([\d,]+)", text):  # a tab has a label before its number
            number = int(match[1].replace(",", ""))
        else:
            continue
        numbers += 1
        if not agrees(number, response):
            wrong.append((text, address, size_of(response)))
    assert wrong == []
    assert numbers or not re.search("range=|queue/|task/$", url)


@pytest.mark.usefixtures("_backlog")
def test_each_problem_finds_its_tasks_behind_a_backlog():
    client, items = a_client(superuser=True), overview_data.overview("default", None, RANGES["1h"]).attention
    with_tasks = {kind for kind, each in TYPES.items() if each.page and each.page.view == "task_changelist"}
    assert with_tasks <= {item.kind for item in items}, "Add the new kind of problem to `_troubles`."
    # These two count failed runs and blocked tasks.
    other_sizes = {"failing": 4, "upstream_dead": 3}
    for item in items:
        if item.kind in {*with_tasks, "late", "lost"}:
            response = client.get(AdminUrls("default").of(item)[0])
            assert agrees(other_sizes.get(item.kind, item.number), response), (item, size_of(response))


@pytest.mark.usefixtures("_troubles")
def test_a_flood_of_other_failures_does_not_hide_a_failing_function():
    for _ in range(BACKLOG):
        an_attempt(put("COMPLETED", function=NOISE))
    [item] = [
        item for item in overview_data.overview("default", None, RANGES["1h"]).attention if item.kind == "failing"
    ]
    response = a_client(superuser=True).get(AdminUrls("default").of(item)[0])
    assert size_of(response) == (3, True), "Only the completed task is out of reach, and the list admits it."


@pytest.mark.usefixtures("_troubles")
def test_a_problem_of_one_backend_lists_only_its_tasks(settings):
    settings.TASKS = dict.fromkeys(("default", "other"), settings.TASKS["default"])
    put("PENDING", DAY, queue="mail", backend="other")
    items = overview_data.overview("default", None, RANGES["1h"]).attention
    [item] = [item for item in items if item.kind == "behind"]
    assert size_of(a_client(superuser=True).get(AdminUrls("default").of(item)[0])) == (2, False)


@pytest.mark.usefixtures("_troubles")
def test_the_overview_explains_its_numbers_and_names_next_steps():
    seen = shown(a_client(superuser=True).get(OVERVIEW))
    assert "Collected values 3 Waiting to be combined into tasks. By queue" in seen
    assert "Fix the cause, and retry them." in seen
    assert re.search(r"Queue Ready Oldest Held Running Runs/min Failed runs .* videos 0 – 0 1 0 0", seen)


def test_each_kind_of_problem_names_a_next_step():
    in_their_sentences = {"copy", "limit_unknown", "line_behind", "upstream_dead", "unheard"}
    without = {kind for kind, each in TYPES.items() if not each.remedy and not kind.startswith("schedule_")}
    assert without == in_their_sentences


@pytest.mark.parametrize("name", [model._meta.model_name for model in PAGES if model is not Task] + ["deadletter"])
def test_each_empty_list_names_a_next_step(db, name, monkeypatch):
    monkeypatch.setattr("django_dhara.events.topics._subscribers", {})
    body = a_client(superuser=True).get(reverse(f"admin:dhara_{name}_changelist")).content.decode()
    if empty := re.search(r'class="dhara-nothing">(.*?)</div>', body, re.DOTALL):
        assert re.search(r"\. (Add|Start|Subscribe|Enqueue|To start|<a )", empty[1])


# -------------------------------------------------------------------------------------------------------- permissions


def crawl(client, start):
    """Open these URLs, and one link of each shape on the pages that they lead to. Return the links that fail."""
    queue, broken, seen = [(url, None) for url in start], [], set()
    get = cache(partial(client.get, follow=True))
    for url, origin in queue:
        response = get(url.removesuffix("?"))
        if response.status_code != 200:
            assert response.status_code in (403, 404, 405), url
            broken += [(origin, url, response.status_code)] if origin else []
        elif "html" in response["Content-Type"]:
            for address, _text in links_of(response, response.request["PATH_INFO"]):
                parts = urlsplit(address)
                if (shape := (resolve(parts.path).url_name, *sorted(parse_qs(parts.query)))) not in seen:
                    seen.add(shape)
                    queue.append((address, url))
    return broken


def all_pages(examples):
    dead = Task.objects.get(pk=examples["task"])
    return ["/admin/", *pages(admin.site, a_client(superuser=True), examples), f"{OVERVIEW}task/{dead.pk}/live/"]


@pytest.mark.timeout(600)
def test_no_single_permission_gives_a_link_that_it_cannot_open(examples):
    start = all_pages(examples)
    names = Permission.objects.filter(content_type__app_label="dhara").values_list("codename", flat=True)
    broken = {name: crawl(a_client(name), start) for name in names}
    assert len(broken) > len(PAGES)
    assert {name: links for name, links in broken.items() if links} == {}


@pytest.mark.timeout(600)
def test_the_actions_of_one_section_give_no_link_to_another(examples):
    start, own = all_pages(examples), Permission.objects.filter(content_type__app_label="dhara")
    views = {f"view_{model._meta.model_name}" for model in PAGES}
    # As everywhere in Django's admin, the permission to change also allows viewing.
    actions = {each.codename for each in own} - views - {"change_token"}
    broken = {name: crawl(a_client(name, *actions), start) for name in sorted(views)}
    assert {name: links for name, links in broken.items() if links} == {}


@pytest.mark.usefixtures("_troubles")
def test_a_link_is_removed_only_for_users_who_may_not_open_it():
    address = f'href="{OVERVIEW}worker/?status=late"'
    assert address in a_client("view_task", "view_worker").get(OVERVIEW).content.decode()
    response = a_client("view_task").get(OVERVIEW)
    assert address not in response.content.decode()
    assert "Late workers" not in shown(response)
    assert "Workers 1 1 late, 1 lost" in shown(response)
