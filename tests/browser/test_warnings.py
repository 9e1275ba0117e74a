"""Warnings and missed slots in a real browser."""

import pytest

from django_dhara import every, schedules
from django_dhara.models import Slot, Task
from django_dhara.models.schedules import MISSED_TASK
from django_dhara.testing import run_all
from tests.app.warned import pay
from tests.support.browser import LOOKS, WIDE
from tests.support.logs import a_warning
from tests.support.rows import ago

pytestmark = [pytest.mark.thorough, pytest.mark.browser]


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_the_pages_fit_the_window(browse, picture, accessible, size, scheme):
    task = Task.objects.get(id=pay.enqueue().id)
    run_all(raise_errors=False)
    a_warning(task, "The database refused it.", "result_lost")
    schedule = schedules.set("nightly", every(days=1, missed="none"), pay.bind())
    Slot.objects.create(schedule_id=schedule.id, slot=ago(600), outcome="SKIPPED", task_id=MISSED_TASK)
    with browse(size, scheme) as page:
        for path in f"task/{task.id}/change", f"schedule/{schedule.id}/change", "overview":
            page.goto(f"/admin/dhara/{path}/")
            picture(page, f"warnings-{path.partition('/')[0]}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
            accessible(page)
