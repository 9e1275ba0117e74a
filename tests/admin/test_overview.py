"""The overview of the admin: what it says, to whom, at what cost, and on which database and site."""

import re
from html import unescape
from itertools import pairwise

import pytest
from django.contrib.admin import AdminSite
from django.db import connection
from django.db.utils import OperationalError
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils import translation

from django_dhara.admin import TaskAdmin, WorkerAdmin
from django_dhara.admin.drawing import charts
from django_dhara.admin.drawing.charts import HEIGHT, AxisLabel, TimeScale
from django_dhara.admin.overview_page import page
from django_dhara.database.tuning import TooSlow
from django_dhara.humanize import (
    format_capped_count,
    format_duration,
    format_number,
    format_rate,
    format_short_time,
    isolate_name,
)
from django_dhara.models import Queue, Task, Worker
from django_dhara.stats.aggregates import RANGES
from django_dhara.tasks.backends import configured_databases
from example_project.urls import urlpatterns as ours
from tests.support.admin import a_client, second_database, shown  # noqa: F401
from tests.support.minutes import CHARGE, MAIL, a_crew, a_minute, an_afternoon
from tests.support.rows import a_task, ago

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("frozen_clock")]

OVERVIEW = "/admin/dhara/"


@pytest.fixture
def client(db):
    return a_client("view_task", "view_worker")


@pytest.fixture
def afternoon(db):
    an_afternoon()
    a_crew()


@pytest.mark.oldest
def test_problems_come_first_and_link_to_where_they_can_be_fixed(client, afternoon):
    response = client.get(OVERVIEW)
    seen = shown(response)
    assert seen.index("Needs attention") < seen.index("Throughput") < seen.index("By queue")
    assert (
        "! Critical Queue email is behind: 60 ready, the oldest waiting for 3 min; the wait is growing. Add workers, "
        "or look for slow functions on the queue's page. Ready tasks" in seen
    )
    assert f"▲ Warning {CHARGE} is failing" in seen
    body = response.content.decode()
    assert body.index('class="dhara-nav"') < body.index(">Overview</h1>") < body.index('class="dhara-attention ')
    for address in (
        "/admin/dhara/task/?q=is%3Aready+-is%3Asuspect&amp;queue=email",
        "/admin/dhara/worker/?status=late",
    ):
        assert f'href="{address}"' in body


@pytest.mark.oldest
def test_every_range_has_charts_and_an_invalid_one_falls_back_to_an_hour(client, afternoon):
    a_minute(20 * 60, completed=1), a_minute(6 * 24 * 60, completed=1)
    for key in (*RANGES, "", "1 year"):
        response = client.get(OVERVIEW, {"range": key})
        body = response.content.decode()
        assert body.count('role="img"') == 3
        chosen = key if key in RANGES else "1h"
        [current] = re.findall(r'href="\?range=(\w+)" aria-current', body)
        assert current == chosen
        steps = RANGES[chosen].seconds // RANGES[chosen].step + 1
        assert len(re.findall(r'class="dhara-hit"', body)) == 3 * steps
        assert not re.search(r"<script>|\son\w+=|\sstyle=", body)


def test_an_empty_database_shows_no_problems(client):
    seen = shown(client.get(OVERVIEW))
    assert "Nothing. All queues are served, and no function is failing." in seen
    assert "nothing is waiting" in seen


def test_ready_tasks_in_paused_queues_are_counted(client):
    a_task(queue="mail", run_at=ago(5))
    Queue.objects.create(backend="default", name="mail", paused_at=ago(60))
    seen = shown(client.get(OVERVIEW))
    assert "Ready 1 all in paused queues" in seen
    assert "nothing is waiting" not in seen


def test_dead_tasks_and_deaths_are_counted_separately(client):
    """Of three that died one is dead still."""
    a_minute(1, failed=9, dead=3)
    a_task("DEAD", failures=1, finished_at=ago(60), function=MAIL)
    seen = shown(client.get(OVERVIEW))
    assert f"1 task died in the last hour and is still dead: {MAIL}." in seen
    assert "Dead tasks 1 3 deaths in the last hour" in seen
    assert "Died" in seen[seen.index("By function") :]
    assert "· 3 deaths" in client.get(OVERVIEW).content.decode()


def test_the_throughput_says_how_many_runs_its_chart_shows(client):
    a_minute(1, completed=44, failed=16)
    assert "of them" not in shown(client.get(OVERVIEW))
    a_minute(2, snoozed=20)
    assert "80 runs, 60 of them completed or failed" in shown(client.get(OVERVIEW))


def test_a_failure_is_not_dated_earlier_than_the_data_shows(client):
    """Of an aggregate of a day ago only the hour is known."""
    a_minute(7, failed=9)
    assert re.search(r"failed in 9 of 9 runs .*? Began 7 min ago", shown(client.get(OVERVIEW, {"range": "7d"})))


def test_tasks_and_workers_are_hidden_without_their_view_permissions(afternoon):
    assert "You do not have permission to view tasks." in shown(a_client("view_worker").get(OVERVIEW))
    seen = a_client("view_task").get(OVERVIEW).content.decode()
    assert "dhara-table-workers" not in seen
    assert "dhara-table-functions" in seen
    assert a_client("add_user").get(OVERVIEW).status_code == 404
    assert Client().get(OVERVIEW).status_code == 302


def test_the_tables_show_queues_functions_and_workers(client, afternoon):
    seen = shown(client.get(OVERVIEW))
    assert re.search(r"reports ❚❚ Paused 14 38 min 0 [\d.]+ 0 0 \d+ ms", seen)
    assert re.search(rf"{CHARGE} \d+ \d+ \(\d+%\) \d+ [\d.]+ ms", seen) or f"{CHARGE} 1" in seen
    assert re.search(r"box6-77 ! Late 0/10 0 0 11 min", seen)
    assert re.search(r"box7-41 box7:4001 ✓ Alive 3/10 [\d,]+ \d+ 0 s", seen)


def test_the_charts_have_their_values_as_a_table(client, afternoon):
    body = client.get(OVERVIEW).content.decode()
    table = body.partition("dhara-values")[2].partition("</details>")[0]
    assert table.count('<th scope="row">') == 61
    titles = [unescape(title) for title in re.findall(r"<title>(.*?)</title></rect>", body)]
    assert len(titles) == 183
    assert re.fullmatch(r"\d\d:\d\d · \d+ completed · \d+ failed( · \d+ dead)?", titles[30])
    assert re.fullmatch(r"\d\d:\d\d · p50 \d+ ms · p95 \d+ ms", titles[61 + 10])


def test_the_overview_makes_few_queries_and_none_without_a_limit(client, afternoon):
    client.get(OVERVIEW)
    with CaptureQueriesContext(connection) as made:
        client.get(OVERVIEW)
    ours_ = [query["sql"] for query in made if "dhara_" in query["sql"] and "FROM" in query["sql"]]
    assert len(ours_) <= 29 + len(list(configured_databases()))
    limits = sum("set_config('statement_timeout'" in query["sql"] for query in made)
    assert limits >= 2 * 7


def test_hints_at_pg_read_all_stats_when_sessions_are_hidden(client, afternoon, monkeypatch):
    hint = "GRANT pg_read_all_stats"
    assert hint not in shown(client.get(OVERVIEW))
    monkeypatch.setattr("django_dhara.stats.current.hides_sessions", lambda alias: True)
    assert hint in shown(client.get(OVERVIEW))


def test_a_part_that_takes_too_long_is_left_out_and_the_rest_shown(client, afternoon, monkeypatch):
    def slow(*arguments):
        raise TooSlow

    monkeypatch.setattr("django_dhara.stats.aggregates._read_tallies", slow)
    seen = shown(client.get(OVERVIEW))
    assert "Some data is missing, because loading it took more than a second." in seen
    assert "Queue reports is paused" in seen
    assert "Throughput" not in seen


def test_an_unreachable_database_is_reported(client, monkeypatch):
    def away(*arguments):
        raise OperationalError("no route")

    monkeypatch.setattr("django_dhara.stats.overview_data.overview", away)
    assert "The database default cannot be queried (OperationalError)." in shown(client.get(OVERVIEW))


def test_each_database_has_its_overview(second_database):
    a_minute(0, completed=5, function="only.here")
    client = a_client("view_task", "view_worker")
    assert "only.here" in shown(client.get(OVERVIEW))
    there = client.get(OVERVIEW, {"database": second_database, "range": "5m"})
    assert "only.here" not in shown(there)
    body = there.content.decode()
    assert 'href="?range=1h&amp;database=queue"' in body
    assert "state=RUNNING&amp;database=queue" in body
    lists = re.findall(r'href="([^"]+)"', body.partition('class="dhara-nav"')[2].partition("</nav>")[0])
    assert lists == [
        f"{OVERVIEW}{name}?database=queue" for name in ("", "task/", "task/dead/", "worker/", "bulkchange/")
    ]


# A project's own admin site, and one that does not show queues.
other_site = AdminSite(name="back-office")
other_site.register(Task, TaskAdmin)
other_site.register(Worker, WorkerAdmin)
urlpatterns = [*ours, path("back-office/", other_site.urls)]


@pytest.mark.urls(__name__)
def test_on_another_admin_site_links_stay_there(client, afternoon):
    body = client.get("/back-office/dhara/").content.decode()
    assert 'href="/back-office/dhara/task/?queue=email"' in body
    assert 'href=""' not in body
    assert "/admin/dhara/" not in body


def test_markup_and_control_characters_in_names_are_escaped(client):
    name = '"><script>alert(1)</script>\u202e\x1b[31m'
    a_minute(0, queue=name, function=name, completed=1, failed=9)
    a_task(queue=name, run_at=ago(600))
    body = client.get(OVERVIEW).content.decode()
    assert "<script>alert" not in body
    assert "\u202e" not in body
    assert "\x1b" not in body


def test_chart_coordinates_are_not_localized(client, afternoon):
    with translation.override("de"):
        body = client.get(OVERVIEW, headers={"accept-language": "de"}).content.decode()
    assert not re.search(r'\s[xy]="\d+,\d', body), "a decimal comma in a coordinate"


# ---------------------------------------------------------------------------------------------------------- drawing


@pytest.mark.parametrize(
    ("highest", "top"), [(0, 1), (0.02, 0.02), (0.9, 1), (1, 1), (7, 8), (9, 10), (101, 200), (460, 500), (1e6, 1e6)]
)
def test_the_top_of_a_scale_is_a_round_number(highest, top):
    assert charts.round_up_axis(highest) == pytest.approx(top)


@pytest.mark.parametrize(
    ("values", "marks"),
    [
        ([], ["100 ms", "1 s"]),
        ([0.0002], ["1 ms", "10 ms"]),
        ([0.012, 0.5], ["10 ms", "100 ms", "1 s"]),
        ([3.0, None, 100.0], ["1 s", "10 s", "1 min", "10 min"]),
        ([10.0], ["10 s", "1 min"]),
        ([1e9], ["100 h", "1,000 h"]),
    ],
)
def test_a_time_scale_covers_all_values(values, marks):
    scale = TimeScale(values)
    assert [mark.text for mark in scale.marks()][: len(marks)] == marks
    assert all(0 <= scale.place(value) <= HEIGHT for value in values if value is not None)


def test_a_line_has_gaps_where_nothing_ran(db):
    drawn = charts.draw_line("p50", [1.0, 2.0, None, 3.0, None], lambda value: value)
    assert 'd="M5 1L15 2M30 3h10"' in drawn


def test_line_labels_do_not_overlap_or_leave_the_chart():
    for places in ([10, 10, 10], [149, 149, 149], [0, 0, 0], [75]):
        found = charts.spread_labels(AxisLabel(y, str(number)) for number, y in enumerate(places))
        heights = [mark.y for mark in found]
        assert all(later - earlier >= charts.TEXT_HEIGHT - 0.01 for earlier, later in pairwise(heights))
        assert heights[0] > 0
        assert heights[-1] <= HEIGHT


def test_names_in_a_sentence_are_set_apart():
    assert page.sentence_to_html(f"Queue {isolate_name('a<b')} & {isolate_name('c')}.") == (
        'Queue <bdi class="dhara-name">a&lt;b</bdi> &amp; <bdi class="dhara-name">c</bdi>.'
    )


@pytest.mark.parametrize(
    ("seconds", "said"),
    [
        (None, "–"),
        (0.0004, "0.4 ms"),
        (0.0123, "12 ms"),
        (0.9996, "1.0 s"),
        (12, "12 s"),
        (60, "1.0 min"),
        (7200, "2.0 h"),
    ],
)
def test_a_short_time_has_about_two_digits(seconds, said):
    assert format_short_time(seconds) == said


@pytest.mark.parametrize(
    ("number", "said"),
    [
        (0, "0"),
        (0.000099, "<0.01"),
        (0.1234, "0.12"),
        (3.456, "3.46"),
        (60.91, "60.9"),
        (99.6, "100"),
        (1234.5, "1,234"),
    ],
)
def test_a_rate_has_about_three_digits(number, said):
    assert format_rate(number) == said


@pytest.mark.parametrize(
    ("language", "told"),
    [
        ("en", ["12,345", "2,000+", "1,234", "7.5", "0.25", "1.2 s", "0.5 s"]),
        ("de", ["12.345", "2.000+", "1.234", "7,5", "0,25", "1,2 s", "0,5 s"]),
        ("fr", ["12\xa0345", "2\xa0000+", "1\xa0234", "7,5", "0,25", "1,2 s", "0,5 s"]),
    ],
)
def test_numbers_are_formatted_for_the_active_language(language, told):
    """To a German "3,077" is a little more than three."""
    with translation.override(language):
        numbers = [
            format_number(12_345),
            format_capped_count(2000, 2000),
            format_rate(1234.4),
            format_rate(7.5),
            format_rate(0.25),
            format_short_time(1.23),
            format_duration(0.5),
        ]
    assert numbers == told


def test_a_german_page_has_german_numbers(client, settings):
    settings.LANGUAGE_CODE = "de"
    a_minute(1, completed=12_000, failed=345)
    seen = shown(client.get(OVERVIEW))
    assert "345 von 12.345 Läufen" in seen
    assert "12,345" not in seen


def test_links_to_lists_have_the_same_order_in_all_languages(client, settings):
    """In that of the alphabet the first was "Bulk changes", and another one in German."""
    places = []
    for settings.LANGUAGE_CODE in ("en", "de"):
        body = client.get(OVERVIEW).content.decode()
        nav = body[body.index('class="dhara-nav"') :]
        places.append(re.findall(r'href="/admin/dhara/(\w+/(?:dead/)?)"', nav[: nav.index("</nav>")]))
    assert places == [["task/", "task/dead/", "worker/", "bulkchange/"]] * 2


def test_capped_counts_are_marked_for_each_function(client, monkeypatch):
    monkeypatch.setattr("django_dhara.stats.problems.functions.DEPTH_LIMIT", 2)
    for _ in range(2):
        a_task("DEAD", function="shop.charge", failures=5, error_class="builtins.KeyError")
    assert "2+ tasks died in the last hour and are still dead: shop.charge." in shown(client.get(OVERVIEW))


def test_the_share_of_failed_runs_agrees_with_the_counts_below_it(client):
    a_minute(7, completed=46, failed=4, snoozed=7)
    assert "Failed 8.0% 4 of 50 runs" in shown(client.get(OVERVIEW))
