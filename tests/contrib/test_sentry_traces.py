"""Sentry's traces and cron monitors, checked with the real SDK."""

import json
from datetime import UTC, datetime, timedelta
from threading import Event
from uuid import UUID, uuid4

import pytest
import sentry_sdk
from django.db import connection
from opentelemetry.sdk.trace import TracerProvider

from django_dhara import Cancel, Snooze, cron, enqueue_many, every, schedules, task
from django_dhara.contrib.otel.tracer import OtelTracer
from django_dhara.contrib.sentry import own_queue
from django_dhara.contrib.sentry.monitors import build_slug
from django_dhara.encoding.payload import TRACE_KEY
from django_dhara.enqueue import general
from django_dhara.models import Task
from django_dhara.schedules import monitors
from django_dhara.schedules.slots import TaskSlot
from django_dhara.telemetry import tracing
from django_dhara.testing import run_all
from tests.app import tasks
from tests.support.admin import queries
from tests.support.polling import until
from tests.support.sentry import tracing_to_memory
from tests.support.traces import HAS_TRANSACTIONS, a_request, imitate_sentry

pytestmark = [pytest.mark.oldest, pytest.mark.django_db]

CUSTOMER, PASSWORD = uuid4().hex, uuid4().hex


def test_a_run_continues_the_trace_of_its_request(settings):
    with tracing_to_memory(settings) as received:
        with a_request():
            result = tasks.add.using(queue_name="email").enqueue(1)
        run_all()
    [request], [publish], [run] = map(received.spans, ("http.server", "queue.publish", "queue.process"))
    assert (run.trace, run.parent, run.is_root, run.is_ok) == (request.trace, publish.id, True, True)
    assert run.name == publish.name == tasks.add.module_path
    for span in publish, run:
        assert (span.data["messaging.destination.name"], span.data["messaging.message.id"]) == ("email", result.id)
        assert span.data["messaging.message.body.size"] > 0
    assert run.data["messaging.message.receive.latency"] >= 0


def test_a_bulk_is_one_span(settings):
    with tracing_to_memory(settings) as received:
        with a_request():
            enqueue_many(tasks.add.bind(number) for number in range(3))
        run_all()
    [publish] = received.spans("queue.publish")
    assert publish.data["messaging.batch.message_count"] == 3
    assert [run.parent for run in received.spans("queue.process")] == [publish.id] * 3


def test_a_run_is_not_traced_if_its_request_was_not(settings):
    with tracing_to_memory(settings, traces_sample_rate=0), a_request():
        tasks.add.enqueue(1)
    with tracing_to_memory(settings) as received:
        run_all()
    assert received.spans("queue.process") == []


def test_outside_a_request_an_enqueue_takes_the_fast_path_and_each_run_has_its_own_trace(settings, monkeypatch):
    with tracing_to_memory(settings) as received:
        enqueue_many(tasks.add.bind(number) for number in range(2))
        monkeypatch.delattr(general, "insert_and_announce")
        tasks.add.enqueue(1)
        run_all()
    assert len({run.trace for run in received.spans("queue.process")}) == 3
    assert not Task.objects.filter(metadata__has_key=TRACE_KEY).exists()


def test_without_a_tracer_enqueue_and_run_call_no_tracing_code(monkeypatch):
    for name in "find_enqueue_tracers", "trace_enqueue", "trace_run":
        monkeypatch.delattr(tracing, name)
    tasks.add.enqueue(1)
    enqueue_many([tasks.add.bind(1)])
    run_all()
    assert Task.objects.filter(state="COMPLETED").count() == 2


def test_sentry_and_opentelemetry_store_their_contexts_side_by_side(settings, monkeypatch):
    monkeypatch.setitem(tracing.tracers, "otel", OtelTracer(provider=TracerProvider()))
    with tracing_to_memory(settings), a_request():
        tasks.add.enqueue(1)
    assert {"traceparent", "sentry.trace", "sentry.baggage"} == {*Task.objects.get().metadata[TRACE_KEY]}


def test_each_attempt_is_a_span_and_the_error_belongs_to_the_last(settings):
    with tracing_to_memory(settings) as received:
        tasks.fail.using(max_attempts=2).enqueue()
        run_all(include_scheduled=True, raise_errors=False)
    runs = sorted(received.spans("queue.process"), key=lambda run: run.data["messaging.message.retry.count"])
    assert [(run.data["messaging.message.retry.count"], run.is_ok) for run in runs] == [(0, False), (1, False)]
    [event] = received.of("event")
    assert (event["contexts"]["trace"]["trace_id"], event["contexts"]["trace"]["span_id"]) == (
        runs[1].trace,
        runs[1].id,
    )


@task
def look_up(customer, password):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT '{customer}', '{password}', %s", [customer])


@pytest.mark.parametrize("may_send", [False, True])
def test_spans_have_no_secrets_and_have_arguments_only_on_request(settings, may_send):
    settings.DHARA = {"SENTRY_ARGUMENTS": may_send}
    look_up.enqueue(CUSTOMER, PASSWORD)
    with tracing_to_memory(settings) as received:
        run_all()
    assert [span for span in received.spans("db") if span.name.startswith("SELECT '")]
    assert (CUSTOMER in json.dumps(received.items), PASSWORD in json.dumps(received.items)) == (may_send, False)


def test_the_spans_of_a_request_do_not_have_the_arguments(settings):
    with tracing_to_memory(settings) as received, a_request():
        look_up.using(metadata={"a": 1}).enqueue(CUSTOMER, PASSWORD)
    assert [span for span in received.spans("db") if "INSERT INTO" in span.name]
    assert CUSTOMER not in json.dumps(received.items)


@pytest.mark.skipif(HAS_TRANSACTIONS, reason="needs sentry-sdk 3 or later")  # only streamed spans have this hook
@pytest.mark.parametrize("fails", [False, True])
def test_the_projects_own_span_filter_still_runs(settings, fails):
    def rename(span, hint):
        return 1 / 0 if fails else span | {"name": "renamed"}

    look_up.enqueue(CUSTOMER, PASSWORD)
    with tracing_to_memory(settings, before_send_span=rename) as received:
        run_all()
    assert [run.name for run in received.spans("queue.process")] == [look_up.module_path if fails else "renamed"]
    assert PASSWORD not in json.dumps(received.items)


@task
def capture(customer):
    sentry_sdk.add_breadcrumb(message=customer)
    try:
        raise ValueError
    except ValueError:
        sentry_sdk.capture_exception()


@pytest.mark.parametrize("may_send", [False, True])
def test_an_exception_that_a_function_captures_has_arguments_only_on_request(settings, may_send):
    capture.enqueue(CUSTOMER)
    settings.DHARA = {"SENTRY_ARGUMENTS": may_send}
    with tracing_to_memory(settings) as received:
        run_all()
    [event] = received.of("event")
    assert (CUSTOMER in json.dumps(event)) == may_send


ENDINGS = []


@task(max_attempts=2)
def nightly():
    if ENDINGS:
        raise ENDINGS.pop(0)


@pytest.mark.parametrize(
    ("endings", "status"),
    [
        ([], "ok"),
        ([ValueError()], "ok"),
        ([Snooze(60), Snooze(60)], "ok"),
        ([ValueError(), ValueError()], "error"),
        ([Cancel("no")], "error"),
    ],
)
def test_a_task_is_one_check_in_however_many_runs_it_takes(settings, endings, status):
    settings.DHARA = {"SENTRY_MONITORS": ["shop.*"]}
    ENDINGS[:] = endings
    schedules.set("shop.nightly", cron("@midnight", tz="Europe/Berlin", jitter=90), nightly.bind())
    with tracing_to_memory(settings) as received:
        result = schedules.run_now("shop.nightly")
        run_all(include_scheduled=True, raise_errors=False)
    assert [each["status"] for each in received.of("check_in")] == ["in_progress", status]
    for each in received.of("check_in"):
        assert (each["monitor_slug"], each["check_in_id"]) == ("shop-nightly", UUID(result).hex)
        assert each["monitor_config"] == {
            "schedule": {"type": "crontab", "value": "0 0 * * *"},
            "timezone": "Europe/Berlin",
            "checkin_margin": 7,
            "max_runtime": 10_080,
        }


@pytest.mark.parametrize("setting", [{}, {"SENTRY_MONITORS": ["other"]}])
def test_other_tasks_do_not_check_in(settings, setting):
    settings.DHARA = setting
    schedules.set("nightly", "@daily", tasks.add.bind(1))
    with tracing_to_memory(settings) as received:
        schedules.run_now("nightly")
        tasks.fail.using(max_attempts=1).enqueue()
        run_all(raise_errors=False)
    assert received.of("check_in") == []


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def describe(recurrence, slot, now=None):
    return monitors.describe(
        TaskSlot("name", slot, slot - (recurrence.interval or timedelta(hours=1))), recurrence, now or slot
    ).get("monitor")


@pytest.mark.parametrize(("seconds", "minutes", "count"), [(1, 1, 10), (7, 1, 10), (60, 1, 10), (90, 2, 7)])
def test_an_interval_is_rounded_up_and_checks_in_at_most_once_a_minute(settings, seconds, minutes, count):
    settings.DHARA = {"SENTRY_MONITORS": ["*"]}
    found = [describe(every(seconds), NOON + timedelta(seconds=each)) for each in range(0, 600, seconds)]
    assert [each["schedule"]["value"] for each in found if each] == [minutes] * count


@pytest.mark.parametrize("recurrence", [cron("0 * * * *", missed="all"), every(hours=1, missed="all")])
def test_of_the_slots_that_are_caught_up_only_the_newest_checks_in(settings, recurrence):
    settings.DHARA = {"SENTRY_MONITORS": ["*"]}
    now = NOON + timedelta(hours=2, minutes=30)
    assert [bool(describe(recurrence, NOON + timedelta(hours=each), now)) for each in range(3)] == [False, False, True]


def test_slugs_are_valid_and_distinct():
    slugs = {build_slug(name) for name in ("a" * 60, "b" + "a" * 60, "夜", "朝", "a/b", "a+b", "12", "_a", "a")}
    assert len(slugs) == 9
    assert all(len(slug) <= 50 and slug.isascii() and slug == slug.strip("-_") and not slug.isdigit() for slug in slugs)


def test_errors_and_check_ins_arrive_although_traces_have_filled_the_clients_queue(settings):
    settings.DHARA = {"SENTRY_MONITORS": ["*"]}
    schedules.set("nightly", "@daily", tasks.add.bind(1))
    may_send = Event()
    with tracing_to_memory(settings), imitate_sentry() as (dsn, received), sentry_sdk.new_scope() as scope:
        options = {"http_proxy": "", "_experiments": {"transport_compression_algo": "gzip"}}
        client = sentry_sdk.Client(dsn, traces_sample_rate=1, default_integrations=False, **options)
        scope.set_client(client)
        for _ in range(200):
            client.transport._worker.submit(may_send.wait)
        try:
            tasks.fail.using(max_attempts=1).enqueue()
            schedules.run_now("nightly")
            run_all(raise_errors=False)
            until(lambda: received.of("event") and len(received.of("check_in")) == 2)
        finally:
            may_send.set()
            client.close()
    assert received.of("event")[0]["tags"]["dhara.function"] == tasks.fail.module_path


def test_our_own_queue_does_not_set_the_client_up_again(settings):
    with tracing_to_memory(settings):
        client = sentry_sdk.get_client()
        with own_queue.new_scope():
            own = sentry_sdk.get_client()
    assert (own is client, own.integrations is client.integrations) == (False, True)


def test_a_dead_task_without_a_schedule_costs_the_monitors_no_query(settings):
    settings.DHARA = {"SENTRY_MONITORS": ["*"]}
    tasks.fail.using(max_attempts=1).enqueue()
    with tracing_to_memory(settings), queries() as texts:
        run_all(raise_errors=False)
    assert [text for text in texts if '"dhara_task"."metadata" AS "metadata" FROM' in text] == []
