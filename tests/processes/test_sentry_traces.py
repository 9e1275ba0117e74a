"""A real worker sends each run to an imitation of Sentry as a trace of its own, and sends no other spans."""

import json
import time
from uuid import uuid4

import pytest
import sentry_sdk
from asgiref.sync import sync_to_async
from django.db import connection

from django_dhara import enqueue_many, schedules, task
from django_dhara.compat import task_finished
from django_dhara.encoding.payload import TRACE_KEY
from tests.support.polling import until
from tests.support.traces import imitate_sentry

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]


def select(number):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {number} AS own")


def query_outside_a_run(**kwargs):
    select(-1)


@task
def flush():
    sentry_sdk.flush(60)


@task
def connect_receiver():
    task_finished.connect(query_outside_a_run)


@task
def query(number):
    select(number)


@task
async def aquery(number):
    await sync_to_async(select)(number)


@task(timeout=1, max_attempts=1)
def hang():
    time.sleep(600)


PLACES = pytest.mark.parametrize(
    ("function", "flags"),
    [
        pytest.param(query, [], id="thread"),
        pytest.param(aquery, [], id="coroutine"),
        pytest.param(query, ["--processes", "1"], id="child"),
        pytest.param(aquery, ["--processes", "1"], id="coroutine in a child"),
    ],
)


def wait_for_tasks(database):
    """The time limit applies to each advance, because a thousand traced runs can take minutes on a busy machine."""
    statement = "SELECT count(*) FROM dhara_task WHERE finished_at IS NULL"
    while left := database.value(statement):
        until(lambda: database.value(statement) < left, pause=0.05)


def work(crew, *flags, rate):
    with imitate_sentry() as (dsn, received):
        worker = crew.start(*flags, DHARA_TEST_SPANS_DSN=dsn, DHARA_TEST_SAMPLE_RATE=rate)
        wait_for_tasks(crew.database)
        flush.enqueue()  # an exiting worker does not wait long for Sentry
        wait_for_tasks(crew.database)
        assert worker.stop() == 0
    return received


@pytest.mark.slow
def test_half_of_the_runs_are_traced_each_with_its_own_queries(crew):
    """The bounds are six standard deviations from the mean."""
    numbers = {result.id: result.args[0] for result in enqueue_many(query.bind(number) for number in range(1000))}
    received = work(crew, rate=0.5)
    runs = {span.id: span for span in received.spans("queue.process") if span.name == query.module_path}
    assert 400 <= len(runs) == len({run.trace for run in runs.values()}) <= 600
    queries = [(span.parent, span.name) for span in received.spans("db") if "AS own" in span.name]
    expected = [(id_, f"SELECT {numbers[run.data['messaging.message.id']]} AS own") for id_, run in runs.items()]
    assert sorted(queries) == sorted(expected)


@PLACES
def test_a_run_continues_its_trace_and_the_worker_sends_no_others(crew, function, flags):
    trace, parent = uuid4().hex, uuid4().hex[:16]
    metadata = json.dumps({TRACE_KEY: {"sentry.trace": f"{trace}-{parent}-1"}})
    crew.database.rows("UPDATE dhara_task SET metadata = %s WHERE id = %s", metadata, function.enqueue(0).id)
    enqueue_many(function.bind(number) for number in (1, 2))
    received = work(crew, *flags, rate=1)
    roots = [span for span in received.spans() if span.is_root and span.name != flush.module_path]
    assert [(span.op, span.name) for span in roots] == [("queue.process", function.module_path)] * 3
    traces = {span.name: span.trace for span in received.spans("db") if "AS own" in span.name}
    assert len({*traces.values()}) == 3
    assert traces["SELECT 0 AS own"] == trace
    assert [span.parent for span in roots if span.parent] == [parent]


def test_a_query_outside_a_run_is_not_traced(crew):
    connect_receiver.enqueue()
    assert {span.op for span in work(crew, rate=1).spans() if span.is_root} == {"queue.process"}


@pytest.mark.parametrize("flags", [[], ["--processes", "1"]], ids=["thread", "child"])
def test_a_monitor_hears_of_a_task_that_died_of_a_timeout(crew, settings, flags):
    settings.DHARA = {"SENTRY_MONITORS": ["*"]}
    schedules.set("hang", "@yearly", hang.bind())
    schedules.run_now("hang")
    with imitate_sentry() as (dsn, received):
        crew.start(*flags, DHARA_TEST_SPANS_DSN=dsn, DHARA_TEST_SAMPLE_RATE=0)
        until(lambda: [each for each in received.of("check_in") if each["status"] == "error"])
