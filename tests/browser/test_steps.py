"""The steps of a durable task in a real browser."""

import json

import pytest

from django_dhara.models import Link
from tests.support.admin import a_worker
from tests.support.browser import LOOKS, WIDE
from tests.support.rows import a_task, ago
from tests.support.waits import a_step, a_waiting_task

pytestmark = [pytest.mark.thorough, pytest.mark.browser]


def an_order():
    """An order that waits for a manager. Returns the address of its page."""
    a_worker()
    times = {"enqueued_at": ago(7500), "started_at": ago(7499)}
    task = a_waiting_task("approval", timeout=2 * 86_400, function="shop.tasks.fulfill", snoozed=4, **times)
    called = a_task(
        "COMPLETED", function="shop.tasks.check_fraud", parent_id=task.id, started_at=ago(7205), finished_at=ago(7196)
    )
    Link.objects.create(owner_id=task.id, upstream_id=called.id, kind="CALL", status=3)
    payment = {"event": "payment.succeeded", "amount": "1249.00", "currency": "EUR", "fee": "0.30", "method": "card"}
    a_step(task, "charge", age=7499, value='"ch_3PqK8v2eZvKYlo2C"')
    a_step(task, "paid", "MESSAGE", age=7497, ended_at=ago(7210), value=json.dumps(payment))
    a_step(task, "reserve-items", "EACH", age=7209, value='{"done":14,"of":14}')
    a_step(task, "fraud-check", "CALL", age=7206, ended_at=ago(7195), value='["low"]', tasks=f'["{called.id}"]')
    a_step(task, "cooling-off", "SLEEP", age=7194, ended_at=ago(31))
    return f"/admin/dhara/task/{task.id}/change/"


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_the_steps_fit_the_window_and_a_message_is_sent_from_them(browse, picture, accessible, size, scheme):
    address = an_order()

    def check(page, name):
        picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        accessible(page)

    with browse(size, scheme) as page:
        page.goto("/admin/dhara/task/")
        check(page, "waiting-list")
        page.goto(address)
        page.locator("#dhara-steps summary").click()
        check(page, "steps")
        page.get_by_role("button", name="Send message…").click()
        page.get_by_label("Value").fill("yes")
        page.get_by_role("button", name="Send", exact=True).click()
        check(page, "send")
        page.get_by_label("Value").fill("true")
        page.get_by_role("button", name="Send", exact=True).click()
        assert page.locator(".messagelist").inner_text() == "The message “approval” was sent."
        assert "Ready: waiting for a worker" in page.locator(".dhara-live").inner_text()


@pytest.mark.parametrize(("size", "scheme"), [LOOKS[0], LOOKS[-1]])
def test_a_task_is_retried_from_its_failure_and_a_sleep_is_skipped(browse, picture, accessible, size, scheme):
    dead = a_task("DEAD", function="shop.tasks.fulfill")
    a_step(dead, "charge", age=90, value='"ch_3PqK8v2eZvKYlo2C"')
    a_step(dead, "labels", "EACH", "OPEN", age=80, value='{"done":3,"of":14}')
    a_step(dead, "labels", state="FAILED", age=70, value='"ConnectionError: the carrier did not answer"')
    a_step(dead, "refund", age=60, value='"re_1Nispe2eZvKYlo2C"')
    a_step(dead, "before\N{NO-BREAK SPACE}release", state="FAILED", age=50, value="\"KeyError: 'warehouse'\"")
    a_step(dead, "release", age=40)
    sleeping = a_waiting_task("cooling-off", "SLEEP", 86_400, function="shop.tasks.fulfill")
    with browse(size, scheme) as page:
        for task, label, answer in (
            (dead, "Retry from here…", "1 task retried."),
            (sleeping, "Skip sleep…", "1 sleep skipped."),
        ):
            page.goto(f"/admin/dhara/task/{task.id}/change/")
            for number, name in enumerate((label, "Yes, I")):
                picture(page, f"{label.split()[0].lower()}-{number}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
                assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
                accessible(page)
                page.get_by_role("button", name=name).first.click()
            assert page.locator(".messagelist").inner_text() == answer


@pytest.mark.slow
def test_the_docs_have_their_picture_of_steps(browse, picture):
    address = an_order()
    with browse({"width": 1280, "height": 720}) as page:
        page.goto(address)
        assert page.get_by_text("Waiting for the message").is_visible()
        picture(page, "task-steps", whole=False)
