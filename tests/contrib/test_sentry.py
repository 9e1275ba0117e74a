"""Sentry events, checked with the real SDK: one per DEAD task, grouped by error, with arguments only on request."""

import json
import logging
from decimal import Decimal
from types import SimpleNamespace

import pytest
import sentry_sdk
from django.core.exceptions import ImproperlyConfigured
from django.db import connection

from django_dhara import lifecycle, signals, task
from django_dhara.backend import DharaBackend
from django_dhara.compat import task_finished
from django_dhara.contrib.sentry import arguments, listener, reports
from django_dhara.contrib.sentry.apps import SentryConfig
from django_dhara.run import announcements
from django_dhara.testing import run_all
from tests.app import tasks
from tests.support.rows import a_task
from tests.support.sentry import listening

pytestmark = pytest.mark.oldest


@pytest.fixture
def events(settings):
    """The list of events that a test client captures."""
    yield from listening(settings)


@pytest.fixture
def events_of_attempts(settings):
    settings.DHARA = {"SENTRY_ATTEMPTS": True}
    yield from listening(settings)


@pytest.fixture
def events_with_arguments(settings):
    settings.DHARA = {"SENTRY_ARGUMENTS": True}
    yield from listening(settings)


def places(text, found, path="event"):
    """The paths in an event at which `text` occurs."""
    if isinstance(found, dict):
        return [each for name, value in found.items() for each in places(text, value, f"{path}.{name}")]
    if isinstance(found, list):
        return [each for number, value in enumerate(found) for each in places(text, value, f"{path}[{number}]")]
    return [path] if text in str(found) else []


def test_a_dead_task_is_one_event(db, events, caplog):
    caplog.set_level(logging.INFO)  # Sentry would also report Django's ERROR log record if we did not filter it
    result = tasks.fail.using(max_attempts=3, queue_name="email").enqueue()
    run_all(include_scheduled=True, raise_errors=False)
    [event] = events
    assert event["level"] == "error"
    assert event["transaction"] == "tests.app.tasks.fail"
    tags = {name.removeprefix("dhara."): value for name, value in event["tags"].items() if name.startswith("dhara.")}
    assert tags == {
        "function": "tests.app.tasks.fail",
        "queue": "email",
        "backend": "default",
        "outcome": "fail",
        "error": "builtins.ValueError",
    }
    assert event["contexts"]["dhara"]["task id"] == result.id
    assert event["contexts"]["dhara"]["attempt"] == 3
    [error] = event["exception"]["values"]
    assert (error["type"], error["value"]) == ("ValueError", "the reason")
    assert error["stacktrace"]["frames"][-1]["function"] == "fail"
    assert "announcements.py" not in json.dumps(error)


def test_tasks_that_die_with_the_same_error_share_a_fingerprint(db, events):
    for function in (tasks.fail, tasks.fail, tasks.fail_with):
        function.using(max_attempts=1).enqueue(*(["x"] if function is tasks.fail_with else []))
    run_all(raise_errors=False)
    first, second, third = (tuple(event["fingerprint"]) for event in events)
    assert first == second != third
    assert first[:2] == ("django_dhara", "tests.app.tasks.fail")


def identify(name, fails=False):
    sentry_sdk.set_user({"id": name})
    sentry_sdk.set_tag("shop", name)
    sentry_sdk.add_breadcrumb(message=name)
    if fails:
        raise ValueError


@task
def identifying(name, fails=False):
    identify(name, fails)


@task
async def aidentify(name, fails=False):
    identify(name, fails)


@task
def report():
    sentry_sdk.capture_message("unrelated")


@pytest.mark.parametrize("function", [identifying, aidentify])
def test_the_user_tags_and_breadcrumbs_of_a_run_reach_no_other_event(db, events, function):
    function.enqueue("alice")
    function.using(max_attempts=1).enqueue("bob", fails=True)
    report.enqueue()
    run_all(raise_errors=False)
    failure, _ = events
    assert (failure["user"], failure["tags"]["shop"]) == ({"id": "bob"}, "bob")
    assert places("bob", failure.get("breadcrumbs")) == []  # it could be an argument
    first, second = ([event.get(part) for part in ("user", "tags", "breadcrumbs")] for event in events)
    assert places("alice", [first, second]) == places("bob", second) == []


def test_the_breadcrumbs_of_a_failed_run_are_sent_with_sentry_arguments(db, events_with_arguments):
    identifying.using(max_attempts=1).enqueue("bob", fails=True)
    run_all(raise_errors=False)
    [event] = events_with_arguments
    assert "bob" in [each.get("message") for each in event["breadcrumbs"]["values"]]


@task
def classify():
    scope = sentry_sdk.get_isolation_scope()
    scope.fingerprint = ["mine"]
    scope.set_level("info")
    raise ValueError


def test_a_dead_task_keeps_its_fingerprint_and_level_whatever_its_scope_says(db, events):
    classify.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    assert [(event["fingerprint"][0], event["level"]) for event in events] == [("django_dhara", "error")]


def test_an_event_that_a_function_sends_names_its_task(db, events):
    result = report.enqueue()
    run_all()
    [event] = events
    assert event["transaction"] == event["tags"]["dhara.function"] == report.module_path
    assert event["contexts"]["dhara"]["task id"] == result.id


def test_a_failed_run_that_is_retried_sends_no_event(db, events):
    tasks.fail_until.enqueue("again", 2)
    run_all(include_scheduled=True)
    assert events == []


def test_failed_runs_send_events_with_sentry_attempts(db, events_of_attempts):
    tasks.fail.using(max_attempts=3).enqueue()
    run_all(include_scheduled=True, raise_errors=False)
    assert [event["level"] for event in events_of_attempts] == ["warning", "warning", "error"]
    assert [event["contexts"]["dhara"]["attempt"] for event in events_of_attempts] == [1, 2, 3]


def test_no_argument_leaves_the_process(db, events):
    """Regardless of the SDK's defaults, no argument appears in the task context, the frames or query parameters."""
    tasks.fail_with.using(max_attempts=1).enqueue("the-secret")
    run_all(raise_errors=False)
    [event] = events
    assert "the-secret" not in json.dumps(event), places("the-secret", event)
    sentry_sdk.capture_message("later")
    assert "INSERT INTO" in json.dumps(events[1]["breadcrumbs"])  # the query that contained the secret was recorded


def test_task_arguments_are_removed_from_the_queries_in_other_events(db, events):
    tasks.fail_with.enqueue("the-secret")
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s", ["the-projects-own"])
    sentry_sdk.capture_message("an event of the shop's own")
    queries = json.dumps(events[0]["breadcrumbs"])
    assert "INSERT INTO" in queries
    assert "the-secret" not in queries
    sends_values = sentry_sdk.get_client().options.get("data_collection", {}).get("database_query_data", False)
    assert ("the-projects-own" in queries) == sends_values


def test_typed_arguments_are_sent_in_their_stored_form(db, events_with_arguments):
    tasks.fail_with.using(max_attempts=1).enqueue({Decimal("9.90")})
    run_all(raise_errors=False)
    assert events_with_arguments[0]["contexts"]["dhara"]["args"] == [["9.90"]]


def test_arguments_are_sent_with_sentry_arguments(db, events_with_arguments):
    tasks.fail_with.using(max_attempts=1).enqueue("the-secret")
    run_all(raise_errors=False)
    [event] = events_with_arguments
    assert event["contexts"]["dhara"]["args"] == ["the-secret"]
    assert "the-secret again" in json.dumps(event["exception"])


@pytest.mark.parametrize(
    ("options", "sends"),
    [
        ({}, False),
        ({"send_default_pii": None}, False),
        ({"send_default_pii": True}, True),
        ({"send_default_pii": True, "data_collection": {"queues": False}}, False),
        ({"data_collection": {"queues": True}}, False),  # the default in SDK 3
    ],
)
def test_sdk_defaults_never_enable_sending_arguments(settings, monkeypatch, options, sends):
    monkeypatch.setattr(arguments, "sentry_sdk", SimpleNamespace(get_client=lambda: SimpleNamespace(options=options)))
    assert arguments.may_send_arguments() is sends
    settings.DHARA = {"SENTRY_ARGUMENTS": True}
    assert arguments.may_send_arguments()


def test_a_task_that_died_with_its_workers_is_an_event_too(execute, events):
    row = a_task("RUNNING", lost=2, max_attempts=3)
    execute("UPDATE dhara_task SET lease_until = now() - interval '1 minute' WHERE id = %(id)s", {"id": row.id})
    rescued = lifecycle.rescue(execute, "default", "default", max_lost=3, grace_seconds=0)
    for call in announcements.rescued_task_signals(DharaBackend, "default", rescued):
        call()
    [event] = events
    assert event["tags"]["dhara.outcome"] == "lost"
    assert event["contexts"]["dhara"]["task id"] == str(row.id)
    assert event["message"].startswith("tests.app.tasks.add: ")


def test_other_log_records_still_become_events(db, events):
    logging.getLogger("shop").error("an error of the shop's own")
    assert len(events) == 1


def test_without_a_client_nothing_happens(db):
    listener.install()
    tasks.fail.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    signals.task_dead.disconnect(reports.report_dead)


def test_no_receiver_is_connected_to_task_finished(db, events):
    """We do not connect to `task_finished`, because it is sent for every task."""
    assert not signals.calls_user_code(task_finished)


def test_without_sentry_one_line_says_what_to_install(monkeypatch):
    monkeypatch.setattr("django_dhara.contrib.sentry.apps.find_spec", lambda name: None)
    with pytest.raises(ImproperlyConfigured, match="pip install sentry-sdk"):
        SentryConfig.ready(type("App", (), {"name": SentryConfig.name})())
