"""The log of a run in a real browser."""

import pytest

from django_dhara.models import RunLog, Task
from tests.support.browser import LOOKS, WIDE
from tests.support.logs import a_log
from tests.support.rows import a_task, ago, an_attempt

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

TRACEBACK = """Traceback (most recent call last):
  File "/app/shop/tasks.py", line 31, in ship
    label = carrier.create_label(order.address)
shop.carrier.Refused: unknown postal code '1O115'"""
RECORDS = [
    (1, "INFO", "shop.tasks", "Shipping order 26: 3 items, 1.4 kg"),
    (2, "INFO", "shop.stock", "Reserved the items in the warehouse in Leipzig"),
    (840, "INFO", "httpx", 'HTTP Request: POST https://carrier.example/v2/labels "HTTP/1.1 422 Unprocessable Entity"'),
    (841, "WARNING", "shop.carrier", "The carrier refused the address; trying again without the second line"),
    (842, "ERROR", "shop.tasks", f"Could not create a label\n{TRACEBACK}"),
    (843, "", "", "Released 3 reservations."),
]


def a_failed_shipment():
    task = a_task("DEAD", function="shop.tasks.ship", lease=2, failures=2, finished_at=ago(60))
    lines = [[number, 1e9 + number / 7, *record] for number, *record in RECORDS]
    error = {"error_class": "shop.carrier.Refused", "message": "unknown postal code '1O115'", "traceback": TRACEBACK}
    an_attempt(task, ended="TIMED_OUT", error_class="django_dhara.errors.TaskTimeout")
    an_attempt(task, lease=2, number=2, **error)
    a_log(task, "Calling the carrier", has_failed=True)
    a_log(task, lease=2, lines=lines, total=843, has_failed=True)
    return f"/admin/dhara/task/{task.id}/change/"


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_the_log_fits_the_window_and_links_to_other_runs(browse, picture, accessible, size, scheme):
    address = a_failed_shipment()
    with browse(size, scheme) as page:
        page.goto(address)
        picture(page, f"log-{'wide' if size is WIDE else 'narrow'}-{scheme}")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        accessible(page)
        page.locator("#dhara-log").get_by_role("link", name="Attempt 1").click()
        page.get_by_text("Calling the carrier").wait_for()


def test_a_log_appears_and_follows_its_end_while_the_task_runs(browse, monkeypatch):
    monkeypatch.setattr("django_dhara.admin.task_page.live.PROGRESS_SECONDS", 0.05)
    task = a_task("RUNNING")
    is_at_end = """line => {
        const [inner, outer] = [line, line.closest('.dhara-log-window')].map(part => part.getBoundingClientRect());
        return inner.top >= outer.top && inner.bottom <= outer.bottom;
    }"""
    with browse() as page:
        page.goto(f"/admin/dhara/task/{task.id}/change/")
        for count in (50, 100):
            RunLog.objects.all().delete()
            a_log(task, *["working"] * count, is_complete=False)
            assert page.locator(f"#dhara-line-{count}").evaluate(is_at_end)
        Task.objects.update(state="COMPLETED", finished_at=ago(60))
        page.locator("#dhara-log:not([data-dhara-refresh])").get_by_text("Completed").wait_for()
