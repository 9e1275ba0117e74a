"""Dead letters: grouped by function and error, at a bounded cost, and never more than may be shown."""

import re
from datetime import timedelta
from html import unescape
from uuid import UUID

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.utils import timezone

from django_dhara import search
from django_dhara.admin import databases
from django_dhara.admin.dead_letters import grouping, pages
from django_dhara.models import Attempt, BulkChange, Task
from django_dhara.states import State
from tests.support.admin import GROUP, TRACE, a_client, group_of, messages, page_of, queries, shown
from tests.support.html_forms import press
from tests.support.plans import without_statistics  # noqa: F401
from tests.support.rows import a_task, ago, an_attempt, fresh

pytestmark = pytest.mark.thorough

DEAD = "/admin/dhara/task/dead/"
REFUSED = {"function": "orders.tasks.send_receipt", "error_class": "smtplib.Refused", "error_fingerprint": "f00"}


@pytest.fixture
def client(db):
    return a_client("view_task")


def a_dead(**columns):
    return a_task(State.DEAD, **{**REFUSED, "failures": 5, **columns})


def test_dead_tasks_are_grouped_by_function_and_error_with_a_sample(frozen_clock, client):
    for age in (7250, 6000, 1850):
        task = a_dead(finished_at=ago(age))
    an_attempt(task, message="an older one", traceback="")
    an_attempt(task, message="451 Try again\nlater", traceback=TRACE)
    a_dead(error_fingerprint="f01", finished_at=ago(2450))
    a_task(State.CANCELED)
    seen = shown(client.get(DEAD))
    assert "4 dead tasks in 2 groups" in seen
    assert (
        "3 smtplib.Refused 451 Try again orders.tasks.send_receipt shop/orders/tasks.py:41, send_receipt "
        "30 min ago 2 h ago"
    ) in seen
    assert seen.index("30 min ago") < seen.index("40 min ago")


@pytest.mark.parametrize(
    ("order", "counts"),
    [("last", [1, 3, 2]), ("count", [3, 2, 1]), ("first", [1, 2, 3])],
    ids=["last", "count", "first"],
)
def test_groups_can_be_sorted(client, order, counts):
    for place, ages in (("f1", [5]), ("f2", [60, 55]), ("f3", [900, 800, 50])):
        for age in ages:
            a_dead(error_fingerprint=place, finished_at=ago(age))
    assert [group["count"] for group in client.get(DEAD, {"o": order}).context["groups"]] == list(map(str, counts))


def test_an_unknown_sort_order_is_a_bad_request(client):
    assert client.get(DEAD, {"o": "last; DROP"}).status_code == 400


def test_an_empty_list_says_there_are_no_dead_tasks(client):
    assert "There are no dead tasks." in shown(client.get(DEAD))


@pytest.mark.parametrize("error_class", [None, "a.B"])
@pytest.mark.parametrize("place", [None, "f"])
def test_tasks_without_an_error_class_or_fingerprint_form_a_group(client, error_class, place):
    task = a_dead(error_class=error_class, error_fingerprint=place)
    an_attempt(task, message="told")
    [group] = grouping.load_groups("default").groups
    assert (group.task, group.message, group.count) == (task.pk, "told", 1)
    address = re.search(r'href="(/admin/dhara/task/dead/group/[^"]+)"', client.get(DEAD).content.decode())[1]
    assert page_of(task) in client.get(address.replace("&amp;", "&")).content.decode()


def test_the_retry_confirmation_links_back_to_the_group(db):
    client = a_client(superuser=True)
    a_dead()
    address = unescape(re.search(r'href="(/admin/dhara/task/dead/group/[^"]+)"', client.get(DEAD).content.decode())[1])
    hidden = r'<input type="hidden" name="(\w+)" value="([^"]*)"'
    asked = press(client, client.get(address), "Retry all…").text
    assert unescape(re.search(r'href="([^"]+)">No, take me back', asked)[1]) == address
    # Asked once more, because something was wrong, it still knows the way.
    assert ("back", address) in [(name, unescape(value)) for name, value in re.findall(hidden, asked)]


def test_the_chart_counts_by_hour(client):
    for age in (5, 10, 3700, 3800, 3900, 23.5 * 3600, 25 * 3600):
        a_dead(finished_at=ago(age))
    [group] = grouping.load_groups("default").groups
    assert (group.hours[0], group.hours[1], group.hours[23], sum(group.hours)) == (2, 3, 1, 6)
    heights = [bar.height for bar in pages.hourly_bars(group.hours)]
    assert (heights[-2], max(heights), heights[0] > 0) == (pages.HEIGHT, pages.HEIGHT, True)
    assert "6 in the last 24 hours" in shown(client.get(DEAD))


def test_a_function_can_be_chosen(client):
    a_dead()
    other = a_dead(function="shop.other")
    seen = shown(client.get(DEAD, {"function": "shop.other"}))
    assert "1 dead task in 1 group" in seen
    assert other.function in seen
    assert REFUSED["function"] not in seen


def test_counts_are_capped_per_function_and_the_page_says_so(client, monkeypatch):
    monkeypatch.setattr(grouping, "MAX_COUNTED", 10)
    for _ in range(14):
        a_dead(function="a.loud")
    a_dead(function="z.quiet")
    found = grouping.load_groups("default")
    assert {group.function: group.count for group in found.groups} == {"a.loud": 5, "z.quiet": 1}
    assert found.is_cut
    assert "The counts are too low" in shown(client.get(DEAD))
    [chosen] = grouping.load_groups("default", function="a.loud").groups
    assert chosen.count == 10
    assert "more than 10 dead tasks" in shown(client.get(group_of(Task.objects.filter(function="a.loud").first())))


def test_a_group_shows_its_tasks_newest_first_page_by_page(client, monkeypatch):
    monkeypatch.setattr(grouping, "TASKS_PER_PAGE", 3)
    now = timezone.now()
    # Three of them died at the same moment, as tasks do that one sweep finds.
    ages = [10, 20, 30, 30, 30, 40, 50]
    tasks = [a_dead(id=UUID(int=n), finished_at=now - timedelta(seconds=age)) for n, age in enumerate(ages, 1)]
    a_dead(error_fingerprint="other")
    order = sorted(tasks, key=lambda task: (task.finished_at, task.pk), reverse=True)
    found, address = [], group_of(tasks[0])
    while address:
        response = client.get(address)
        found += [task["id"] for task in response.context["tasks"]]
        address = response.context["older"]
    assert found == [task.pk for task in order]


def test_a_group_shows_the_traceback_and_the_arguments_of_its_newest_task(client):
    a_dead(finished_at=ago(90), payload={"args": ["older"], "kwargs": {}})
    task = a_dead(payload={"args": [48213], "kwargs": {}})
    an_attempt(task, message="451 Try again", traceback=TRACE)
    response = client.get(group_of(task))
    seen = shown(response)
    assert "2 dead tasks of orders.tasks.send_receipt." in seen
    assert "451 Try again" in seen
    assert "48213" in seen
    assert "older" not in response.context["sample"].payload.body
    assert 'class="dhara-own"' in response.content.decode()


def test_the_arguments_of_a_group_are_redacted(client, settings):
    task = a_dead(payload={"args": [7], "kwargs": {"card": "4111 1111"}})
    settings.DHARA = {"REDACT": "tests.admin.test_task_page.without_cards"}
    assert b"4111" not in client.get(group_of(task)).content
    settings.DHARA = {"REDACT": "tests.admin.test_task_page.broken"}
    response = client.get(group_of(task))
    assert b"4111" not in response.content
    assert "The arguments are hidden" in shown(response)


@pytest.mark.parametrize(
    "parameters",
    [
        {},
        {"backend": "default"},
        {"backend": "default", "function": "a\x00b"},
        {"backend": "default", "function": "a", "before": "soon", "id": str(UUID(int=1))},
        {"backend": "default", "function": "a", "before": "2026-01-01T00:00:00+00:00", "id": "x"},
        {"backend": "default", "function": "a", "before": "2026-01-01T00:00:00", "id": str(UUID(int=1))},
        {"backend": "default", "function": "a", "before": "2026-13-01T00:00:00+00:00", "id": str(UUID(int=1))},
    ],
    ids=str,
)
def test_an_address_that_names_no_group_is_a_bad_request(client, parameters):
    assert client.get(GROUP, parameters).status_code == 400


@pytest.mark.parametrize("before", ["2126-01-01T00:00:00+23:59", "2126-01-01T00:00:00-16:00"])
def test_a_group_cursor_may_have_any_utc_offset(client, before):
    task = a_dead()
    response = client.get(group_of(task, before=before, id=str(UUID(int=1))))
    assert [each["id"] for each in response.context["tasks"]] == [task.pk]


def test_without_use_tz_a_group_is_shown_page_by_page(client, settings, monkeypatch):
    settings.USE_TZ = False
    test_a_group_shows_its_tasks_newest_first_page_by_page(client, monkeypatch)


def test_a_group_that_is_gone_says_so(client):
    task = a_dead()
    address = group_of(task)
    Task.objects.all().delete()
    assert "There are no tasks in this group." in shown(client.get(address))


def test_markup_and_bidi_characters_in_names_are_escaped(client):
    hostile = "<script>alert(1)</script>\u202e" + "é" * 10_000
    task = a_dead(function=hostile[:300], error_class="<b>\u202eB", error_fingerprint="<i>")
    an_attempt(task, message=hostile, traceback=hostile)
    for address in (DEAD, group_of(task)):
        body = client.get(address).content.decode()
        assert "<script>alert" not in body
        assert "\u202e" not in body
        assert "&lt;script&gt;" in body
    assert len(client.get(DEAD).content) < 30_000


def test_dead_letters_require_the_view_task_permission(db):
    stranger, task = a_client("view_worker"), a_dead()
    assert stranger.get(DEAD).status_code == 403
    assert stranger.get(group_of(task)).status_code == 403


def test_a_page_that_takes_too_long_is_stopped_and_says_so(client, monkeypatch):
    def slow(*args, **named):
        with databases.time_limit("default", 0.1), connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(5)")

    monkeypatch.setattr(grouping, "load_groups", slow)
    assert "timed out" in messages(client.get(DEAD, follow=True))[0]


# What is done to a whole group


def all_dead(number, **columns):
    return [a_dead(**columns) for _ in range(number)]


def follow(client, response):
    """From the bulk change that was begun to its end, as the script of its page does."""
    [change] = BulkChange.objects.all()
    assert response["Location"] == f"/admin/dhara/bulkchange/{change.pk}/change/"
    while not BulkChange.objects.get().finished_at:
        assert client.post(f"/admin/dhara/bulkchange/{change.pk}/step/").status_code == 302
    return BulkChange.objects.get()


def in_list(client, task):
    return client.get(group_of(task)).context["in_list"]


def test_a_group_is_retried_all_at_once_and_nothing_else_is(db):
    client = a_client("view_task", "revive_task")
    wanted = all_dead(7)
    others = all_dead(2, error_fingerprint="f01") + all_dead(2, function="shop.orders.tasks.send_receipt")
    others += all_dead(2, error_class="smtplib.RefusedTwice")
    page = client.get(group_of(wanted[0]))
    assert "Delete all" not in shown(page)
    asked = client.post(in_list(client, wanted[0]), {"action": "retry", "select_across": "1"})
    assert "Retry 7 tasks?" in shown(asked)
    posted = {"action": "retry", "select_across": "1", "confirmed": "yes", "reason": "deployed 1.4.2"}
    change = follow(client, client.post(in_list(client, wanted[0]), posted))
    assert (change.counts, change.reason) == ({"revived": 7}, "deployed 1.4.2")
    assert {fresh(task).state for task in wanted} == {State.PENDING}
    assert {fresh(task).state for task in others} == {State.DEAD}


def test_deleting_a_group_logs_the_reason(db):
    client = a_client("view_task", "delete_task")
    wanted, other = all_dead(3), a_dead(error_fingerprint="f01")
    an_attempt(wanted[0])
    asked = press(client, client.get(group_of(wanted[0])), "Delete all…")
    assert "Delete 3 tasks" in shown(asked)
    assert not BulkChange.objects.exists()
    change = follow(client, press(client, asked, "Yes", follow=False, reason="the shop has closed"))
    assert change.counts == {"deleted": 3}
    assert list(Task.objects.values_list("pk", flat=True)) == [other.pk]
    assert not Attempt.objects.exists()
    entries = LogEntry.objects.filter(content_type__model="task")
    assert entries.count() == 3
    assert all("the shop has closed" in entry.change_message for entry in entries)


@pytest.mark.parametrize(
    "names",
    [
        {"function": 'odd "name"\\ with: all, of*it'},
        {"error_class": None},
        {"error_class": "none"},
        {"error_class": "any*thing"},
        {"error_fingerprint": "-f"},
    ],
    ids=str,
)
def test_the_search_for_a_group_matches_exactly_that_group(client, names):
    task, _other = a_dead(**names), a_dead(function="another", error_class="anything")
    asked = pages.search_for_group((task.backend, task.function, task.error_class, task.error_fingerprint))
    assert search.page("default", asked).ids == [task.pk]


def test_a_group_that_no_search_can_express_has_no_buttons(db):
    client, task = a_client(superuser=True), a_dead(error_fingerprint=None)
    assert "in_list" not in client.get(group_of(task)).context


def test_group_actions_are_hidden_and_refused_without_permission(client):
    task = a_dead()
    page = client.get(group_of(task))
    for word in ("Retry all", "Delete all"):
        assert word not in shown(page)
    assert client.post(page.context["in_list"], {"action": "retry", "select_across": "1"}).status_code == 403
    assert not BulkChange.objects.exists()


def test_retrying_a_group_twice_retries_each_task_once(db):
    client, tasks = a_client(superuser=True), all_dead(4)
    posted = {"action": "retry", "select_across": "1", "confirmed": "yes"}
    addresses = [client.post(in_list(client, tasks[0]), posted)["Location"] for _ in range(2)]
    for address in addresses * 2:
        client.post(address.replace("/change/", "/step/"))
    counted = [change.counts for change in BulkChange.objects.order_by("created_at")]
    assert [counts.get("revived", 0) for counts in counted] == [4, 0]
    assert LogEntry.objects.filter(content_type__model="task").count() == 4


_MANY = """
INSERT INTO dhara_task (id, backend, function, queue, payload, state, lease, finished_at, error_class,
                        error_fingerprint)
SELECT gen_random_uuid(), 'default', 'shop.tasks.f' || n %% 20, 'q', '{"args": [1], "kwargs": {}}', %(state)s, 1,
       now() - make_interval(secs => n), 'a.B' || n %% 3, 'f' || n %% 7
FROM generate_series(1, %(number)s) AS n
"""
#: This also makes the planner forget an earlier VACUUM, so that the table need not be filled again.
_ANALYZE_WITHOUT_VACUUM = "ANALYZE dhara_task; UPDATE pg_class SET relallvisible = 0 WHERE oid = 'dhara_task'::regclass"


@pytest.mark.parametrize("knowledge", ["nothing", "nothing is dead", "the table is empty"])
def test_each_query_uses_the_dead_letter_index(without_statistics, knowledge):
    """Whatever the planner knows of the table."""
    with connection.cursor() as cursor:
        if knowledge == "the table is empty":
            ordered = _MANY.replace("gen_random_uuid()", "lpad(n::text, 32, '0')::uuid")
            cursor.execute(ordered, {"state": "COMPLETED", "number": 2000})
            cursor.execute("ANALYZE dhara_task; DELETE FROM dhara_task")
            cursor.execute("VACUUM (TRUNCATE false) dhara_task")
        cursor.execute(_MANY, {"state": "COMPLETED", "number": 100_000})
        if knowledge == "nothing is dead":
            cursor.execute("ANALYZE dhara_task")
        cursor.execute(_MANY, {"state": "DEAD", "number": 5000})
        for after in "SELECT 1", "VACUUM dhara_task", _ANALYZE_WITHOUT_VACUUM:
            cursor.execute(after)
            plans = plans_of_all_queries()
            assert len(plans) == 9
            for plan in plans:
                assert "Seq Scan on dhara_task" not in plan, f"{after}\n{plan}"
                # A bitmap scan reads all matches before it returns one. For a single id, that is one row.
                for condition in re.findall(r"Bitmap Heap Scan on dhara_task.*\n(.*)", plan):
                    assert re.search(r"Cond: \(id = '[\w-]+'::uuid\)$", condition), f"{after}\n{plan}"
                assert "dhara_task_finished" not in plan, f"{after}\n{plan}"


def plans_of_all_queries():
    plans = []

    def explain(execute, sql, params, many, context):
        if "dhara_task" in sql and "set_config" not in sql:
            with connection.cursor() as cursor:
                cursor.cursor.execute(f"EXPLAIN {sql}", params)
                plans.append("\n".join(row[0] for row in cursor.fetchall()))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(explain):
        group = grouping.load_groups("default").groups[0]
        grouping.load_groups("default", function="shop.tasks.f3")
        members = grouping.tasks_in_group("default", group.key)
        grouping.capped_count(members)
        grouping.get_task_page(members, None, None)
        grouping.get_task_page(members, group.place, (group.last, UUID(int=2**127)))
        grouping.load_sample("default", members)
    return plans


def test_a_page_of_groups_takes_few_queries(client):
    for number in range(30):
        an_attempt(a_dead(error_fingerprint=f"f{number}"))
    with queries() as made:
        client.get(DEAD)
    assert len([query for query in made if "dhara_task" in query or "dhara_attempt" in query]) == 2


def test_the_overview_leads_to_the_dead_letters(client):
    assert 'href="/admin/dhara/task/dead/"' in client.get("/admin/dhara/").content.decode()
