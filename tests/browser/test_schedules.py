"""Schedules and events in a real browser: make one with its preview, and how each screen looks."""

from datetime import UTC, datetime, timedelta

import pytest

from django_dhara import cron, every, publish, schedules
from django_dhara.events import topics
from django_dhara.events.topics import Topic
from django_dhara.models import Event, Schedule, Slot
from django_dhara.states import State
from tests.app.tasks import add, count, enqueue_another
from tests.support.browser import LOOKS, WIDE
from tests.support.rows import a_task, ago

pytestmark = pytest.mark.browser

SCHEDULES, EVENTS = "/admin/dhara/schedule/", "/admin/dhara/event/"


@pytest.fixture
def office(transactional_db, monkeypatch):
    """Schedules in all their states, with a history, and events with subscribers."""
    nightly = schedules.set(
        "nightly report", cron("0 3 * * *", tz="Europe/Berlin"), add.bind(1, b=[{"city": "Berlin"}])
    )
    schedules.set("sync-warehouse", every(minutes=5), count.bind("warehouse"))
    schedules.set("invoices of all customers of the north", cron("30 9 1 * *"), count.bind("invoices"))
    schedules.set(
        "tests.app.tasks.count", cron("*/7 8-18 * * 1-5", tz="America/Argentina/Buenos_Aires"), count.bind("x")
    )
    schedules.set("old-import", every(days=1), count.bind("old"))
    schedules.pause("old-import")
    Schedule.objects.filter(name="sync-warehouse").update(due_at=ago(400), next_slot=ago(400), skipped=4)
    last = None
    for day in range(1, 60):
        at = datetime.now(UTC).replace(hour=2, minute=0, second=0, microsecond=0) - timedelta(days=day)
        outcome = "SKIPPED" if day % 9 == 4 else "BY_HAND" if day % 9 == 6 else "STARTED"
        state = State.DEAD if day == 1 else State.COMPLETED
        task = a_task(state, enqueued_at=at) if outcome != "SKIPPED" and day < 40 else None
        last = last or task
        taken = at + timedelta(seconds=0.12 * day * day)
        Slot.objects.create(schedule_id=nightly.pk, slot=at, outcome=outcome, task_id=task and task.pk, at=taken)
    Schedule.objects.filter(pk=nightly.pk).update(last_task_id=last.pk, last_slot=ago(3600))
    subscribers = {each.module_path: each for each in (count, enqueue_another)}
    monkeypatch.setattr(topics, "_subscribers", {"order.placed": subscribers, "order.returned": subscribers})
    for number in range(12):
        publish(Topic("order.placed", keep=timedelta(days=30)), name=f"Order {number} of a customer in Berlin")
    for event in Event.objects.all()[:4]:
        Event.objects.filter(pk=event.pk).update(published_at=ago(90_000))
    publish("newsletter.read")
    return nightly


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
        page.fill("#id_args", '["x"]')
        page.get_by_role("button", name="Save").click()
        assert page.locator(".messagelist").inner_text() == "Schedule weekly was saved."
    assert schedules.get("weekly").payload == {"args": ["x"], "kwargs": {}}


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
    """`SCREENSHOTS=docs/images python -m pytest tests/browser -m browser -k docs_have` makes those of docs/admin.md."""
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
