"""The page of a flow in a real browser."""

import pytest

from django_dhara import enqueue_many
from django_dhara.models import Link, Task
from tests.app.steps import echo
from tests.support.browser import LOOKS, WIDE
from tests.support.rows import WORKER, a_task, ago, ahead

pytestmark = [pytest.mark.thorough, pytest.mark.browser]


def an_import(size):
    """A step has added `size` parts, of which one is dead. Returns the address of the closing task."""

    def step(name, state, *after, **columns):
        task = a_task(state, function=f"shop.tasks.{name}", **columns)
        Link.objects.bulk_create(Link(owner_id=task.id, upstream_id=each.id, kind="AFTER") for each in after)
        return task

    fetch = step("fetch_catalog", "COMPLETED")
    split, images = step("split_into_rows", "COMPLETED", fetch), step("resize_images", "RUNNING", fetch)
    ids = [each.id for each in enqueue_many([echo.bind()] * size)]
    Link.objects.bulk_create(Link(owner_id=split.id, upstream_id=id_, kind="PART") for id_ in ids)
    rows, done = Task.objects.filter(id__range=(ids[0], ids[-1]), function=echo.module_path), size * 68 // 100
    rows.filter(id__lte=ids[done]).update(state="COMPLETED", finished_at=ago(1))
    rows.filter(id=ids[1]).update(state="DEAD", error_class="decimal.InvalidOperation")
    rows.filter(id=ids[-1]).update(state="RUNNING", lease=1, lease_until=ahead(60), worker_id=WORKER)
    rows.update(function="shop.tasks.import_row")
    close = step("close_import", "HELD", split, images, awaits="succeeded")
    step("publish_catalog", "HELD", close, awaits="succeeded")
    step("tell_support", "HELD", close, awaits="dead")
    return f"/admin/dhara/task/{close.id}"


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_a_flow_fits_its_window_and_a_dead_task_is_retried_from_it(browse, picture, accessible, size, scheme):
    task = an_import(25)
    with browse(size, scheme) as page:
        page.goto(f"{task}/change/")
        page.get_by_role("link", name="Show flow").click()
        page.get_by_text("Show the diagram as a table").click()
        picture(page, f"flow-{'wide' if size is WIDE else 'narrow'}-{scheme}")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        accessible(page)
        page.get_by_role("button", name="Retry", exact=True).click()
        assert page.locator(".messagelist").inner_text() == "1 task retried."
        assert page.url.endswith(f"{task}/flow/")


@pytest.mark.slow
def test_the_docs_have_their_picture_of_a_flow(browse, picture):
    task = an_import(10_000)
    with browse({"width": 1280, "height": 720}) as page:
        page.goto(f"{task}/flow/")
        assert page.get_by_text("6,800 of 10,000 done").is_visible()
        picture(page, "flow")
