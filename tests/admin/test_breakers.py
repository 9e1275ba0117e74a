"""The admin, the API, the metrics and the commands show a breaker's state, and *Try now* sends a probe."""

import json
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

from django_dhara import limits, pause, revive, search
from django_dhara.limits import breaker_tasks
from django_dhara.limits.keys import Lane
from django_dhara.metrics.held import iter_samples
from django_dhara.models import Task
from django_dhara.states import EXPECTED, REQUESTED
from django_dhara.stats.held_problems import read_held_summary
from tests.app.limited import render
from tests.support import admin
from tests.support.admin import a_client, messages, queries, shown
from tests.support.admin_held import REDACTED
from tests.support.admin_limits import LIST, page_of
from tests.support.api import Api, a_secret
from tests.support.api_calls import in_a_thread
from tests.support.breakers import CRM, HOOKS, a_recovering_key, an_open_key, push_order, send_in_order, send_webhook
from tests.support.limits import end, here, taken
from tests.support.privileges import without_privileges
from tests.support.rows import WORKER, ago, ahead, an_attempt

pytestmark = pytest.mark.django_db
frozen = pytest.mark.usefixtures("frozen_clock")
NOTE = "Opened 5 min ago, after ConnectionError. The next probe is due in 30 s."


def row(result):
    return Task.objects.get(id=result.id)


def retrying(result, seconds=60):
    end(taken(), "fail")
    Task.objects.filter(id=result.id).update(run_at=ahead(seconds))
    return result


def samples():
    found = iter_samples(read_held_summary(here, "default"), timezone.now())
    return {(name, *labels): value for name, labels, value in found}


@frozen
def test_the_pages_describe_an_open_breaker_and_link_to_its_error(admin_client):
    failed, held = render.enqueue(), push_order.enqueue()
    an_open_key(task_id=failed.id)
    link = f'<a href="{admin.page_of(row(failed))}"><bdi'
    for url in (LIST, page_of(CRM.name), f"{admin.LIST}?q=id:{held.id}", admin.page_of(row(held))):
        page = admin_client.get(url)
        assert (NOTE in shown(page), link in page.text) == (True, True), url
    page = a_client("view_limit").get(page_of(CRM.name))
    assert f"Breaker open probes only , gives up after 1 d {NOTE}" in shown(page)
    assert (failed.id in page.text, "Try now" in page.text) == (False, False)


def test_an_open_breaker_is_described_without_time_zone_support(admin_client, settings):
    held, _ = push_order.enqueue(), send_webhook.enqueue("back")
    an_open_key(task_id=held.id), a_recovering_key(HOOKS, "back")
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Tokyo"
    for url in (LIST, page_of(CRM.name), admin.LIST, admin.page_of(row(held))):
        assert "Opened 5 min ago" in shown(admin_client.get(url)), url
    assert "Recovering" in shown(admin_client.get(page_of(HOOKS.name)))
    assert "has been open for 5 min" in held.waits_for()
    [seconds] = [value for key, value in samples().items() if key[0] == "dhara_breaker_open_seconds"]
    opened_at = datetime.fromisoformat(Api(a_secret("read")).get(f"/limits/{CRM.name}").json()["outage"]["opened_at"])
    assert (seconds // 60, (datetime.now(UTC) - opened_at).total_seconds() // 60) == (5, 5)


@frozen
def test_open_keys_come_first_and_are_counted(admin_client):
    send_webhook.enqueue("busy")
    limits.pause(HOOKS, key="paused")
    an_open_key(HOOKS, "new", opened_at=ago(5))
    an_open_key(HOOKS, "old")
    a_recovering_key(HOOKS, "back")
    a_recovering_key(HOOKS, "recovered", recovers_until=ago(1))
    assert "webhooks ✕ Breaker open for 2 keys ▴ 1 key recovering ‖ 1 key paused" in shown(admin_client.get(LIST))
    page = shown(admin_client.get(page_of(HOOKS.name)))
    assert (f"old ✕ Breaker open {NOTE}" in page, "back ▴ Recovering 2 at once" in page) == (True, True)
    answer = Api(a_secret("read")).get("/limits/webhooks").json()
    assert (answer["status"], answer["open_keys"], answer["give_up_after"]) == ("open", 2, 86_400)
    assert [(key["key"], key["status"], key["recovery_permits"]) for key in answer["keys"]] == [
        ("old", "breaker_open", None),
        ("new", "breaker_open", None),
        ("paused", "paused", None),
        ("back", "recovering", 2),
        ("busy", "open", None),
    ]


@frozen
def test_the_api_names_the_failed_task_only_to_those_who_may_see_it():
    key = an_open_key(task_id=push_order.enqueue().id)
    outage = Api(a_secret("read")).get("/limits/crm-api").json()["outage"]
    assert (outage["error_class"], outage["task_id"]) == ("builtins.ConnectionError", key.task_id)
    assert outage["opened_at"] < outage["next_probe_at"]
    assert Api(client=a_client("view_limit")).get("/limits/crm-api").json()["outage"] == outage | {"task_id": None}


@frozen
def test_a_run_from_before_the_opening_is_not_called_a_probe():
    push_order.enqueue()
    taken()
    an_open_key()
    assert push_order.enqueue().waits_for().endswith("the next probe is due in 30 s")


@frozen
def test_open_keys_are_redacted(admin_client, settings, capsys):
    held = send_webhook.enqueue("acme")
    an_open_key(HOOKS, "acme")
    call_command("dhara_stats")
    printed = capsys.readouterr().out
    assert "available, 1 open" in printed
    assert "the breaker webhooks for acme has been open for 5 min after ConnectionError" in printed
    settings.DHARA = REDACTED
    call_command("dhara_stats")
    call_command("dhara_stats", "--format", "json")
    api = Api(a_secret("read"))
    pages = [admin_client.get(url).text for url in (LIST, page_of(HOOKS.name), admin.LIST, admin.page_of(row(held)))]
    texts = [*pages, capsys.readouterr().out, api.get("/limits/webhooks").text, api.get(f"/tasks/{held.id}").text]
    assert ["acme" in text for text in texts] == [False] * 7


@frozen
@pytest.mark.parametrize("make_key", [an_open_key, a_recovering_key])
def test_the_gauge_for_autoscaling_leaves_out_a_breakers_backlog(make_key):
    for endpoint, seconds in (("down", 600), ("up", 20)):
        Task.objects.filter(id=send_webhook.enqueue(endpoint).id).update(run_at=ago(seconds))
    gauge = "dhara_line_oldest_seconds", send_webhook.module_path
    assert samples()[gauge] == 600
    make_key(HOOKS, "down")
    assert samples()[gauge] == 20


@frozen
def test_the_metrics_describe_the_key_that_opened_first():
    an_open_key(HOOKS, "a", opened_at=ago(5), due_at=ahead(1))
    an_open_key(HOOKS, "b")
    found = samples()
    assert found["dhara_breaker_open_seconds", "webhooks", "endpoint", "builtins.ConnectionError"] == 300
    assert found["dhara_breaker_probe_seconds", "webhooks"] == 30
    assert [found["dhara_limit_keys", name, "open"] for name in ("webhooks", "crm-api")] == [2, 0]


def test_pages_work_without_privileges_on_the_table_of_breakers(admin_client):
    held = push_order.enqueue()
    with without_privileges("dhara_breaker"):
        for url in (LIST, page_of(CRM.name), page_of(HOOKS.name), admin.LIST, admin.page_of(row(held))):
            assert admin_client.get(url).status_code == 200
        assert held.waits_for() == "waiting for its turn or a free worker"


def test_the_pages_of_other_limits_do_not_read_the_table_of_breakers(admin_client):
    held = row(render.enqueue())
    with queries() as statements:
        for url in (page_of("pdf"), admin.LIST, admin.page_of(held)):
            admin_client.get(url)
    assert [text for text in statements if "dhara_breaker" in text] == []


def test_the_form_says_what_a_number_means_for_a_breaker(admin_client):
    page = shown(admin_client.get(page_of(CRM.name, "number")))
    assert ("In the code: Breaker, gives up after 1 d" in page, "How many tasks may run at once" in page) == (
        True,
        True,
    )


# ------------------------------------------------------------------------------------------------------------- try now


def test_try_now_lets_one_key_or_all_keys_be_probed():
    for endpoint in (7, 8, 9) * 2:
        send_webhook.enqueue(endpoint)
    assert not limits.try_now(HOOKS)
    for endpoint in "789":
        an_open_key(HOOKS, endpoint)
    assert (taken(), limits.try_now(HOOKS, key=6), limits.try_now(HOOKS, key=7)) == ([], False, True)
    assert probed() == [7]
    assert limits.try_now("webhooks")
    assert {*probed()} >= {8, 9}


def probed():
    """Claim tasks once the random delay of each lane is over, and return their first arguments."""
    here("UPDATE dhara_breaker SET due_at = due_at - interval '0.1 s'", {})
    return [json.loads(claim.payload)["args"][0] for claim in taken()]


def test_try_now_refuses_other_limits():
    with pytest.raises(ValueError, match="'pdf' is not a breaker"):
        limits.try_now("pdf")
    response = Api(a_secret("operate")).post("/limits/pdf/try-now")
    assert (response.status_code, "is not a breaker" in response.text) == (400, True)


def test_try_now_makes_only_the_first_retry_due():
    second, first = retrying(push_order.enqueue(2), 90), retrying(push_order.enqueue(1))
    scheduled = push_order.using(run_after=timedelta(seconds=20)).enqueue(3)
    an_open_key()
    for _ in range(2):
        limits.try_now(CRM)
    assert [row(each).run_at > timezone.now() for each in (first, second, scheduled)] == [False, True, True]
    assert probed() == [1]


def test_try_now_makes_the_oldest_task_of_a_fifo_key_due():
    oldest = retrying(send_in_order.enqueue("a"))
    send_in_order.enqueue("a")
    an_open_key(HOOKS, "a")
    limits.try_now(HOOKS)
    assert (probed(), row(oldest).state) == (["a"], "RUNNING")


@pytest.mark.parametrize("obstacle", ["scheduled", "snoozed", "breaker", "function", "queue"])
def test_the_admin_says_if_no_task_can_be_probed(admin_client, obstacle):
    result = retrying(push_order.enqueue())
    if obstacle == "scheduled":
        Task.objects.update(failures=0)
    elif obstacle == "snoozed":
        Task.objects.update(run_at=ago(1))
        end(taken(), "snooze")
    elif obstacle == "queue":
        pause("default")
    else:
        limits.pause(CRM if obstacle == "breaker" else push_order)
    an_open_key()
    [message] = messages(admin_client.post(page_of(CRM.name, "try_now"), follow=True))
    assert message.startswith("No task of crm-api can run as a probe now.")
    assert row(result).run_at > timezone.now()


def test_the_button_asks_for_a_probe_and_is_in_the_history(admin_client):
    def press():
        return messages(admin_client.post(page_of(HOOKS.name, "try_now"), {"key": "a"}, follow=True))

    send_webhook.enqueue("a")
    assert "Try now" not in shown(admin_client.get(page_of(HOOKS.name)))
    assert press() == ["webhooks for a is not an open breaker."]
    an_open_key(HOOKS, "a")
    assert shown(admin_client.get(page_of(HOOKS.name))).count("Try now") == 2
    assert (press(), probed()) == (["A probe of webhooks for a is due now."], ["a"])
    assert LogEntry.objects.get().change_message == "Asked for a probe. Key: a"


@pytest.mark.django_db(transaction=True)
def test_try_now_wakes_the_workers_and_locks_nothing_in_a_transaction(monkeypatch):
    result, woken = retrying(push_order.enqueue()), []
    an_open_key()
    monkeypatch.setattr("django_dhara.database.notify.send_on", lambda _, alias, queues: woken.extend(queues))
    with transaction.atomic():
        Task.objects.select_for_update().get(id=result.id)
        assert limits.try_now(CRM)
        locked = "SELECT due_at < now() FROM dhara_breaker FOR UPDATE NOWAIT"
        assert (in_a_thread(lambda: here(locked, {})[0][0]), woken) == (True, ["default"])


# --------------------------------------------------------------------------------------------------------------- tasks


def test_repeated_probes_are_not_called_manual_retries(admin_client):
    result = push_order.enqueue()
    for number in (1, 1, 2, 2):
        an_attempt(result, number=number)
    page = shown(admin_client.get(admin.page_of(row(result))))
    assert ("manual retry" in page, "a number can repeat" in page) == (False, True)
    an_attempt(result, number=1)
    assert "manual retry" in shown(admin_client.get(admin.page_of(row(result))))


def test_a_task_that_never_ran_shows_that_its_breaker_gave_up_and_can_be_retried(admin_client):
    result = send_webhook.enqueue("a")
    Task.objects.update(run_at=ago(200), enqueued_at=ago(200))
    an_open_key(HOOKS, "a", fingerprint=f"{EXPECTED}9f3a")
    list(
        breaker_tasks.give_up(
            here,
            "default",
            Lane("default", send_webhook.module_path, 0),
            {"webhooks\ta": breaker_tasks.Overdue(120)},
            WORKER,
        )
    )
    page = shown(admin_client.get(admin.page_of(row(result))))
    assert (page.count("The breaker gave up"), "Attempt 1" in page) == (2, False)
    assert "has held this task for 2 min. Its breaker expects single keys to fail" in page
    assert Api(a_secret("read")).get(f"/tasks/{result.id}").json()["attempts"] == 0
    revive(result.id)
    assert (row(result).state, row(result).error_fingerprint) == ("HELD", "9f3a")


@pytest.mark.parametrize("text", ["9f3a", "9f*a"])
def test_the_search_finds_the_fingerprint_of_an_expected_error(text):
    result = send_webhook.enqueue("a")
    Task.objects.update(error_fingerprint=f"{EXPECTED}9f3a{REQUESTED}")
    assert search.page("default", search.parse(f"fingerprint:{text}")).ids == [UUID(result.id)]
