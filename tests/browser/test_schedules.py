"""Schedules and events in a real browser: make one with its preview, and how each screen looks."""

import pytest

from django_dhara import schedules
from django_dhara.models import Event, Slot
from tests.app.tasks import count
from tests.support.browser import LOOKS, WIDE
from tests.support.rows import ago

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

SCHEDULES, EVENTS = "/admin/dhara/schedule/", "/admin/dhara/event/"


def test_the_next_runs_are_previewed_while_typing(browse, office):
    with browse() as page:
        page.goto(SCHEDULES)
        page.get_by_role("link", name="Add schedule").click()
        page.fill("#id_name", "weekly")
        page.select_option("#id_function", count.module_path)
        page.fill("#id_cron", "30 9 * * 1")
        page.fill("#id_time_zone", "Asia/Tokyo")
        page.wait_for_selector("#dhara-preview >> text=/Mon .* 09:30 JST/")
        page.fill("#id_cron", "30 9 * *")
        page.wait_for_selector("#dhara-preview >> text=/is not a cron line/")
        page.fill("#id_cron", "30 9 * * 1")
        page.fill("#id_argument-name", "x")
        page.get_by_role("button", name="Save").click()
        assert page.locator(".messagelist").inner_text() == "Schedule weekly was saved."
    assert schedules.get("weekly").payload == {"args": [], "kwargs": {"name": "x"}}


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_every_page_of_schedules_and_events_fits_its_window(browse, office, picture, accessible, size, scheme):
    late = schedules.get("sync-warehouse")
    addresses = {
        "schedules": SCHEDULES,
        "schedule": f"{SCHEDULES}{office.pk}/change/",
        "schedule-late": f"{SCHEDULES}{late.pk}/change/",
        "schedule-add": f"{SCHEDULES}add/",
        "events": EVENTS,
        "topic": f"{EVENTS}default_3Aorder.placed/change/",
    }
    with browse(size, scheme) as page:
        for name, address in addresses.items():
            page.goto(address)
            picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            overflow = page.evaluate("document.documentElement.scrollWidth - window.innerWidth")
            assert overflow <= 0, name
            accessible(page)


@pytest.mark.slow
def test_the_docs_have_their_pictures_of_schedules_and_events(browse, office, picture):
    Slot.objects.filter(slot__lt=ago(9 * 86_400)).delete()
    Event.objects.filter(published_at__lt=ago(86_400)).delete()
    addresses = {
        "schedules": SCHEDULES,
        "schedule": f"{SCHEDULES}{office.pk}/change/",
        "topic": f"{EVENTS}default_3Aorder.placed/change/",
    }
    with browse({"width": 1280, "height": 720}) as page:
        for name, address in addresses.items():
            page.goto(address)
            picture(page, name)
