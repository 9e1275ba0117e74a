"""Checks, messages and their delivery, one step at a time."""

import json
from datetime import timedelta
from io import StringIO
from typing import get_args
from urllib.parse import urlsplit

import pytest
from django.core import mail
from django.core.management import CommandError, call_command
from django.db import connection, connections
from django.db.models import F
from django.db.models.functions import Now
from django.test import override_settings

from django_dhara import signals, stats
from django_dhara.alerts import outbox, watch, web, wording
from django_dhara.alerts.services import Alerter
from django_dhara.conf import find_problems, project
from django_dhara.database import sql
from django_dhara.models import AlertMessage, AlertState, Task
from django_dhara.stats import AttentionItem
from django_dhara.stats.attention_items import Kind
from tests.support.admin import a_client, a_worker, second_database  # noqa: F401
from tests.support.logs import a_warning
from tests.support.mail import parse
from tests.support.minutes import a_minute
from tests.support.rows import a_task, ago, an_attempt

pytestmark = pytest.mark.django_db(transaction=True)
KINDS = [kind for member in get_args(Kind) for kind in get_args(member) or [member]]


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


def test_a_message_says_what_is_wrong_and_what_to_do_and_links_to_the_page(webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": "ops@example.com"}
    a_worker()
    task = a_backlog()
    check()
    check()
    [body], [message] = webhook.posted, map(parse, smtp.received)
    url = "https://shop.example.com/admin/dhara/task/?is=ready&queue=default"
    assert message["Subject"].startswith("[Django] Critical: Queue default is behind: 1 ready")
    assert message.get_content().splitlines()[-1] == body["began"][0]["url"] == url
    assert "Add workers" in message.get_content()
    assert body["text"].startswith(
        "Task queue of `shop.example.com`: 1 problem needs attention\n• Critical: Queue `default`"
    )
    assert body["text"].endswith(f"<{url}|Open in the admin>")
    assert list(Task.objects.values_list("id", flat=True)) == [task.id], "the mail did not go through the queue"
    task.delete()
    check()
    assert parse(smtp.received[1])["Subject"].startswith("[Django] Ended after")
    assert webhook.posted[1]["ended"][0]["key"] == body["began"][0]["key"]


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_problem_has_a_remedy_and_a_page(kind):
    assert isinstance(wording.REMEDIES[kind](), str)
    url = urlsplit(wording.find_url("default", AttentionItem(kind, "harm", "", None, function="shop.tasks.ship")))
    assert a_client(superuser=True).get(f"{url.path}?{url.query}", follow=True).status_code == 200


def test_each_function_and_each_worker_is_an_incident_and_a_storm_is_one_message(webhook):
    for number in range(20):
        a_task("DEAD", function=f"shop.tasks.f{number}")
        a_worker(id=f"{number:032}", heartbeat_at=ago(100))
    check()
    assert webhook.kinds("began") == ["dead"] * 20 + ["late"] * 20
    [body] = webhook.posted
    assert "25 more problems are not listed." in body["text"]
    a_task("DEAD", function="shop.tasks.other")
    check()
    assert [incident["function"] for incident in webhook.posted[1]["began"]] == ["shop.tasks.other"]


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


def test_names_stay_text_and_no_argument_or_error_is_sent(webhook, smtp, settings):
    settings.DHARA |= {"ALERT_EMAILS": [("Ops", "ops@example.com")]}
    name = "a`\nBcc: x@example.com <!channel> \u2069@all [x](y)"
    task = a_task("DEAD", function=name, payload={"args": ["hunter2"], "kwargs": {}}, error_class="hunter2")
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


def test_a_problem_that_only_drops_out_of_sight_does_not_end(webhook):
    worker, minute = a_worker(), a_minute(30, failed=5)
    a_backlog(), a_task("DEAD", function="shop.tasks.first")
    check()
    assert webhook.kinds("began") == ["behind", "dead", "failing"]
    worker.delete()
    type(minute).objects.update(failed=4)
    Task.objects.bulk_create(
        Task(backend="default", function="flood", queue="default", payload={}, state="DEAD", finished_at=Now())
        for _ in range(stats.DEPTH_LIMIT)
    )
    check()
    assert [incident["kind"] for incident in webhook.posted[1]["began"]] == ["no_workers", "dead"]
    assert webhook.kinds("ended") == []


def test_every_kind_belongs_to_the_sections_that_the_overview_reads(monkeypatch):
    monkeypatch.setattr(stats.overview_data, "load_section", lambda slow, name, load: slow.append(name))
    assert set(stats.overview("default", None, stats.RANGES["1h"]).slow) == watch._NEEDED_FOR.keys()
    assert {kind for kinds in watch._NEEDED_FOR.values() for kind in kinds} == set(KINDS)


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
    overview = stats.overview

    def overtaken(*args):
        monkeypatch.setattr(stats, "overview", overview)
        check()
        return overview(*args)

    monkeypatch.setattr(stats, "overview", overtaken)
    a_backlog()
    check()
    assert webhook.kinds("began") == ["no_workers"]


def test_a_check_that_was_frozen_during_a_whole_incident_does_not_announce_it_again(webhook, monkeypatch):
    overview = stats.overview

    def frozen(*args):
        monkeypatch.setattr(stats, "overview", overview)
        outdated = overview(*args)
        check(), task.delete(), check()
        return outdated

    check()
    monkeypatch.setattr(stats, "overview", frozen)
    task = a_backlog()
    check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["no_workers"], ["no_workers"])


def test_a_check_that_is_too_slow_sends_no_all_clear(webhook, monkeypatch, caplog):
    def too_slow(*args):
        raise stats.TooSlow

    a_minute(failed=9)
    check()
    monkeypatch.setattr(stats.aggregates, "_read_tallies", too_slow)
    check()
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (["failing"], [])
    assert "Alerts may be missing" in caplog.text


def test_each_database_is_watched_separately(webhook, second_database, monkeypatch):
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


def test_a_worker_says_to_migrate_if_the_tables_are_missing(caplog):
    connection.ensure_connection()
    with connection.connection.transaction(force_rollback=True):
        connection.connection.execute("DROP TABLE dhara_alert_state")
        Alerter("default").tick(lambda *args: connection.connection.execute(*args).fetchall())
    assert "run `manage.py migrate`" in caplog.text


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
