"""A confirmation names what else will change, and a message says what has."""

import re
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry

from django_dhara import Unique, batch, cancel, chain, every, limits, schedules, task
from django_dhara.database.tuning import TooSlow
from django_dhara.limits import rules
from django_dhara.models import Attempt, BulkChange, Schedule, Task
from django_dhara.operate import bulk
from django_dhara.search import parse
from django_dhara.states import State
from django_dhara.stats import current
from django_dhara.testing import run_all, run_one
from tests.app.jobs import part, split
from tests.app.limited import PDF, render
from tests.app.tasks import add
from tests.support import admin_limits
from tests.support.admin import (
    LIST,
    a_client,
    a_worker,
    act,
    messages,
    no_timeouts,  # noqa: F401
    shown,
)
from tests.support.breakers import CRM, an_open_key, push_order
from tests.support.flows import claim, end, states
from tests.support.html_forms import press
from tests.support.limits import here, taken
from tests.support.rows import a_task, ago, an_attempt, everything

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("commits", "no_timeouts")]

SCHEDULES = "/admin/dhara/schedule/"


@task(unique=Unique())
def refresh(): ...


@task(unique=Unique("key", replace=True))
def debounce(key: int, value: int): ...


@pytest.fixture
def client():
    return a_client(superuser=True)


def ask(client, verb, result, way="button"):
    if way == "button":
        return client.post(f"{LIST}{result.id}/{verb}/")
    selection = {"select_across": "1"} if way == "search" else {"_selected_action": [result.id]}
    return client.post(f"{LIST}?q=id:{result.id}", {"action": verb, **selection})


def count(state):
    return Task.objects.filter(state=state).count()


def with_waiters(first):
    """Three tasks need it to succeed, one of them through a batch. Another only needs an end, and one follows that."""
    second = part.using(after=first).enqueue()
    part.using(after=[second, *(part.enqueue() for _ in range(12))]).enqueue()
    part.using(after=first).enqueue()
    part.using(after=part.using(after=second, when="ended").enqueue()).enqueue()
    return first


@pytest.mark.parametrize("way", ["button", "selection", "search"])
def test_a_cancellation_counts_the_tasks_that_wait(client, way):
    page = shown(ask(client, "cancel", first := with_waiters(part.enqueue()), way))
    assert "3 tasks that wait for this work to succeed will be canceled." in page
    assert "1 task that waits for this work to end will go on without it." in page
    cancel(first), run_all()
    assert count(State.CANCELED) == 1 + 3


@pytest.mark.parametrize("way", ["button", "selection", "search"])
def test_deleting_a_dead_task_counts_the_tasks_that_wait(client, way):
    first = part.enqueue()
    end(claim(), "discard")
    page = shown(ask(client, "delete_finished", with_waiters(first), way))
    assert "3 tasks that wait for this work to succeed will be canceled." in page
    act(client, "delete_finished", Task.objects.filter(pk=first.id)), run_all()
    assert count(State.CANCELED) == 3


def test_the_tasks_of_a_canceled_chain_are_not_counted_twice(client):
    page = shown(ask(client, "cancel", chain(part.bind(), part.bind(), part.bind())))
    assert ("Cancel 3 tasks?" in page, "that wait" in page) == (True, False)


def test_deleting_a_parent_says_that_its_parts_will_still_run(client):
    job = split.enqueue(3)
    run_one()
    assert "3 unfinished tasks of the same job will still run." in shown(ask(client, "delete_finished", job))


@pytest.mark.parametrize(("key", "is_announced"), [(None, True), ("import", False)])
def test_a_retry_counts_the_parts_that_will_be_added_again(client, key, is_announced):
    job = split.enqueue(3, key=key)
    run_one(), cancel(job)
    Task.objects.filter(pk=job.id).update(state=State.CANCELED)  # as if it had been canceled while it ran
    page = shown(ask(client, "retry", job))
    assert ("3 subtasks may be added and run a second time" in page) == is_announced


def test_a_job_with_only_dead_parts_left_is_not_marked_as_canceled(client):
    job = split.enqueue(1)
    run_one(), end(claim(), "discard")
    before = everything()
    assert f"{job.id}/cancel/" not in client.get(f"{LIST}{job.id}/change/").text
    assert messages(act(client, "cancel", Task.objects.filter(pk=job.id)))[0].startswith("0 tasks canceled")
    assert (everything(), LogEntry.objects.exists()) == (before, False)


def retry_all_canceled(client, way):
    if way == "selection":
        return messages(act(client, "retry", Task.objects.filter(state=State.CANCELED)))[0]
    change = bulk.create("default", "revive", parse("state:canceled"))
    while not BulkChange.objects.get().finished_at:
        bulk.step("default", change.pk, batch=2)
    return shown(client.get(f"/admin/dhara/bulkchange/{change.pk}/change/"))


@pytest.mark.parametrize("way", ["selection", "bulk"])
def test_tasks_that_would_be_canceled_again_are_not_retried(client, way):
    for _ in range(2):
        batch([part.bind()], then=part.bind(), when="dead")
    part.using(after=part.using(after=(lost := add.enqueue(1))).enqueue()).enqueue()
    cancel(lost), run_all()
    act(client, "delete_finished", Task.objects.filter(pk=lost.id))
    cancel(viable := chain(part.bind(), part.bind()))
    told = retry_all_canceled(client, way)
    assert "2 tasks retried, 4 would be canceled again at once, because of the tasks that they wait for." in told
    run_all()
    assert (count(State.CANCELED), states(viable)) == (4, ["COMPLETED"])


def test_draining_counts_the_running_tasks(client):
    a_task(State.RUNNING), a_task(State.RUNNING)
    assert "2 tasks are running." in shown(client.post(f"/admin/dhara/worker/{a_worker(lease_seconds=3600).pk}/drain/"))


def test_running_a_unique_schedule_says_that_nothing_was_added(client):
    schedules.set("refresh", every(hours=1), refresh.bind())
    refresh.enqueue()
    [told] = messages(client.post(f"{SCHEDULES}{Schedule.objects.get().pk}/run/", follow=True))
    assert told == "0 tasks enqueued, 1 schedule already has an equal task, and its function is unique."
    assert not LogEntry.objects.exists()


def test_try_now_says_that_the_probe_is_running(client):
    push_order.enqueue()
    an_open_key(due_at=ago(1))
    assert len(taken()) == 1
    told = messages(client.post(admin_limits.page_of(CRM.name, "try_now"), follow=True))
    assert told == [f"A probe of {CRM.name} is already running."]


def test_the_same_pause_is_not_recorded_twice(client):
    rules.declare(here, "default", {PDF.name: rules.DeclaredLimit(rules.Rule(2), [render.module_path])})
    limits.pause(PDF, reason="outage")
    address = admin_limits.page_of(PDF.name, "pause")
    assert messages(client.post(address, {"reason": "outage"}, follow=True)) == ["pdf was already paused."]
    assert not LogEntry.objects.exists()
    assert "were updated" in messages(client.post(address, {"reason": "upgrade"}, follow=True))[0]


def add_schedule(client, **values):
    call = {"name": "mine", "function": add.module_path, "arguments_of": add.module_path, "argument-a": "1"}
    return press(client, client.get(f"{SCHEDULES}add/"), "Save", **call, **values)


@pytest.mark.parametrize("use_tz", [True, False])
def test_the_start_and_end_of_a_schedule_are_in_its_own_zone(client, settings, use_tz):
    settings.USE_TZ = use_tz
    times = {"start_0": "2030-01-01", "start_1": "09:00", "end_0": "2030-07-01", "end_1": "09:00"}
    add_schedule(client, cron="0 9 * * *", time_zone="America/New_York", **times)
    row = Schedule.objects.get()
    expected = datetime(2030, 1, 1, 14, tzinfo=UTC), datetime(2030, 7, 1, 13, tzinfo=UTC)
    assert (row.starts_at.astimezone(UTC), row.ends_at.astimezone(UTC)) == expected
    form = client.get(f"{SCHEDULES}{row.pk}/edit/")
    assert (form.text.count('value="09:00:00"'), "in its own time zone" in form.text) == (2, True)
    told = messages(press(client, form, "Save"))
    assert (told, LogEntry.objects.count()) == (
        ["Schedule mine was not changed, because it already has these values."],
        1,
    )


def test_an_interval_that_is_too_short_is_explained_without_code(client):
    page = shown(add_schedule(client, interval_0="0"))
    assert ("Enter an interval between one second and" in page, "every()" in page) == (True, False)


def test_a_bulk_retry_gets_past_upstreams_that_it_leaves_alone_and_counts_them_once():
    first = last = add.enqueue(1)
    for _ in range(8):
        last = part.using(after=last).enqueue()
    cancel(first), run_all()
    change = bulk.create("default", "revive", parse("state:canceled function:part"))
    for _ in range(6):
        change = bulk.step("default", change.pk, batch=2, seconds=0)
    assert (bool(change.finished_at), change.counts, change.looked_at) == (True, {"doomed": 8}, 8)


def test_a_cancellation_counts_the_failure_handlers(client):
    part.using(after=(first := part.enqueue()), when="dead").enqueue()
    assert "1 failure handler will not run for this work" in shown(ask(client, "cancel", first))


def test_a_confirmation_says_if_its_consequences_take_too_long_to_count(client, monkeypatch):
    monkeypatch.setattr("django_dhara.admin.task_list.actions.find_consequences", Mock(side_effect=TooSlow))
    assert "There are too many to count them." in shown(ask(client, "cancel", part.enqueue()))


def test_running_a_replacing_function_says_that_the_waiting_task_has_changed(client):
    debounce.enqueue(1, 1)
    form = client.get(f"{LIST}run/?function={debounce.module_path}")
    [told] = messages(press(client, form, "Run", **{"argument-key": "1", "argument-value": "99"}))
    assert ("takes the new arguments" in told, "99" in str(Task.objects.get().payload)) == (True, True)


def test_a_subclass_can_remove_an_action_from_a_list(client, monkeypatch):
    schedules.set("refresh", every(hours=1), refresh.bind())
    monkeypatch.setattr(admin.site.get_model_admin(Schedule), "actions", ["resume"])
    assert re.findall(r'<option value="(\w+)"', client.get(SCHEDULES).text) == ["resume"]
    client.post(SCHEDULES, {"action": "pause", "_selected_action": Schedule.objects.get().pk})
    assert Schedule.objects.get().paused_at is None


def test_an_action_on_all_rows_refuses_an_invalid_filter(client):
    data = {"action": "drain", "select_across": "1"}
    assert client.post("/admin/dhara/worker/?status=zz", data).status_code == 400


def test_a_copy_counts_the_tasks_that_will_wait_for_it(client):
    part.using(after=(first := part.enqueue())).enqueue()
    end(claim(), "discard")
    assert "1 task that waits for the original will wait for the new task instead." in shown(ask(client, "copy", first))


@pytest.mark.parametrize(
    ("others", "problem"), [(["mail"], "No worker serves queue solo"), (None, "No worker is alive")]
)
def test_the_overview_reports_a_queue_whose_only_tasks_were_rescued_from_its_dead_worker(client, others, problem):
    if others:
        a_worker(queues=others, lease_seconds=3600)
    for _ in range(2):
        a_task(queue="solo", lost=1, run_at=ago(60))
    assert f"{problem}, and 2 tasks are ready." in shown(client.get("/admin/dhara/")).replace("\u2068", "").replace(
        "\u2069", ""
    )


def test_such_a_queue_has_waited_only_since_the_rescue():
    an_attempt(a_task(queue="solo", lost=1, lease=1, run_at=ago(3600)), lease=1, ended_at=ago(40))
    [queue] = current.waiting("default", None)
    assert queue.suspects_since == Attempt.objects.get().ended_at
