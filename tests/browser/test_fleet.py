"""Queues and workers in a real browser: pause and resume, drain, stacks; and how each screen looks."""

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara.models import Command, Queue, Worker
from django_dhara.operate.queues import pause
from tests.support.browser import LOOKS, NARROW, WIDE
from tests.support.browser_fleet import (
    BUSY,
    fleet,  # noqa: F401
)
from tests.support.polling import NEVER, until
from tests.support.rows import a_task, ago
from tests.support.servers import crew, database  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

QUEUES, WORKERS = "/admin/dhara/queue/", "/admin/dhara/worker/"


def test_an_operator_pauses_a_queue_and_resumes_it(browse, fleet, picture):
    with browse() as page:
        page.goto(QUEUES)
        page.get_by_role("button", name="Pause images").click()
        said = page.locator(".messagelist").inner_text()
        assert said == "Queue images is paused: workers will not claim any more tasks from it."
        page.wait_for_selector(".dhara-alert >> text=/Queue images has been paused for .* by operator/")
        page.click("th a >> text=images")
        page.wait_for_selector("text=/This queue has been paused for .* by operator/")
        page.get_by_role("button", name="Resume").click()
        assert page.locator(".messagelist").inner_text() == "Queue images was resumed."
        page.wait_for_selector("text=Resumed.")
    assert Queue.objects.get(name="images").paused_at is None
    assert LogEntry.objects.count() == 2


def test_the_overview_leads_to_an_unhealthy_worker(browse, fleet):
    Worker.objects.filter(pk=BUSY).update(concurrency=0)
    with browse() as page:
        page.goto("/admin/dhara/")
        page.wait_for_selector("text=1 worker is unhealthy and cannot run tasks")
        page.locator("tr", has_text="Unhealthy").get_by_role("link").click()
        page.wait_for_selector("text=This worker is alive, but cannot run tasks.")


def test_a_page_that_is_out_of_date_pauses_nothing_twice(browse, fleet):
    with browse() as page:
        page.goto(QUEUES)
        pause("images")
        page.get_by_role("button", name="Pause images").click()
        assert page.locator(".messagelist").inner_text() == "Queue images was already paused."
    assert not LogEntry.objects.exists()


def test_an_operator_drains_one_worker_and_looks_at_its_threads(browse, fleet, picture):
    with browse() as page:
        page.goto(WORKERS)
        page.click("#result_list a >> text=box7-41")
        page.wait_for_selector("text=7 threads with the same stack")
        page.get_by_role("button", name="Drain").click()
        page.wait_for_selector("h1 >> text=Drain 1 worker?")
        page.get_by_role("button", name="Yes, drain").click()
        assert page.locator(".messagelist").inner_text() == "1 worker asked to drain."
        assert page.get_by_role("button", name="Drain").is_disabled()
        page.get_by_role("button", name="Show stacks").click()
        page.wait_for_selector("text=no response yet")
    assert sorted(Command.objects.filter(answered_at=None).values_list("verb", flat=True)) == ["DRAIN", "STACKS"]


def test_a_supervisor_replaces_a_drained_worker(browse, crew, database, picture):
    def mail_workers():
        return [*Worker.objects.filter(queues=["mail"]).order_by("started_at")]

    def status(worker):
        page.goto(f"{WORKERS}{worker.pk}/change/")
        return " ".join(page.locator(".dhara-status-panel").inner_text().split())

    crew.run("dhara_worker", "--capacity", "mail:threads=1", DHARA_TEST_DEBUG="0", DHARA_DRAIN_SECONDS=0.1)
    task = database.add("doze", "started", NEVER, queue="mail")
    until(database.effects)
    [old] = mail_workers()
    with browse() as page:
        assert status(old).startswith("This worker is alive.")
        page.get_by_role("button", name="Drain").click()
        page.get_by_role("button", name="Yes, drain").click()
        page.wait_for_selector(".messagelist")
        until(lambda: database.effects() == 2)
        old, new = mail_workers()
        said = status(old)
        picture(page, "worker-replaced")
        assert said.startswith("This worker shut down")
        assert said.endswith(f"It interrupted 1 running task. Queue mail is served by {new.name}.")
        page.get_by_role("link", name=new.name).click()
        page.wait_for_url(f"**/{new.pk}/change/")
        assert page.locator(f'a[href*="{task}"]').count() == 1
        assert status(new).startswith("This worker is alive.")


def test_the_action_bar_does_not_cover_the_focused_control(browse, picture):
    is_uncovered = """() => {
        const {bottom} = document.activeElement.getBoundingClientRect();
        return bottom <= document.querySelector(".dhara-action-bar").getBoundingClientRect().top;
    }"""
    for _ in range(20):
        a_task()
    with browse(NARROW) as page:
        page.goto("/admin/dhara/task/")
        box = page.locator(".dhara-select").nth(8)
        box.evaluate("box => { box.focus(); box.scrollIntoView({block: 'end'}); }")
        page.keyboard.press("Space")
        for _ in range(20):
            page.wait_for_function(is_uncovered)
            page.keyboard.press("Tab")
        picture(page, "action-bar", whole=False)


def test_the_keyboard_alone_drains_selected_workers(browse, fleet, picture, accessible):
    with browse() as page:
        page.goto(WORKERS)
        page.focus("#dhara-toggle")
        page.keyboard.press("Space")
        page.focus("select[name=action]")
        page.keyboard.press("ArrowDown")
        page.focus("button[name=index]")
        page.keyboard.press("Enter")
        page.wait_for_selector("h1 >> text=Drain 6 workers?")
        picture(page, "drain-confirm")
        accessible(page)
        page.focus("button.default")
        page.keyboard.press("Enter")
        said = page.locator(".messagelist").inner_text()
        assert said == "5 workers asked to drain, 1 is already draining."
    assert Command.objects.filter(verb="DRAIN").count() == LogEntry.objects.count() == 5


def often(page, address, milliseconds=200):
    """Opens a page that then refreshes itself more often than people need it to."""
    page.add_init_script(f"const set = window.setInterval; window.setInterval = (f) => set(f, {milliseconds});")
    page.goto(address)


def test_the_list_of_queues_refreshes_itself(browse, fleet):
    with browse() as page:
        often(page, QUEUES)
        page.evaluate("window.untouched = true")
        a_task(queue="brand new")
        page.wait_for_selector("th a >> text=brand new")
        pause("images")
        page.wait_for_selector("text=Queue images has been paused for")
        assert page.evaluate("window.untouched"), "it loaded the whole page anew"


def test_a_refresh_keeps_the_focus_on_the_same_queues_button(browse, fleet):
    with browse() as page:
        often(page, QUEUES)
        page.get_by_role("button", name="Pause images").focus()
        a_task(queue="a new one, before all others")
        page.wait_for_selector("th a >> text=a new one")
        assert page.evaluate("document.activeElement.innerText").split() == ["Pause", "images"], (
            "the hand lost its button"
        )
        page.keyboard.press("Enter")
        page.wait_for_selector("text=Queue images is paused")
    assert not Queue.objects.filter(paused_at__isnull=False).exclude(name__in=["reports", "images"]).exists()


@pytest.mark.parametrize("address", [f"/admin/dhara/worker/{BUSY}/change/", f"{QUEUES}default_3Aimages/change/"])
def test_a_refresh_duplicates_no_element_or_id(browse, fleet, address):
    """Django's sidebar has ids of its own; the two must not meet."""
    with browse() as page:
        often(page, address)
        with page.expect_response(f"**{address}"), page.expect_response(f"**{address}"):
            pass
        page.wait_for_timeout(400)
        assert page.locator(".dhara-status-panel").count() == 1
        assert page.locator(".dhara-facts dt").count() > 5
        ids = page.evaluate("[...document.querySelectorAll('[id]')].map((one) => one.id)")
        assert len(ids) == len(set(ids))


def test_a_collapsed_section_stays_collapsed_after_a_refresh(browse, fleet):
    answer = {"MainThread": "  File a, line 1, in wait\n", "dhara-run": "  File b\n  File c\n"}
    Command.objects.create(
        worker_id=BUSY, verb=Command.Verb.STACKS, answer=answer, created_at=ago(5), answered_at=ago(4)
    )
    with browse() as page:
        often(page, f"/admin/dhara/worker/{BUSY}/change/")
        page.locator("#stacks summary").first.click()
        Worker.objects.filter(pk=BUSY).update(version="2.9.9")
        page.wait_for_selector("dd >> text=2.9.9")
        assert page.locator("#stacks details").first.get_attribute("open") is None


def test_the_worker_list_does_not_refresh_while_rows_are_selected(browse, fleet):
    with browse() as page:
        often(page, WORKERS)
        Worker.objects.filter(pid=21).update(stopped_at=ago(0))
        page.wait_for_selector("text=box5:21", state="detached")
        page.check("#result_list tr:has-text('box8:4002') input")
        Worker.objects.filter(pid=4003).update(stopped_at=ago(0))
        page.wait_for_timeout(1000)
        assert page.locator("text=box9:4003").is_visible()
        page.uncheck("#result_list tr:has-text('box8:4002') input")
        page.wait_for_selector("text=box9:4003", state="detached")


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_every_page_of_the_fleet_fits_its_window(browse, fleet, picture, accessible, size, scheme):
    late = Worker.objects.get(pid=22)
    addresses = {
        "queues": QUEUES,
        "queue": f"{QUEUES}default_3Aemail/change/",
        "queue-paused": f"{QUEUES}default_3Areports/change/",
        "queue-unserved": f"{QUEUES}default_3Aexports/change/",
        "workers": WORKERS,
        "workers-lost": f"{WORKERS}?status=lost",
        "worker": f"{WORKERS}{BUSY}/change/",
        "worker-late": f"{WORKERS}{late.pk}/change/",
    }
    with browse(size, scheme) as page:
        for name, address in addresses.items():
            Worker.objects.filter(pid__gt=4000).update(heartbeat_at=ago(4))
            page.goto(address)
            picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            overflow = page.evaluate("document.documentElement.scrollWidth - window.innerWidth")
            assert overflow <= 0, name
            accessible(page)
            table = "document.querySelector('.results')"
            assert not page.evaluate(f"{table} && {table}.scrollWidth - {table}.clientWidth > 1"), name


@pytest.mark.slow
def test_the_docs_have_their_pictures_of_the_fleet(browse, fleet, picture):
    addresses = {
        "queues": QUEUES,
        "queue": f"{QUEUES}default_3Aemail/change/",
        "workers": WORKERS,
        "worker": f"{WORKERS}{BUSY}/change/",
    }
    with browse({"width": 1280, "height": 720}) as page:
        for name, address in addresses.items():
            Worker.objects.filter(pid__gt=4000).update(heartbeat_at=ago(4))
            page.goto(address)
            picture(page, name)
