"""What a member of the support staff does, in a real browser and with only the permissions that it takes."""

import pytest
from django.contrib.auth.models import Permission

from django_dhara.models import Task
from django_dhara.testing import run_all
from tests.app.by_hand import of_every_type, ship
from tests.support.browser import LOOKS, WIDE

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

TASKS = "/admin/dhara/task/"


@pytest.fixture
def orders(operator):
    """Some orders have been shipped, except for order 26. The operator is no superuser."""
    operator.is_superuser = False
    operator.save()
    operator.user_permissions.set(Permission.objects.filter(codename__in=("view_task", "enqueue_task")))
    results = {number: ship.enqueue(number, "DLH" if number == 26 else "DHL") for number in (2, 25, 26, 126)}
    run_all(raise_errors=False)
    return results


def test_support_finds_an_order_reads_why_it_failed_and_runs_it_again(browse, orders):
    with browse() as page:
        page.get_by_role("link", name="Tasks", exact=True).first.click()
        page.fill("#searchbar", "26")
        page.keyboard.press("Enter")
        page.wait_for_url("**/?q=26")
        [link] = page.locator("#result_list tbody a").all()
        assert link.inner_text() == 'ship(order_id=26, carrier="DLH")'
        link.click()
        assert page.get_by_text("There is no carrier DLH.").first.is_visible()
        page.get_by_text("Run a copy").click()
        page.get_by_role("link", name="Edit and run again").click()
        page.get_by_label("carrier").fill("DHL")
        page.get_by_role("button", name="Run again").click()
        assert page.locator(".messagelist").inner_text() == "The task was enqueued."
    run_all()
    assert Task.objects.get(parent_id=orders[26].id).result == "DHL-26"


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_the_forms_fit_their_window(browse, orders, picture, accessible, size, scheme):
    addresses = {
        "functions": f"{TASKS}run/?q=by_hand",
        "edit": f"{TASKS}{orders[26].id}/edit/",
        "run": f"{TASKS}run/?function={of_every_type.module_path}",
    }
    with browse(size, scheme) as page:
        for name, address in addresses.items():
            page.goto(address)
            if name == "run":
                page.get_by_label("number").fill("seven")
                page.get_by_text("Options", exact=True).click()
                page.get_by_label("Priority").fill("1000")
                page.get_by_role("button", name="Run").click()
                page.wait_for_selector("[role=alert]")
            picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0, name
            accessible(page)


@pytest.mark.slow
def test_the_docs_have_their_picture_of_the_form(browse, orders, picture):
    with browse({"width": 920, "height": 600}) as page:
        page.goto(f"{TASKS}{orders[26].id}/edit/")
        page.evaluate("document.querySelectorAll('#header, [id$=nav-sidebar]').forEach((each) => each.remove())")
        picture(page, "task-edit")
