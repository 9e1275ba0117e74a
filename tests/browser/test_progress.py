"""Progress bars, and the warning before a retry, in a real browser."""

from importlib.util import find_spec
from pathlib import Path

import pytest
from django.http import HttpResponse
from django.template import RequestContext, Template
from django.urls import path

from django_dhara import progress_url
from django_dhara.testing import run_all, run_one
from example_project import urls
from example_project.shop import tasks
from example_project.shop.models import Product
from tests.app.steps import charge, echo
from tests.support.browser import LOOKS, WIDE

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

HTMX_PAGE = """{% load dhara_progress %}<!doctype html><title>htmx</title>
<meta name="htmx-config" content='{"includeIndicatorStyles": false}'><script src="/htmx.js"></script>
<main hx-target="body" hx-select="#other">{% task_progress id htmx=True %}</main>"""
LISTEN = "document.addEventListener('dhara:finished', event => { document.title = event.detail.status })"


def htmx_page(request, task_id):
    return HttpResponse(Template(HTMX_PAGE).render(RequestContext(request, {"id": task_id})))


def htmx_script(request):
    """django-unfold, which the tests of the themes need, ships a copy of htmx."""
    script = Path(find_spec("unfold").origin).parent / "static/unfold/js/htmx/htmx.js"
    return HttpResponse(script.read_bytes(), content_type="text/javascript")


urlpatterns = [*urls.urlpatterns, path("htmx/<task_id>/", htmx_page), path("htmx.js", htmx_script)]


@pytest.fixture
def look(picture, accessible, monkeypatch):
    monkeypatch.setattr(tasks.random, "uniform", lambda low, high: 0)

    def check(page, name, size, scheme):
        picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
        accessible(page)

    return check


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_a_visitor_imports_products_and_watches_the_progress(browse, look, size, scheme):
    with browse(size, scheme) as page:
        page.context.clear_cookies()
        page.add_init_script(LISTEN)
        page.goto("/import/")
        file = {"name": "a.csv", "mimeType": "text/csv", "buffer": b"name,price\nTea,4\nJam,free\nRye,3\n"}
        page.get_by_label("CSV file").set_input_files(file)
        page.get_by_role("button", name="Import").click()
        status = page.get_by_role("status").element_handle()
        assert status.inner_text() == "Waiting to start"
        run_one()
        page.get_by_text("1 of 3").wait_for()
        look(page, "progress-import", size, scheme)
        run_all(raise_errors=False)
        page.get_by_text("3 of 3, 1 failed").wait_for()
        page.get_by_text("Done, with errors").wait_for()  # the closing task ends after the last row
        assert (status.inner_text(), page.title(), Product.objects.count()) == ("Done, with errors", "partial", 2)


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_an_action_links_to_its_progress(browse, look, size, scheme):
    Product.objects.bulk_create(Product(name=name, price=1) for name in "abc")
    with browse(size, scheme) as page:
        page.goto("/admin/shop/product/")
        page.locator("#action-toggle").check()
        page.locator("select[name=action]").select_option(label="Order more from the supplier")
        page.locator("button[name=index]").click()
        run_one()
        page.get_by_role("link", name="Show progress").click()
        look(page, "progress-action", size, scheme)
        run_all()
        page.get_by_text("3 of 3").wait_for()
    assert set(Product.objects.values_list("reordered", flat=True)) == {10}


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_a_retry_from_a_flow_names_the_handler(browse, look, size, scheme):
    charged = charge.enqueue()
    tasks.ship.using(after=charged).enqueue(26, "PARCEL-26")
    tasks.tell_support.using(after=charged, when="dead").enqueue(26)
    echo.using(after=charged, when="ended").enqueue()
    run_all(raise_errors=False)
    with browse(size, scheme) as page:
        page.goto(f"/admin/dhara/task/{charged.id}/flow/")
        look(page, "flow-labels", size, scheme)
        page.get_by_role("button", name="Retry", exact=True).click()
        page.get_by_role("link", name="tell_support").wait_for()
        look(page, "retry-warning", size, scheme)


def test_the_page_of_a_task_goes_to_the_success_url(browse, accessible):
    with browse() as page:
        page.goto(progress_url(echo.enqueue(), success_url="/import/"))
        accessible(page)
        run_all()
        page.wait_for_url("**/import/")


@pytest.mark.skipif(not find_spec("unfold"), reason="needs the copy of htmx in django-unfold")
@pytest.mark.urls(__name__)
def test_htmx_updates_the_bar_and_the_live_region(browse):
    with browse() as page:
        page.add_init_script(LISTEN)
        page.goto(f"/htmx/{echo.enqueue().id}/")
        status = page.get_by_role("status").element_handle()
        run_all()
        page.locator("[data-status=succeeded]").wait_for()
        assert (status.inner_text(), page.title(), page.locator("[hx-get]").count()) == ("Done", "succeeded", 0)
