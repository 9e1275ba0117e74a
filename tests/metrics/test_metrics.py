"""The /metrics page and the per-process counters: bounded in size, correct across processes, and not public."""

import importlib
import socket
import subprocess
import sys

import pytest
from django.db import connection, connections, transaction
from django.test import Client
from django.urls import include, path
from prometheus_client.parser import text_string_to_metric_families

from django_dhara import enqueue_many, publish
from django_dhara.access import tokens
from django_dhara.database import sql
from django_dhara.database.tuning import TooSlow
from django_dhara.health import checks
from django_dhara.metrics import queue, urls
from django_dhara.metrics.families import ProcessFamilies, counts_to_metric
from django_dhara.metrics.queue import QueueFamilies
from django_dhara.models import Queue
from django_dhara.stats import current
from django_dhara.stats.record import Event, Recorder
from django_dhara.tasks import registry
from django_dhara.telemetry import counters
from tests.app import tasks
from tests.support.breakers import HOOKS, an_open_key, send_webhook
from tests.support.rows import WORKER, a_task, ago
from tests.support.schedules import a_schedule
from tests.support.worker_rows import worker_row

pytestmark = pytest.mark.oldest

urlpatterns = [path("dhara/", include("django_dhara.metrics.urls"))]
TOKEN = "a-secret-of-the-operators"


@pytest.fixture(autouse=True)
def _fresh(settings, monkeypatch):
    settings.ROOT_URLCONF = __name__
    settings.DHARA = {"OBSERVE_TOKEN": TOKEN}
    monkeypatch.setattr(counters, "ENQUEUED", counters.Counts("backend", "queue", "function"))
    urls.registry.cache_clear()


def scrape(**headers):
    return Client().get("/dhara/metrics", headers={"Authorization": f"Bearer {TOKEN}", **headers})


def samples(text):
    """Returns each sample's value, keyed by its name and label values. The text format sorts labels by name."""
    families = text_string_to_metric_families(text)
    return {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}


def told(look):
    return {(each.name, *each.labels.values()): each.value for family in look.collect() for each in family.samples}


# ------------------------------------------------------------------------------------------------------------- the page


@pytest.mark.parametrize("token", ["", "Bearer wrong"])
def test_metrics_need_credentials_and_a_refusal_runs_no_query(token):
    response = Client().get("/dhara/metrics", headers={"Authorization": token})
    assert (response.status_code, response["Content-Type"]) == (401, "application/problem+json")
    assert b"dhara_" not in response.content


@pytest.mark.parametrize(("queues", "status"), [([], 200), (["mail"], 403)])
def test_a_queue_restricted_token_is_refused(db, queues, status):
    _, secret = tokens.create("prometheus", ["read"], queues=queues)
    response = Client().get("/dhara/metrics", headers={"Authorization": f"Bearer {secret}"})
    assert response.status_code == status
    assert (b"dhara_" in response.content) == (status == 200)
    if status == 403:
        assert "limited to some queues" in response.json()["detail"]


def test_metrics_use_the_prometheus_text_format(frozen_clock):
    worker_row()
    response = scrape()
    assert (response.status_code, response["Content-Type"]) == (200, "text/plain; version=0.0.4; charset=utf-8")
    assert samples(response.content.decode())["dhara_workers", "default", "alive"] == 1


def test_metrics_use_openmetrics_on_request(db):
    response = scrape(Accept="application/openmetrics-text; version=1.0.0")
    assert response["Content-Type"].startswith("application/openmetrics-text")
    assert response.content.endswith(b"# EOF\n")


def test_a_failing_part_is_omitted_and_flagged(db, monkeypatch, caplog):
    def slow(*args):
        raise TooSlow

    monkeypatch.setattr(current, "count_by_status", slow)
    found = samples(scrape().content.decode())
    assert found["dhara_look_failed", "default", "tasks of default"] == 1
    assert found["dhara_look_failed", "default", "tables"] == 0
    assert ("dhara_workers", "default", "alive") in found
    assert "Could not collect metrics for the tasks of default" in caplog.text


# --------------------------------------------------------------------------------------------------------- the database


@pytest.fixture
def look(db):
    return QueueFamilies(checks.get_valid_backends)


def test_queues_tasks_and_workers(frozen_clock, look):
    a_task(queue="email", run_at=ago(100))
    a_task(queue="email", run_at=ago(-100))
    a_task(queue="photos", run_at=ago(5))
    a_task("DEAD")
    a_task("RUNNING")
    Queue.objects.create(backend="default", name="photos", paused_at="2026-01-01T00:00Z")
    worker_row(id=WORKER, concurrency=3)
    found = told(look)
    assert [found["dhara_tasks", "default", status] for status in ("ready", "scheduled", "running", "dead")] == [
        2,
        1,
        1,
        1,
    ]
    assert found["dhara_queue_tasks", "default", "email", "ready"] == 1
    assert found["dhara_queue_tasks", "default", "email", "scheduled"] == 1
    assert found["dhara_queue_oldest_ready_seconds", "default", "email"] == 100
    assert (found["dhara_queue_paused", "default", "email"], found["dhara_queue_paused", "default", "photos"]) == (0, 1)
    assert (found["dhara_slots", "default", "all"], found["dhara_slots", "default", "busy"]) == (3, 1)


def test_schedules_by_status(frozen_clock, look):
    for name, columns in {
        "late": {"due_at": ago(100)},
        "later": {"due_at": ago(200), "skipped": 2},
        "soon": {"skipped": 4},
        "paused": {"due_at": ago(900), "paused_at": ago(1), "skipped": 9},
        "ended": {"due_at": None},
    }.items():
        a_schedule(name, **columns)
    found = told(look)
    statuses = {key[2]: value for key, value in found.items() if key[0] == "dhara_schedules"}
    assert statuses == {"active": 1, "late": 2, "paused": 1, "ended": 1}
    assert found["dhara_schedule_late_seconds", "default"] == 200
    assert found["dhara_schedule_skipped_slots", "default"] == 4


def test_older_tables_are_reported_once_with_the_advice_to_migrate(look, caplog):
    sql.on("default")("DELETE FROM django_migrations WHERE app = 'dhara' AND name > '0005'", {})
    assert told(look) == {("dhara_look_failed", "default", "migrations"): 1}
    [message] = caplog.messages
    assert message.endswith("run `manage.py migrate --database default`")


def test_events_are_counted_on_commit_by_topic_and_subscription(db, monkeypatch, django_capture_on_commit_callbacks):
    monkeypatch.setattr(counters, "PUBLISHED", counters.Counts("backend", "topic", "heard"))
    publish("order.lost", order=0)  # never commits
    with django_capture_on_commit_callbacks(execute=True):
        publish("order.lost", order=1)
        publish("order.lost", order=2)
    assert told(ProcessFamilies())["dhara_events_published_total", "default", "order.lost", "no"] == 2


def test_the_table_and_the_oldest_snapshot(look, other_session):
    with transaction.atomic(using="default"), other_session.cursor() as cursor:
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT 1")
        cursor.execute("SELECT pg_sleep(1.1)")
        found = told(look)
        cursor.execute("ROLLBACK")
    assert found["dhara_oldest_snapshot_seconds", "default"] > 1
    assert found["dhara_table_bytes", "default", "ready index"] > 0
    assert ("dhara_table_rows", "default", "dead") in found


def test_a_snapshot_that_may_be_hidden_is_missing_and_not_0(look, a_role_that_sees_only_itself, other_session):
    assert told(look)["dhara_oldest_snapshot_seconds", "default"] < 1
    other_session.ensure_connection()
    with a_role_that_sees_only_itself():
        [*rows] = sql.on("default")(queue._TABLE_METRICS_SQL, {})
        assert "dhara_table_bytes" in {name for name, *_ in rows}
        assert "dhara_oldest_snapshot_seconds" not in {name for name, *_ in rows}


def test_rows_that_are_not_counted_are_missing_and_not_0(look):
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL track_counts = off")
    found = told(look)
    assert ("dhara_table_rows", "default", "dead") not in found
    assert ("dhara_table_bytes", "default", "table") in found


@pytest.fixture
def a_silent_database(db, settings):
    """Adds a backend on the database alias `silent`, whose server accepts connections but never responds.

    Yields a list with an entry for each of Django's attempts to connect.
    """
    with socket.create_server(("127.0.0.1", 0)) as server:
        where = {"HOST": "127.0.0.1", "PORT": str(server.getsockname()[1]), "OPTIONS": {"connect_timeout": 3}}
        where |= {"ENGINE": "django.db.backends.postgresql"}
        connections.databases["silent"] = {**connections.databases["default"], **where}
        backend = settings.TASKS["default"]
        settings.TASKS = {"far": {**backend, "OPTIONS": {"DATABASE": "silent"}}, "default": backend}
        silent, attempts = connections["silent"], []

        def connect():  # bypasses Django's block on aliases that the test did not declare
            attempts.append("connect")
            with silent.wrap_database_errors:
                silent.connect()

        silent.ensure_connection = connect
        yield attempts
        del connections["silent"]
        del connections.databases["silent"]


def test_an_unresponsive_database_costs_one_timeout_and_the_others_are_reported(a_silent_database):
    a_task()
    found = told(QueueFamilies(checks.get_valid_backends))
    assert a_silent_database == [], "after the probe has timed out, no part may try again"
    assert found["dhara_tasks", "default", "ready"] == 1
    failed = {key[1:]: value for key, value in found.items() if key[0] == "dhara_look_failed"}
    assert {part for (alias, part), value in failed.items() if value and alias == "silent"} == {
        "migrations",
        "tasks of far",
        "queues of far",
        "workers of far",
        "schedules of far",
        "limits of far",
        "waits of far",
        "tables",
    }
    assert not any(value for (alias, _), value in failed.items() if alias == "default")


def test_the_database_is_read_at_most_every_five_seconds(db, django_assert_num_queries):
    class Clock:
        now = 0.0

        def __call__(self):
            return self.now

    clock = Clock()
    look = QueueFamilies(checks.get_valid_backends, clock)
    list(look.collect())
    with django_assert_num_queries(0):
        clock.now = 4.9
        list(look.collect())
    clock.now = 5.0
    a_task()
    assert told(look)["dhara_tasks", "default", "ready"] == 1


def test_a_scrape_runs_a_bounded_number_of_statements(look, monkeypatch):
    without_breakers = {
        name: task for name, task in registry.limited.items() if not any(each.give_up_after for each in task.limits)
    }
    monkeypatch.setattr(registry, "limited", without_breakers)
    for number in range(50):
        a_task(queue=f"queue {number}")
    counter = Counter()
    with connection.execute_wrapper(counter):
        list(look.collect())
    few, counter.statements = counter.statements, 0
    for number in range(50):
        a_task(queue=f"more {number}")
    again = QueueFamilies(checks.get_valid_backends)
    with connection.execute_wrapper(counter):
        list(again.collect())
    assert counter.statements == few < 66

    registry.limited[send_webhook.module_path], counts = send_webhook, []
    for numbers in (range(1, 6), range(6, 51)):
        for number in numbers:
            an_open_key(HOOKS, number)
        with connection.execute_wrapper(counter := Counter()):
            list(QueueFamilies(checks.get_valid_backends).collect())
        counts.append(counter.statements)
    assert counts[0] == counts[1] <= few + 11, "five describe the keys, and two parts each look for an outage"


class Counter:
    def __init__(self):
        self.statements = 0

    def __call__(self, execute, *args):
        self.statements += 1
        return execute(*args)


def test_queues_beyond_the_series_limit_are_merged(db, monkeypatch):
    monkeypatch.setattr(counters, "max_series", 2)
    for number in range(5):
        a_task(queue=f"tenant {number}")
    found = told(QueueFamilies(checks.get_valid_backends))
    assert found["dhara_queue_tasks", "default", counters.OTHER, "ready"] == 3
    assert sum(value for key, value in found.items() if key[0] == "dhara_queue_tasks" and key[-1] == "ready") == 5


def test_no_statement_reads_the_table_from_end_to_end(db):
    """The statement for table metrics reads only the system catalogs."""
    assert "FROM dhara_task" not in queue._TABLE_METRICS_SQL


# ------------------------------------------------------------------------------------------------------------- counting


def test_only_committed_enqueues_are_counted(commits):
    with transaction.atomic():
        tasks.add.using(queue_name="email").enqueue(1)
        enqueue_many([tasks.add.using(queue_name="email").bind(number) for number in (2, 3)])
        assert counters.ENQUEUED.all() == {}
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        tasks.add.enqueue(1)
        raise ZeroDivisionError
    tasks.add.using(idempotency_key="k").enqueue(1)
    tasks.add.using(idempotency_key="k").enqueue(1)  # a duplicate
    assert counters.ENQUEUED.all() == {
        ("default", "email", "tests.app.tasks.add"): 3,
        ("default", "default", "tests.app.tasks.add"): 1,
    }
    assert told(ProcessFamilies())["dhara_tasks_enqueued_total", "default", "email", "tests.app.tasks.add"] == 3


def test_enqueue_counters_of_known_functions_start_at_zero(monkeypatch):
    monkeypatch.setattr(counters, "max_series", 100_000)  # the whole suite declares more functions than the default
    add = "dhara_tasks_enqueued_total", "default", "default", "tests.app.tasks.add"
    assert told(ProcessFamilies())[add] == 0
    monkeypatch.setattr(counters, "max_series", 3)
    for number in range(2):
        counters.ENQUEUED.add("default", f"tenant {number}", "f")
    found = [value for name, value in told(ProcessFamilies()).items() if name[0] == add[0]]
    assert sorted(found) == [0, 1, 1], "zeros take no place from what happens"


def test_series_beyond_the_limit_are_merged_and_existing_ones_keep_counting(monkeypatch):
    monkeypatch.setattr(counters, "max_series", 2)
    counts = counters.Counts("backend", "queue", "function")
    for number in range(5):
        counts.add("default", f"tenant {number}", "f")
    counts.add("default", "tenant 0", "f")
    assert counts.all() == {
        ("default", "tenant 0", "f"): 2,
        ("default", "tenant 1", "f"): 1,
        ("default", "other", "other"): 3,
    }


def test_totals_accumulate_across_flushes(execute, monkeypatch):
    monkeypatch.setattr(counters, "max_series", 2)
    recorder = Recorder(WORKER)
    for round_ in (1, 2, 3):
        for name in ("a", "b", "c", "d"):
            recorder.add(Event("default", "q", name, "completed", 0.01, 0.001))
        totals = recorder.totals()
        assert {key[2]: counts.counts["completed"] for key, counts in totals.items()} == {
            "a": round_,
            "b": round_,
            "other": 2 * round_,
        }
        recorder.flush(execute)
        assert {key: counts.run for key, counts in recorder.totals().items()} == {
            key: counts.run for key, counts in totals.items()
        }


def test_labels_may_be_anything(db):
    counters.ENQUEUED.add("default", 'a"b\\c\n', "f")
    text = scrape().content.decode()
    assert samples(text)["dhara_tasks_enqueued_total", "default", "f", 'a"b\\c\n'] == 1
    assert counts_to_metric("dhara_x", "x", counters.ENQUEUED).samples


def test_histograms_are_cumulative():
    histogram = counters.Histogram(1, 10)
    for value in (0.5, 1, 5, 100):
        histogram.observe(value)
    assert histogram.sum() == ((1, 10), [2, 1, 1], 106.5)


# -------------------------------------------------------------------------------------------------- several processes

_PROCESS = """
import sys, django
django.setup()
from django_dhara.telemetry import counters
from tests.app.tasks import add
for _ in range(int(sys.argv[1])):
    counters.ENQUEUED.add("default", "q", "f")
    counters.PUBLISHED.add("default", "order.placed", "yes")
from django_dhara.metrics import urls
families = {"dhara_tasks_enqueued", "dhara_events_published"}
found = {tuple(s.labels.values())[2:]: s.value for f in urls.registry().collect() if f.name in families
         for s in f.samples if s.name.endswith("_total")}
print(found["f",], found["tests.app.tasks.add",], found["yes",])
"""


@pytest.mark.thorough
def test_the_processes_of_a_site_add_up_in_the_files_of_prometheus(tmp_path, monkeypatch):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.settings")
    monkeypatch.setenv("DATABASE_URL", "postgresql://nobody@127.0.0.1:1/none")
    said = [
        subprocess.run(
            [sys.executable, "-c", _PROCESS, number], capture_output=True, text=True, check=True
        ).stdout.strip()
        for number in ("3", "4")
    ]
    assert said == ["3.0 0 3.0", "7.0 0 7.0"]


def test_without_prometheus_client_one_line_says_what_to_install(monkeypatch):
    for name in [name for name in sys.modules if name.startswith(("prometheus_client", "django_dhara.metrics"))]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    with pytest.raises(Exception, match="pip install prometheus-client"):
        importlib.import_module("django_dhara.metrics.urls")


def test_tasks_that_keep_failing_are_counted_by_function(look):
    for error, failures in ("x.A", 15), ("x.B", 15), ("x.A", 1):
        a_task(failures=failures, error_class=error, error_fingerprint="f00", started_at=ago(600))
    assert [value for key, value in told(look).items() if key[0] == "dhara_tasks_failing"] == [2]
