"""Correcting a task in a real browser."""

import pytest

from django_dhara import send
from django_dhara.models import Step, Task
from django_dhara.testing import run_all
from tests.app.corrected import fulfill, rent
from tests.support.admin import a_worker, group_of, page_of
from tests.support.browser import LOOKS, WIDE
from tests.support.durable_runs import deploy, enqueue, outcome
from tests.support.rows import a_task, ago, an_attempt
from tests.support.waits import a_step

pytestmark = [pytest.mark.thorough, pytest.mark.browser]


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_a_dead_task_is_corrected_instead_of_copied(browse, picture, accessible, size, scheme):
    a_worker()
    columns = {"payload": {"args": [26, "DLH"], "kwargs": {}}, "idempotency_key": "26", "enqueued_at": ago(90)}
    task = a_task("DEAD", function=fulfill.module_path, failures=1, **columns)
    an_attempt(task, message="There is no carrier DLH.")
    a_step(task, "charge", value='"ch_1"')
    a_step(task, "paid", "MESSAGE", value="true")

    def check(page, name):
        picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        accessible(page)

    with browse(size, scheme) as page:
        page.goto(f"/admin/dhara/task/{task.id}/change/")
        check(page, "correct-dead")
        assert page.locator(".dhara-status-panel .button:visible").all_inner_texts()[:3] == [
            "Retry",
            "Correct and retry",
            "Delete…",
        ]
        page.get_by_text("Run a copy").click()
        check(page, "correct-menu")
        page.get_by_role("button", name="Retry as a new task").click()
        check(page, "correct-copy")
        page.goto(f"/admin/dhara/task/{task.id}/edit/")
        check(page, "correct-edit")
        page.get_by_role("link", name="Correct and retry").click()
        page.get_by_label("carrier").fill("DHL")
        check(page, "correct-form")
        page.get_by_role("button", name="Correct and retry").click()
        check(page, "correct-done")
        assert 'carrier: "DLH" → "DHL"' in page.locator(".dhara-timeline").last.inner_text()
        Step.objects.filter(name="charge").update(name="wallet", lease=0)
        run_all(raise_errors=False)
        page.goto(f"/admin/dhara/task/{task.id}/correct/")
        check(page, "correct-accept")
        assert "has undone them: 'paid', 'wallet'" in page.locator(".dhara-dead").first.inner_text()


def test_a_correction_runs_a_failed_step_again(browse, picture, accessible):
    result = rent.enqueue(0)
    run_all(raise_errors=False)
    with browse() as page:
        page.goto(f"/admin/dhara/task/{result.id}/change/")
        picture(page, "correct-failure")
        page.get_by_text("Correct and retry", exact=True).click()
        page.get_by_label("days").fill("3")
        page.get_by_label("Failed step to run again").select_option("divide")
        accessible(page), picture(page, "correct-from-step")
        page.get_by_role("button", name="Correct and retry").click()
        assert "corrected and retried" in page.locator(".messagelist").inner_text()
    run_all(), result.refresh()
    assert result.return_value == 10


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_a_task_continues_with_the_new_code(browse, picture, size, scheme):
    result = enqueue(lambda context: context.receive("approval"))
    run_all(), deploy(result, lambda context: [context.step("audit", bool), context.receive("approval")][1])
    send(result, "approval", "yes"), run_all(raise_errors=False)
    task = Task.objects.get()
    with browse(size, scheme) as page:
        for name, address in ("group", group_of(task)), ("task", page_of(task)):
            page.goto(address)
            picture(page, f"continue-{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        page.get_by_role("button", name="Continue with the new code").click()
        page.get_by_role("button", name="Yes, I").click()
        assert "1 task retried" in page.locator(".messagelist").inner_text()
    run_all()
    assert outcome(result) == "yes"
