"""Checks, messages and their delivery, one step at a time."""

import json
import subprocess
import sys
from datetime import timedelta
from io import StringIO
from typing import get_args
from unittest.mock import Mock
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from django.core import mail
from django.core.management import CommandError, call_command
from django.db import connections
from django.db.models import F
from django.db.models.functions import Now
from django.test import override_settings

from django_dhara import signals
from django_dhara.alerts import evidence, outbox, watch, web, wording
from django_dhara.alerts.incidents import Alert, Incident
from django_dhara.alerts.services import Alerter, Heartbeat
from django_dhara.conf import find_problems, project
from django_dhara.database import sql
from django_dhara.database.tuning import TooSlow
from django_dhara.models import AlertMessage, AlertState, HeartbeatTurn, Minute, Queue, Schedule, Slot, Task, Worker
from django_dhara.stats import aggregates, held_problems, overview_data, recovery
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.catalog import TYPES
from django_dhara.stats.current import DEPTH_LIMIT
from tests.support.admin import a_client, a_worker, second_database  # noqa: F401
from tests.support.logs import a_warning
from tests.support.mail import parse
from tests.support.minutes import a_minute
from tests.support.rows import a_task, ago, ahead, an_attempt
from tests.support.schedules import a_schedule

pytestmark = [pytest.mark.thorough, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def _alerts(settings, webhook):
    settings.DHARA = {
        "ALERT_WEBHOOK_URL": webhook.url,
        "ALERT_SITE_URL": "https://shop.example.com/",
        "ALERT_AFTER_SECONDS": 0,
        "ALERT_CLEAR_SECONDS": 0,
    }


def check(database="default"):
    """Do what a worker does when it is its turn."""
    watch.take_turn(sql.on(database), 0)
    watch.check(database)
    for channel in sorted(outbox.find_due_channels(database)):
        outbox.deliver(database, channel, 60)


def a_backlog(queue="default"):
    return a_task(queue=queue, run_at=ago(100))


@pytest.mark.quick
def test_a_message_says_what_is_wrong_and_what_to_do_and_links_to_the_page(frozen_clock, webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": "ops@example.com"}
    a_worker()
    task = a_backlog()
    check()
    check()
    [body], [message] = webhook.posted, map(parse, smtp.received)
    url = "https://shop.example.com/admin/dhara/task/?q=is%3Aready&queue=default"
    assert message["Subject"].startswith("[Django] Critical: Queue default is behind: 1 ready")
    assert message.get_content().splitlines()[-1] == body["began"][0]["url"] == url
    assert "Add workers" in message.get_content()
    assert body["text"].startswith(
        "Task queue of `shop.example.com`: 1 problem needs attention (`default`)\n• Critical: Queue `default`"
    )
    assert body["text"].endswith(f"<{url}|Open in the admin>")
    assert list(Task.objects.values_list("id", flat=True)) == [task.id], "the mail did not go through the queue"
    task.delete()
    check()
    assert parse(smtp.received[1])["Subject"].startswith("[Django] Resolved: Queue default is no longer behind.")
    assert webhook.posted[1]["ended"][0]["key"] == body["began"][0]["key"]


@pytest.mark.parametrize("kind", TYPES)
def test_every_kind_of_problem_has_a_page(kind):
    url = urlsplit(wording.find_url("default", AttentionItem(kind, "harm", "", None, function="shop.tasks.ship")))
    assert a_client(superuser=True).get(f"{url.path}?{url.query}", follow=True).status_code == 200


@pytest.mark.quick
def test_each_function_and_each_worker_is_an_incident_and_a_storm_is_one_message(webhook):
    for number in range(20):
        a_task("DEAD", function=f"shop.tasks.f{number}")
        a_worker(id=f"{number:032}", heartbeat_at=ago(100))
    check()
    assert webhook.kinds("began") == ["dead"] * 20 + ["late"] * 20
    [body] = webhook.posted
    assert f"{40 - body['text'].count('Warning:')} more problems are not listed." in body["text"]
    a_task("DEAD", function="shop.tasks.other")
    check()
    assert [incident["function"] for incident in webhook.posted[1]["began"]] == ["shop.tasks.other"]


@pytest.mark.quick
def test_a_late_worker_that_becomes_lost_is_one_incident(webhook):
    worker = a_worker(heartbeat_at=ago(100))
    for seconds in (100, 1000, 4000):
        type(worker).objects.update(heartbeat_at=ago(seconds))
        check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["late"], ["lost"])
    assert "has been gone for an hour" in webhook.posted[1]["text"]


@pytest.mark.parametrize(("level", "kinds"), [("critical", []), ("warning", ["dead"]), ("Note", ["dead", "retries"])])
def test_the_level_selects_the_problems(webhook, settings, level, kinds):
    settings.DHARA |= {"ALERT_LEVEL": level}
    a_task("DEAD")
    a_task(failures=1, run_at=Now() + timedelta(hours=1))
    check()
    assert webhook.kinds("began") == kinds


def test_a_run_that_nobody_rescues_is_critical_and_its_backend_is_named(webhook, settings):
    settings.DHARA |= {"ALERT_LEVEL": "critical"}
    settings.TASKS = {**settings.TASKS, "second": settings.TASKS["default"]}
    a_task("RUNNING", backend="second", lease_until=ago(3600))
    check()
    assert webhook.kinds("began") == ["not_rescued"]
    assert "no other worker is rescuing it. The backend is `second`." in webhook.posted[0]["text"]


def test_names_stay_text_and_no_argument_or_error_message_is_sent(webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": [("Ops", "ops@example.com")]}
    name = "a`\nBcc: x@example.com <!channel> \u2069@all [x](y)"
    task = a_task("DEAD", function=name, payload={"args": ["hunter2"], "kwargs": {}})
    an_attempt(task, message="hunter2", traceback="hunter2")
    check()
    [body], [envelope] = webhook.posted, smtp.received
    assert "`a\u02cb\\nBcc: x@example.com \u2039!channel\u203a \\u2069@all [x](y)`" in body["text"]
    assert (envelope.rcpt_tos, parse(envelope)["Bcc"]) == (["ops@example.com"], None)
    assert "hunter2" not in json.dumps(body) + parse(envelope).get_content()


@pytest.mark.parametrize("status", [302, 400, 500])
def test_a_refused_message_is_retried_without_repeating_it_elsewhere(webhook, smtp, settings, caplog, status):
    settings.DHARA |= {"ALERT_EMAILS": ["ops@example.com"]}
    webhook.statuses = [status]
    a_backlog()
    check()
    check()
    assert (len(webhook.requests), len(smtp.received)) == (1, 1)
    assert f"answered with status {status}" in caplog.text
    assert "secret-path" not in caplog.text
    AlertMessage.objects.update(due_at=Now())
    check()
    assert (webhook.kinds("began"), len(smtp.received), AlertMessage.objects.count()) == (["no_workers"], 1, 0)


@pytest.mark.parametrize(("refusals", "order"), [(1, [1, 0]), (2, [0])], ids=["recovers", "always refused"])
def test_an_all_clear_waits_for_one_more_try_of_its_alert(webhook, refusals, order):
    webhook.statuses, task = [500] * refusals, a_backlog()
    check()
    task.delete()
    check()
    assert [len(body["began"]) for body in webhook.posted] == order
    assert not AlertMessage.objects.exists(), "the alert must not arrive after its all-clear"


def test_a_refused_message_keeps_the_problems_that_no_later_one_has_told_about(webhook):
    webhook.statuses, task = [500, 500], a_backlog()
    a_task("DEAD")
    check()
    task.delete()
    check()
    AlertMessage.objects.update(due_at=Now())
    check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["dead"], ["no_workers"])


def test_a_problem_that_only_drops_out_of_sight_does_not_end(frozen_clock, webhook):
    worker, minute = a_worker(), a_minute(30, failed=5)
    a_backlog(), a_task("DEAD", function="shop.tasks.first")
    check()
    assert webhook.kinds("began") == ["behind", "dead", "failing"]
    worker.delete()
    type(minute).objects.update(failed=4)
    Task.objects.bulk_create(
        Task(backend="default", function="flood", queue="default", payload={}, state="DEAD", finished_at=Now())
        for _ in range(DEPTH_LIMIT)
    )
    check()
    assert [incident["kind"] for incident in webhook.posted[1]["began"]] == ["no_workers", "dead"]
    assert webhook.kinds("ended") == []


def test_every_kind_belongs_to_the_sections_that_the_overview_reads(monkeypatch):
    monkeypatch.setattr(overview_data, "load_section", lambda slow, name, load: slow.append(name))
    sections = set(overview_data.overview("default", None, RANGES["1h"]).slow)
    assert {section for each in TYPES.values() for section in each.needs} == sections
    assert all(each.needs for each in TYPES.values())


def test_the_catalog_refers_only_to_kinds_that_it_has():
    assert {kind for each in TYPES.values() for kind in (each.continues, *each.hidden_by)} - {""} <= TYPES.keys()
    assert set(get_args(held_problems.Reason)) <= TYPES.keys()


def test_an_alert_is_sent_without_a_link_if_the_urlconf_is_broken(webhook, settings):
    settings.ROOT_URLCONF = "tests.no_such_module"
    a_backlog()
    check()
    assert webhook.posted[0]["began"][0]["url"] == ""


def test_a_message_that_another_process_is_sending_is_left_to_it_until_its_lease_ends(webhook):
    webhook.statuses = [500]
    a_backlog()
    check()
    AlertMessage.objects.update(due_at=Now(), lease_until=Now() + outbox.LEASE)
    check()
    assert webhook.posted == []
    AlertMessage.objects.update(lease_until=ago(1))
    check()
    assert len(webhook.posted) == 1


def test_a_message_is_dropped_after_a_day(webhook, caplog):
    webhook.statuses = [500]
    a_backlog()
    check()
    AlertMessage.objects.update(created_at=F("created_at") - outbox.MAX_AGE, due_at=Now())
    check()
    assert (webhook.posted, AlertMessage.objects.count()) == ([], 0)
    assert "Dropped 1 alert" in caplog.text


def test_the_signal_is_sent_again_if_a_receiver_raises():
    heard = []

    def receiver(began, ended, database, is_test, **kwargs):
        heard.append((began[0].kind, began[0].message, ended, database, is_test))
        if len(heard) == 1:
            raise OSError("the pager is down")

    signals.attention_changed.connect(receiver)
    a_backlog()
    for _ in range(3):
        check()
        AlertMessage.objects.update(due_at=Now())
    signals.attention_changed.disconnect(receiver)
    assert heard == [("no_workers", "No worker is alive, and 1 task is ready.", [], "default", False)] * 2


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
def test_mail_uses_the_default_backend_of_a_project_that_does_not_queue_its_mail(settings):
    settings.DHARA |= {"ALERT_EMAILS": ["ops@example.com"]}
    a_backlog()
    check()
    assert [message.to for message in mail.outbox] == [["ops@example.com"]]


def test_only_one_process_gets_a_turn(execute):
    assert watch.take_turn(execute, 60)
    assert not watch.take_turn(execute, 60)
    AlertState.objects.update(checked_at=ago(61))
    assert watch.take_turn(execute, 60)


def test_a_worker_that_was_frozen_after_taking_its_turn_does_not_date_an_alert_back(webhook, execute):
    task = a_backlog()
    check()
    assert watch.take_turn(execute, 0)
    task.delete()
    check()
    a_backlog()
    watch.check("default")
    check()
    _, all_clear, alert = webhook.posted
    assert alert["began"][0]["began_at"] >= all_clear["ended"][0]["ended_at"]


def test_two_checks_that_overlap_announce_a_problem_once(webhook, monkeypatch):
    overview = overview_data.overview

    def overtaken(*args):
        monkeypatch.setattr(overview_data, "overview", overview)
        check()
        return overview(*args)

    monkeypatch.setattr(overview_data, "overview", overtaken)
    a_backlog()
    check()
    assert webhook.kinds("began") == ["no_workers"]


def test_a_check_that_was_frozen_during_a_whole_incident_does_not_announce_it_again(webhook, monkeypatch):
    overview = overview_data.overview

    def frozen(*args):
        monkeypatch.setattr(overview_data, "overview", overview)
        outdated = overview(*args)
        check(), task.delete(), check()
        return outdated

    check()
    monkeypatch.setattr(overview_data, "overview", frozen)
    task = a_backlog()
    check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["no_workers"], ["no_workers"])


def test_a_check_that_is_too_slow_sends_no_all_clear(webhook, monkeypatch, caplog):
    def too_slow(*args):
        raise TooSlow

    a_minute(failed=9)
    check()
    monkeypatch.setattr(aggregates, "_read_tallies", too_slow)
    check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["failing"], [])
    assert "Alerts may be missing" in caplog.text


def test_each_database_is_watched_separately(frozen_clock, webhook, second_database, monkeypatch):
    Task.objects.using(second_database).bulk_create([a_backlog()])
    Task.objects.all().delete()
    check()
    with monkeypatch.context() as patch:
        patch.setattr(connections[second_database], "close", lambda: None)  # a test may not open it again
        check(second_database)
    [body] = webhook.posted
    assert (body["database"], urlsplit(body["began"][0]["url"]).query) == ("queue", "database=queue")
    assert "`queue`" in body["text"]


def test_without_a_channel_nothing_is_queried(settings):
    settings.DHARA = {}
    Alerter("default").tick(lambda *args: pytest.fail("a statement was run"))


def test_a_url_may_have_credentials_and_any_characters(webhook):
    web.request(webhook.url.replace("//", "//ann:p%40ss@") + "/ä b?x=%2F")
    [(method, path, headers)] = webhook.requests
    assert (method, path, headers["Authorization"]) == ("GET", "/secret-path/%C3%A4%20b?x=%2F", "Basic YW5uOnBAc3M=")


@pytest.mark.parametrize(
    "url", ["hooks.example.com/secret", "file:///secret", "https://x:secret/", "https://x/secret\nb"]
)
def test_an_invalid_url_is_refused_without_showing_it(url):
    with override_settings(DHARA={"ALERT_WEBHOOK_URL": url}):
        problems = [*project.find_problems(), *find_problems("default", {"HEARTBEAT_URL": url})]
    assert [problem.message for problem in problems] == ["must be a URL that starts with https:// or http://."] * 2


@pytest.mark.parametrize("reply", ["451 greylisted", "550 no such user"])
def test_mail_is_retried_for_the_one_recipient_that_was_refused(webhook, smtp, settings, caplog, reply):
    settings.DHARA |= {"ALERT_EMAILS": ["ops@example.com", "grey@example.com"]}
    smtp.replies["grey@example.com"] = reply
    a_backlog()
    check()
    assert (smtp.recipients, "(mail to grey@example.com) will be tried" in caplog.text) == ([["ops@example.com"]], True)
    AlertMessage.objects.update(due_at=Now())
    check()
    assert smtp.recipients == [["ops@example.com"], ["grey@example.com"]]


def test_the_command_tries_each_channel(webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": ["ops@example.com"]}
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"HEARTBEAT_URL": webhook.url}}}
    call_command("dhara_alert", stdout=(output := StringIO()))
    assert output.getvalue() == "mail to ops@example.com: sent\nwebhook: sent\nheartbeat of default: sent\n"
    assert (webhook.posted[0]["is_test"], AlertState.objects.count()) == (True, 0)
    assert "This is a test" in parse(smtp.received[0])["Subject"]
    smtp.replies["DATA"] = "554 no"
    with pytest.raises(CommandError, match="this failed for: mail"):
        call_command("dhara_alert", stdout=StringIO(), stderr=(errors := StringIO()))
    assert ("554" in errors.getvalue(), len(webhook.posted)) == (True, 2)


def test_the_command_fails_if_nothing_is_configured(settings):
    settings.DHARA = {}
    with pytest.raises(CommandError, match="nobody to alert"):
        call_command("dhara_alert")


def test_only_serious_warnings_cause_an_alert_which_links_to_their_tasks(webhook, admin_client):
    a_warning(minor := a_task("COMPLETED"), kind="value_changed")
    a_warning(task := a_task("COMPLETED"), "hunter2")
    check()
    [[incident]] = [body["began"] for body in webhook.posted]
    assert "A replay took another path" in webhook.posted[0]["text"]
    assert "hunter2" not in str(webhook.posted)
    page = admin_client.get(incident["url"].removeprefix("https://shop.example.com"), follow=True).text
    assert (str(task.id) in page, str(minor.id) in page) == (True, False)


def let_minutes_pass(count):
    Minute.objects.update(minute=F("minute") - timedelta(minutes=count))
    check()


def test_a_function_that_fails_less_and_less_often_is_resolved_only_by_a_completed_run(webhook):
    function = a_minute(10, completed=300).function
    a_minute(failed=8), a_task(function=function, failures=4, run_at=ahead(7200))  # a fifth would be a problem itself
    check()
    for minutes in (8, 16, 32, 64):
        let_minutes_pass(minutes)
        a_minute(failed=1)
    let_minutes_pass(2)
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["failing"], [])
    a_minute(completed=3)
    check()
    assert f"Resolved: `{function}` works again. Latest runs: 3 completed, 0 failed." in webhook.posted[1]["text"]
    assert "still waiting for a retry" in webhook.posted[1]["text"]


@pytest.mark.parametrize("state", ["COMPLETED", "PENDING", "DEAD"])
def test_a_recovery_within_the_minute_of_the_failures_is_noticed(webhook, state):
    function = a_minute(failed=30, completed=6).function
    an_attempt(task := a_task(function=function, failures=5), ended_at=ago(20))
    a_task("COMPLETED", function=function)
    check()
    Task.objects.filter(id=task.id).update(state=state, finished_at=None if state == "PENDING" else Now())
    let_minutes_pass(7)
    assert "failing" in webhook.kinds("began")
    assert webhook.kinds("ended") == ["failing"] * (state == "COMPLETED")


def test_a_function_that_works_again_is_not_announced_again_when_it_is_idle(webhook):
    a_minute(10, failed=9)
    check()
    a_minute(completed=9)
    check()
    let_minutes_pass(10)
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["failing"], ["failing"])


def test_a_dying_schedule_is_not_resolved_by_the_start_of_its_next_task(frozen_clock, webhook):
    schedule = a_schedule()
    for state in "DEAD", "DEAD", "COMPLETED":
        frozen_clock.advance(1)
        task = a_task()
        Slot.objects.create(schedule_id=schedule.id, task_id=task.id, slot=Now(), outcome="STARTED")
        Schedule.objects.update(last_task_id=task.id)
        check()
        assert webhook.kinds("ended") == []
        Task.objects.filter(id=task.id).update(state=state, finished_at=Now())
        check()
    assert webhook.kinds("began") == ["dead", "schedule_dead"]
    assert webhook.kinds("ended") == ["schedule_dead"]


@pytest.mark.parametrize("failures", [0, 1])
def test_a_retry_is_looked_for_beyond_the_window_of_a_search(monkeypatch, failures):
    monkeypatch.setattr(recovery.search, "page", Mock(return_value=Mock(ids=[], looked=Mock(complete=False))))
    assert recovery.awaits_retry("default", a_task(failures=failures).function) == bool(failures)


PROBLEMS = {
    "behind": lambda: (a_worker(), a_backlog()),
    "function_missing": lambda: (a_worker(), a_task(function="shop.gone", run_at=ago(100))),
    "no_workers": a_backlog,
    "dead": lambda: a_task("DEAD"),
    "failing": lambda: a_minute(failed=9),
    "late": lambda: a_worker(heartbeat_at=ago(100)),
    "paused": lambda: (a_backlog(), pause()),
    "schedule_late": lambda: a_schedule(next_slot=ago(120), due_at=ago(120)),
}


def pause():
    Queue.objects.create(backend="default", name="default", paused_at=Now())


@pytest.mark.parametrize(
    ("kind", "change", "words"),
    [
        ("behind", pause, "Queue default was paused"),
        ("function_missing", lambda: Task.objects.all().delete(), "Queue default is no longer behind"),
        ("no_workers", a_worker, "A worker is running again."),
        ("no_workers", lambda: Task.objects.all().delete(), "there is still no worker"),
        ("dead", lambda: Task.objects.all().delete(), "has no dead letters left"),
        ("dead", lambda: Task.objects.update(finished_at=ago(4000)), "1 older task is still dead"),
        ("failing", lambda: let_minutes_pass(70), "has not completed a run either"),
        ("late", lambda: Worker.objects.update(heartbeat_at=Now()), "is back."),
        ("late", lambda: Worker.objects.update(stopped_at=Now()), "has stopped."),
        ("paused", lambda: Queue.objects.update(paused_at=None), "was resumed"),
        ("paused", lambda: Task.objects.all().delete(), "less severe now. Queue default is paused."),
        ("schedule_late", lambda: Schedule.objects.update(paused_at=Now()), "were paused"),
        ("schedule_late", lambda: Schedule.objects.all().delete(), "no longer has a schedule"),
        ("schedule_late", lambda: Schedule.objects.update(next_slot=ahead(60), due_at=ahead(60)), "are on time"),
    ],
)
def test_an_all_clear_says_what_has_happened(frozen_clock, webhook, kind, change, words):
    PROBLEMS[kind]()
    check()
    change()
    check()
    [incident] = webhook.posted[1]["ended"]
    assert (incident["kind"], words in incident["resolution"]) == (kind, True)
    assert f"Resolved: {incident['resolution']}" in webhook.posted[1]["text"].replace("`", "")


def test_every_kind_of_problem_has_an_all_clear_that_does_not_guess():
    fields = {"level": "note", "sentence": "", "backend": "default", "function": a_schedule().function}
    overview = overview_data.overview("default", None, RANGES["1h"])
    for kind in TYPES:
        incident = Incident(key=json.dumps([str(uuid4())]), kind=kind, began_at=overview.now, **fields)
        ending = evidence.describe_end("default", overview, incident)
        assert (ending[-1], " or " in ending) == (".", False), kind


def test_an_all_clear_of_table_format_5_is_sent():
    times = {"began_at": "2030-01-01T00:00:00+00:00", "ended_at": "2030-01-01T00:05:00+00:00"}
    incident = Incident.from_json({"key": "k", "kind": "dead", "level": "warning", "sentence": "It died.", **times})
    assert "Resolved: This is no longer reported: It died." in wording.build_text(Alert("default", [], [incident]))


def test_an_alert_names_its_worst_problem_the_error_and_the_time(webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": ["ops@example.com"]}
    settings.TIME_ZONE = "Asia/Tokyo"
    minute = a_minute(3, failed=9)
    an_attempt(a_task("DEAD", function=minute.function, error_class="builtins.KeyError"), error_class="smtp.Refused")
    an_attempt(a_task("COMPLETED"))
    check()
    [message] = map(parse, smtp.received)
    assert f"Critical: {minute.function} is failing" in message["Subject"]
    assert "(and 1 more; " in message["Subject"]
    text = message.get_content()
    assert f"Began {minute.minute + timedelta(hours=9):%Y-%m-%d %H:%M} JST. Read the errors" in text
    assert "failed in the last 5 minutes. Error: smtp.Refused." in text
    assert "Last error: KeyError." in text
    assert "2 problems need attention (`send_receipt`)" in webhook.posted[0]["text"]


@pytest.mark.parametrize(("path", "key"), [("/api/webhooks/1/token", "content"), ("/api/webhooks/1/t/slack", "text")])
def test_a_storm_fits_into_a_message_of_discord(webhook, settings, path, key):
    settings.DHARA |= {"ALERT_WEBHOOK_URL": webhook.url + path}
    functions = [f"shop.suppliers.tasks.call_supplier_{number}" for number in range(6)]
    for function in functions:
        a_minute(failed=9, function=function), a_task("DEAD", function=function)
    check()
    [body] = webhook.posted
    assert (len(body[key]) <= 2000, len(body["began"])) == (True, 12)
    assert all(f"`{function}` is failing" in body[key] for function in functions)
    assert "https://shop.example.com/admin/dhara/" in body[key]


def test_only_a_workflow_of_teams_gets_a_card(webhook, settings):
    call_command("dhara_alert", stdout=StringIO())
    settings.DHARA |= {"ALERT_WEBHOOK_URL": f"{webhook.url}/workflows/1f/triggers/manual/paths/invoke?sig=x"}
    call_command("dhara_alert", stdout=StringIO())
    plain, teams = webhook.posted
    assert teams.keys() ^ plain.keys() == {"type", "attachments"}
    [attachment] = teams["attachments"]
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert "This is a test" in attachment["content"]["body"][1]["inlines"][0]["text"]


def test_the_reason_for_a_refusal_is_logged_without_the_url(webhook, caplog):
    webhook.statuses, webhook.reason = [400], "Too long\nfor %2Fsecret-path"
    a_backlog()
    check()
    assert "status 400: Too long for /…" in caplog.text


@pytest.mark.parametrize(
    ("value", "waits"), [("900", True), ("900.5", True), ("Fri, 01 Jan 2100 00:00:00 GMT", True), ("soon", False)]
)
def test_retry_after_holds_back_all_messages_of_the_webhook(webhook, value, waits):
    webhook.statuses, webhook.headers = [429], {"Retry-After": value}
    a_backlog()
    check()
    a_task("DEAD")
    check()
    assert len(webhook.requests) == (1 if waits else 3)
    AlertMessage.objects.update(lease_until=F("lease_until") - timedelta(hours=1))
    check()
    assert [body["began"][0]["kind"] for body in webhook.posted] == ["no_workers", "dead"]


def test_workers_take_turns_to_request_each_heartbeat_url(webhook, execute, monkeypatch):
    monkeypatch.setattr("django_dhara.alerts.services.HEARTBEAT_GAP_SECONDS", 600.0)
    for rounds in (1, 2):
        for name in "aaaaaab":
            service = Heartbeat(f"{webhook.url}/{name}", is_burst=False)
            service.tick(execute)
            service.finish(execute)
        assert "".join(path[-1] for _, path, _ in webhook.requests) == "ab" * rounds
        HeartbeatTurn.objects.update(requested_at=ago(700))


@pytest.mark.oldest
def test_sentry_does_not_learn_the_url(webhook):
    pytest.importorskip("sentry_sdk")
    code = """
import sentry_sdk
from django_dhara.alerts import web

class Printer(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        print(envelope.serialize())

sentry_sdk.init("http://k@sentry.invalid/1", transport=Printer, traces_sample_rate=1, auto_enabling_integrations=False)
web.request(input())
sentry_sdk.capture_message("a later error")
sentry_sdk.flush()
"""
    sent = subprocess.check_output([sys.executable, "-c", code], input=webhook.url, text=True)
    assert ("a later error" in sent, "secret-path" in sent) == (True, False)
