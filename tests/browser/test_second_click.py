"""Double clicks, the Back button, and buttons on pages that refresh themselves."""

import re

import pytest

from django_dhara import every, schedules
from django_dhara.models import BulkChange, Schedule, Task, Token
from django_dhara.operate import bulk
from django_dhara.search import parse
from django_dhara.states import State
from tests.app.tasks import add
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

RUN = f"/admin/dhara/task/run/?function={add.module_path}"


def test_a_double_click_runs_a_schedule_once(browse):
    schedules.set("report", every(hours=1), add.bind(1))
    with browse() as page:
        page.goto(f"/admin/dhara/schedule/{Schedule.objects.get().pk}/change/")
        page.dblclick("button:text('Run now')")
        page.wait_for_selector(".messagelist >> text=1 task enqueued.")
    assert Task.objects.count() == 1


def test_two_submissions_without_scripts_add_one_task(browse):
    with browse() as page:
        page.route(re.compile(r"/dhara/.*\.js"), lambda route: route.fulfill(body="", content_type="text/javascript"))
        page.goto(RUN)
        page.fill("[name=argument-a]", "1")
        first = page.evaluate("Object.fromEntries(new FormData(document.querySelector('.dhara-form')))")
        page.request.post(f"{RUN}&sent=1", form=first)  # the browser discards the response to the first click
        page.click(".dhara-form button")
        page.wait_for_selector("text=You have already sent this form")
    assert Task.objects.count() == 1


def test_going_back_and_sending_the_form_again_adds_no_task(browse):
    with browse() as page:
        page.goto(RUN)
        page.fill("[name=argument-a]", "1")
        page.click(".dhara-form button")
        page.wait_for_selector("text=The task was enqueued.")
        page.go_back()
        page.fill("[name=argument-a]", "1")
        page.click(".dhara-form button")
        page.wait_for_selector("text=You have already sent this form")
    assert Task.objects.count() == 1


def test_a_double_click_shows_the_new_token_and_a_reload_makes_no_other(browse):
    with browse() as page:
        page.goto("/admin/dhara/token/add/")
        page.fill("#id_name", "ci")
        page.check("[name=scopes] >> nth=0")
        page.dblclick(".dhara-form button")
        page.wait_for_selector("#dhara-secret")
        page.reload()
        page.wait_for_selector("text=The token ci was created.")
    assert Token.objects.count() == 1


def test_stop_works_although_steps_finish_while_it_is_pressed(browse, monkeypatch):
    step = bulk.step
    monkeypatch.setattr(bulk, "step", lambda *args, **kwargs: step(*args, **kwargs, seconds=0, batch=1))
    for _ in range(2000):
        a_task(State.DEAD)
    change = bulk.create("default", "revive", parse("state:dead"))
    with browse() as page:
        page.goto(f"/admin/dhara/bulkchange/{change.pk}/change/")
        page.wait_for_selector("text=/[1-9]\\d* tasks? retried/")
        page.hover("button:text('Stop')")
        page.mouse.down()
        shown = page.inner_text("#dhara-bulk")
        for _ in range(3):
            page.wait_for_event("requestfinished", lambda request: request.url.endswith("/step/"))
        assert page.inner_text("#dhara-bulk") == shown
        page.mouse.up()
        page.wait_for_selector(".messagelist >> text=The bulk change was stopped")
    assert Task.objects.filter(state=State.PENDING).count() == BulkChange.objects.get().counts["revived"] < 2000
