"""Held tasks in the admin, and the page of a flow."""

from datetime import timedelta
from uuid import UUID

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara import batch, chain, enqueue_many, search
from django_dhara.admin.flow_page import layout, steps
from django_dhara.models import Task
from django_dhara.search import flow, results
from django_dhara.testing import run_all, run_one
from tests.app.limited import book
from tests.app.steps import charge, echo, find_nothing, grow, total
from tests.support.admin import LIST, a_client, is_not_pressed, shown
from tests.support.admin_held import REDACTED
from tests.support.rows import a_task, ago

pytestmark = pytest.mark.thorough

YES = {"confirmed": "yes"}


def redact(function, payload):
    return {}


@pytest.fixture
def client(db):
    return a_client(superuser=True)


def at(task, view="change"):
    return f"{LIST}{task.id}/{view}/"


def drawn(client, task):
    return [(box["short"], box["status_text"], box["after"]) for box in client.get(at(task, "flow")).context["boxes"]]


def test_searches_find_held_tasks_behind_any_number_of_others(db, monkeypatch):
    awaiting, in_line = (
        a_task("HELD", id=UUID(int=1), awaits="ended"),
        a_task("HELD", id=UUID(int=2), line="", failures=1),
    )
    pending = a_task(failures=1)

    def found(text):
        return search.page("default", search.parse(text)).ids

    assert found("-is:awaiting") == [pending.id, in_line.id]
    monkeypatch.setattr(results, "WINDOWS", (1,))
    assert found("state:held") == [in_line.id, awaiting.id]
    assert (found("is:awaiting"), found("is:in_line")) == ([awaiting.id], [in_line.id])
    assert found("is:retrying") == found("is:ready,in_line") == [pending.id, in_line.id]
    assert found("state:pending is:retrying") == [pending.id]


def test_a_queue_with_only_held_tasks_is_on_all_pages(client):
    a_task("HELD", queue="pdf", line="pdf\n")
    a_task("HELD", queue="pdf", awaits="ended")
    assert "Held 2 1 waiting for other tasks, 1 held by a limit or pause" in shown(client.get("/admin/dhara/"))
    assert "Queue pdf has tasks held by a limit, but no live worker" in shown(client.get("/admin/dhara/queue/"))
    assert "Held 2" in shown(client.get("/admin/dhara/queue/default_3Apdf/change/"))
    assert "after other tasks" in shown(client.get(f"{LIST}?state=HELD&queue=pdf"))


def test_a_task_says_why_it_waits_or_was_canceled_unless_that_is_redacted(client, settings):
    ended = find_nothing.enqueue()
    later = echo.enqueue(ended)
    assert "Held until other tasks succeed: 0 of 1 done." in shown(client.get(at(later, "live")))
    run_all()
    a_task("RUNNING", line="ledger\t<b>acme\n")
    held = book.using(expires=timedelta(days=1)).enqueue("<b>acme", 1)
    page = shown(client.get(at(held)))
    for words in ("ledger for <b>acme has 1 of 1 permits in use", "Limit ledger <b>acme", "Expires 20", "Snooze…"):
        assert words in page
    assert "Show flow" not in page
    assert b"/limit/default_3Aledger/change/" in client.get(at(held)).content
    assert "no alert matches" in shown(client.get(at(ended)))

    settings.DHARA = REDACTED
    assert "acme" not in shown(client.get(at(held)))
    assert "no alert matches" not in shown(client.get(at(ended)))
    assert f"{ended.id}, which was canceled." in shown(client.get(at(later)))


def test_a_refused_delete_says_that_others_need_the_task(client):
    first = echo.enqueue()
    echo.enqueue(first)
    run_one()
    assert "Other tasks still depend on this task" in shown(client.post(at(first, "delete_finished"), YES, follow=True))


@pytest.fixture
def small_bounds(monkeypatch):
    monkeypatch.setattr(flow, "MAX_READ", 30)
    monkeypatch.setattr(flow, "SAMPLE", 3)


@pytest.mark.parametrize("size", [5, 12, 40], ids=["links", "sets", "samples"])
def test_parallel_tasks_share_one_box_whichever_task_is_viewed(client, small_bounds, size):
    first = charge.enqueue()
    rows = enqueue_many([echo.bind()] * size, after=first)
    sums = enqueue_many([total.bind([])] * size, after=rows)
    last = echo.using(after=sums, when="ended").enqueue()
    Task.objects.filter(id__in=[rows[0].id, rows[-2].id]).update(state="COMPLETED", awaits=None, finished_at=ago(0))
    for task in (first, rows[-1], last):
        assert drawn(client, task) == [
            ("charge", "Ready", []),
            ("echo", f"2 of {size} done", [1]),
            ("total", f"0 of {size} done", [2]),
            ("echo", "Held", [3]),
        ]


def test_counts_that_may_be_too_low_say_so(client, small_bounds, monkeypatch):
    pairs = batch([total.bind(each) for each in enqueue_many([echo.bind()] * 40)], then=charge.bind())
    assert [said for _, said, _ in drawn(client, pairs)] == ["0 of 3+ done", "0 of 40+ done", "Held"]
    monkeypatch.setattr(flow, "MAX_COUNTED", 20)
    assert drawn(client, batch([echo.bind()] * 40, then=charge.bind()))[0][1].endswith("+ done")


def test_added_parts_are_drawn_between_their_step_and_its_dependents(client):
    last = chain(grow.bind(1), total.bind([]))
    run_all()
    boxes = client.get(at(last, "flow")).context["boxes"]
    assert [(box["added_by"], box["after"]) for box in boxes] == [([], []), ([1], []), ([2], []), ([], [3])]


def test_a_deep_or_wide_flow_is_cut_around_the_task(client, monkeypatch):
    monkeypatch.setattr(steps, "MAX_ROWS", 3)
    chain(*[echo.bind()] * 7)
    page = client.get(at(Task.objects.order_by("id")[3], "flow"))
    assert [box["is_current"] for box in page.context["boxes"]] == [False, True, False]
    assert "only the part around this task" in shown(page)
    wide = echo.using(after=[a_task(function=f"<i>{number}").id for number in range(20)]).enqueue()
    page = client.get(at(wide, "flow"))
    assert "13 other functions" in shown(page)
    assert b"<i>" not in page.content


def test_an_arrow_avoids_the_boxes_in_the_rows_that_it_crosses():
    first = steps.Step(0, [])
    middle = steps.Step(1, [], {first: False})
    found = layout.lay_out([first, middle, steps.Step(2, [], {first: False, middle: False})])
    [x] = [int(path.partition("V")[0].split()[-2]) for path, _ in found.arrows if "V" in path]
    assert found.corners[middle][0] + layout.WIDTH < x < found.width


def test_a_flow_is_canceled_retried_and_deleted_after_confirmation(client):
    last, viewer = chain(charge.bind(), echo.bind()), a_client("view_task")
    assert a_client().get(at(last, "flow")).status_code == 403
    assert ["Cancel flow" in shown(each.get(at(last, "flow"))) for each in (client, viewer)] == [True, False]
    is_not_pressed(client, at(last, "flow/cancel"), at(last, "flow"))
    for verb, answer in [
        ("cancel", "2 tasks canceled."),
        ("retry", "2 tasks retried."),
        ("delete_finished", "Cancel it first."),
        ("cancel", "2 tasks canceled."),
        ("delete_finished", "2 tasks deleted."),
    ]:
        address = at(last, f"flow/{verb}")
        assert viewer.post(address, YES).status_code == 403
        assert "in this flow?" in shown(client.post(address))
        assert answer in shown(client.post(address, {**YES, "reason": "Wrong file"}, follow=True))
    assert not Task.objects.exists()
    assert LogEntry.objects.latest("pk").change_message == "Deleted its flow (tasks: 2). Wrong file"
