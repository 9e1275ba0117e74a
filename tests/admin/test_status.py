"""A badge or a sentence about a status says only what its page has looked up."""

import re
from unittest.mock import Mock

import pytest

from django_dhara import cancel, limits, pause, revive, task
from django_dhara.database.tuning import TooSlow
from django_dhara.models import Step
from django_dhara.states import State
from django_dhara.testing import run_all, run_one
from tests.app.backfills import ROWS, taking_tokens
from tests.app.jobs import part, split
from tests.app.limited import LEDGER, book
from tests.support import admin_limits
from tests.support.admin import (
    LIST,
    a_client,
    a_worker,
    no_timeouts,  # noqa: F401
    page_of,
    queries,
    shown,
)
from tests.support.breakers import HOOKS, an_open_key
from tests.support.flows import claim, end
from tests.support.minutes import a_minute
from tests.support.rows import OTHER_WORKER, WORKER, a_task, ago, an_attempt

pytestmark = [pytest.mark.thorough, pytest.mark.django_db, pytest.mark.usefixtures("no_timeouts")]

QUEUES, WORKERS = "/admin/dhara/queue/", "/admin/dhara/worker/"
NO_WORKER = "Start one with “manage.py dhara_worker”."


@pytest.fixture
def client():
    return a_client(superuser=True)


def page(result):
    return f"{LIST}{result.id}/change/"


def queue_page(name):
    return f"{QUEUES}default_3A{name}/change/"


def worker_page(worker):
    return f"{WORKERS}{worker.pk}/change/"


def time_out(monkeypatch, name):
    monkeypatch.setattr(f"django_dhara.stats.{name}", Mock(side_effect=TooSlow))


# Jobs


@pytest.mark.usefixtures("commits")
@pytest.mark.parametrize("sizes", [(2,), (30,), (1, 2)], ids=["few", "many", "nested"])
def test_a_job_is_shown_as_completed_only_when_its_parts_are(client, sizes):
    def check(badge, sentence):
        assert f") {badge} {sentence}" in shown(client.get(page(job)))
        assert f"{badge} split(" in shown(client.get(LIST, {"q": f"id:{job.id}"}))
        flow = client.get(f"{LIST}{job.id}/flow/").context["boxes"][0]
        assert flow["status_text"].startswith(badge[2:10])
        assert (flow["kind"] == "completed") is ("Completed" in badge)

    job = split.enqueue(*sizes)
    for _ in sizes:
        run_one()
    check("◑ Subtask unfinished", "The function returned")
    assert "data-dhara-refresh" in client.get(f"{LIST}{job.id}/live/").text
    [failing] = claim(1)
    end([failing], "discard")
    run_all()
    check("! Subtask dead", "The function returned")
    revive(str(failing.id)), cancel(str(failing.id))
    check("⊘ Subtask canceled", "The function returned")
    revive(str(failing.id)), run_all()
    check("✓ Completed", "Completed")
    assert "data-dhara-refresh" not in client.get(f"{LIST}{job.id}/live/").text


@pytest.mark.usefixtures("commits")
def test_jobs_in_the_list_cost_no_query_each(client):
    def count():
        split.enqueue(1), run_all(), client.get(LIST)
        with queries() as texts:
            client.get(LIST)
        return len(texts)

    assert count() == count()


# Workers and queues


@pytest.mark.parametrize("silence", [40, 400])
@pytest.mark.parametrize(
    "other",
    [{"queues": ["other"]}, {"backend": "other"}, {"draining_at": ago(1)}, {"concurrency": 0}, {}],
    ids=["queue", "backend", "draining", "unhealthy", "able"],
)
def test_pages_name_another_worker_only_if_it_can_take_over(client, silence, other):
    killed = a_worker(heartbeat_at=ago(silence), queues=["mail"])
    a_worker(id=OTHER_WORKER, name="w2", lease_seconds=3600, **other)
    stranded = a_task(State.RUNNING, queue="mail", lease_until=ago(5))
    said = shown(client.get(worker_page(killed)))
    assert "It still has 1 task" in said
    assert ("Queue mail is served by w2" in said) is (not other)
    for address in (worker_page(killed), page_of(stranded), queue_page("mail")):
        assert (NO_WORKER in shown(client.get(address))) is bool(other), address
    assert ("mail ✓ Active" in shown(client.get(QUEUES))) is (not other)


def test_a_lost_worker_of_all_queues_names_those_that_are_left_without_one(client):
    killed = a_worker(heartbeat_at=ago(400), exclude_queues=["video"])
    a_worker(id=OTHER_WORKER, name="w2", lease_seconds=3600, exclude_queues=["mail", "video"])
    a_task(queue="mail", lost=1), a_task(queue="video")
    assert "No live worker serves queue mail." in shown(client.get(worker_page(killed)))


@pytest.mark.parametrize("count", [0, 2])
def test_a_stopped_worker_says_how_many_tasks_it_has_interrupted(client, count):
    worker = a_worker(stopped_at=ago(5))
    a_minute(1, worker_id=WORKER, interrupted=count), a_minute(1, interrupted=7)
    said = shown(client.get(worker_page(worker)))
    assert ("It interrupted 2 running tasks." in said, "interrupted 0" in said) == (bool(count), False)


def test_a_worker_of_an_old_version_is_not_said_to_exit(client):
    said = shown(client.get(worker_page(a_worker(version="1.2.0", lease_seconds=3600))))
    assert ("too old to claim tasks" in said, "will exit" in said) == (True, False)


def test_nothing_is_said_about_workers_that_took_too_long_to_load(client, monkeypatch):
    killed, _ = a_worker(heartbeat_at=ago(400)), a_task(queue="mail")
    time_out(monkeypatch, "current.workers")
    for address in (QUEUES, queue_page("mail"), worker_page(killed)):
        assert "no live worker" not in shown(client.get(address)).lower(), address
    assert "mail ? Unknown" in shown(client.get(queue_page("mail")))


def test_statistics_that_took_too_long_are_not_shown_as_zero(client, monkeypatch):
    a_worker(), a_task(queue="mail")
    time_out(monkeypatch, "aggregates.totals")
    assert "0 runs" not in shown(client.get(WORKERS))
    said = shown(client.get(queue_page("mail")))
    assert ("took too long" in said, "No function has run" in said) == (True, False)


# Limits


def test_a_limit_with_keys_has_their_status(client):
    def said():
        pages = [shown(client.get(each)) for each in (admin_limits.LIST, admin_limits.page_of(HOOKS.name))]
        return re.sub("As of [0-9:]+ ", "", " ".join(pages))

    assert said().count("webhooks ✓ Nothing held") == 2
    an_open_key(HOOKS, "acme"), book.enqueue(7, 0)
    assert said().count("webhooks ✕ Breaker open for 1 key") == 2
    assert "ledger ● Holding tasks" in said()
    limits.pause(HOOKS)
    assert said().count("webhooks ‖ Paused ✕ Breaker open for 1 key") == 2


def test_a_rate_does_not_claim_that_nothing_uses_it(client):
    ROWS.take()
    said = shown(client.get(admin_limits.page_of(ROWS.name)))
    assert "uses this rate in take()" in said
    assert not any(text in said for text in ("Running 0", "Functions –", "Running tasks"))


# Tasks


def test_a_backfill_that_a_rate_holds_leads_to_its_pause(client):
    ROWS.take(), limits.pause(ROWS)
    held = a_task(State.HELD, function=taking_tokens.module_path, line=f"{ROWS.name}\n", snoozed=1, started_at=ago(5))
    Step.objects.create(task_id=held.id, kind="EACH", name="read", state="OPEN", started_at=ago(5))
    response = client.get(page_of(held))
    assert f"The limit {ROWS.name} is paused for this task." in shown(response)
    assert response.text.count(admin_limits.page_of(ROWS.name)) == 2
    assert ("read ‖ Paused" in shown(response), "Started" in shown(response).partition("Timeline")[2]) == (True, True)
    assert "Next start allowed" not in shown(client.get(admin_limits.page_of(ROWS.name)))


def test_the_pause_of_another_key_is_not_named(client):
    paused, other = book.enqueue(7, 0), book.enqueue(8, 0)
    limits.pause(LEDGER, key="7")
    assert ["is paused for this task" in shown(client.get(page(each))) for each in (paused, other)] == [True, False]


@pytest.mark.parametrize("target", ["queue", "function"])
def test_a_paused_task_is_not_ready(client, target):
    result = part.enqueue()
    assert "○ Ready Ready: waiting for a worker" in shown(client.get(page(result)))
    pause("default") if target == "queue" else limits.pause(part)
    response, address = client.get(page(result)), queue_page("default") if target == "queue" else admin_limits.LIST
    assert "‖ Paused Due, but paused." in shown(response)
    assert f'href="{address}"' in client.get(f"{LIST}{result.id}/live/").text
    assert f'href="{address}"' not in a_client("view_task").get(page(result)).text


@task(takes_context=True)
def stops_on_request(context):
    cancel(context.task_result)
    context.add(part.bind())


@pytest.mark.usefixtures("commits")
def test_a_task_that_stops_on_request_has_not_failed(client):
    result = stops_on_request.enqueue()
    run_one(raise_errors=False)
    said = shown(client.get(page(result)))
    assert ("Attempt 1 Stopped" in said, "Attempt 1: stopped" in said) == (True, True)
    assert not any(word in said for word in ("Failed", "failed", "Last error"))
    assert "TaskCanceled" not in shown(client.get(LIST)).partition("stops_on_request(")[2]


def test_a_canceled_task_that_raised_another_error_has_failed(client):
    an_attempt(row := a_task(State.CANCELED, cancel_requested_at=ago(1), error_class="tests.Boom"))
    assert "Failed attempts Attempt 1 Failed" in shown(client.get(page_of(row)))


def test_a_timeout_is_not_rounded(client):
    assert "Timeout 2 min 30 s" in shown(client.get(page_of(a_task(timeout=150))))
