"""The API's page in a real browser, under a strict policy."""

import json
from contextlib import contextmanager

import pytest
from django.contrib.auth.models import User

from django_dhara.access import tokens
from django_dhara.models import Task
from tests.support.api_calls import NEW
from tests.support.browser import LOOKS, WIDE
from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

PAGE = "/dhara/api/v1/docs"


@pytest.fixture
def browse(browse):
    """Swagger UI is a large script, and takes long to start on a busy machine."""

    @contextmanager
    def open_page(*args):
        with browse(*args) as page:
            page.set_default_timeout(TIMEOUT * 1000)
            yield page

    open_page.problems = browse.problems
    return open_page


def send(page, operation, body=None):
    """Open an endpoint, send a request, and return the status that the page shows."""
    block = page.locator(f"[id$='-{operation}'].opblock")
    block.locator(".opblock-summary-control").click()
    block.get_by_role("button", name="Try it out").click()
    if body is not None:
        block.locator("textarea").fill(json.dumps(body))
    block.get_by_role("button", name="Execute").click()
    return block.locator(".live-responses-table tbody .response-col_status").inner_text()


def enter_token(page, secret):
    page.get_by_label("Token").fill(secret)
    page.get_by_role("button", name="Continue").click()


def forget_statuses(browse, *statuses):
    """Chromium logs each response with an error status."""
    browse.problems[:] = [each for each in browse.problems if not any(f"status of {one}" in each for one in statuses)]


def test_the_page_sends_a_request_with_a_token_that_it_does_not_store(browse, live_server):
    row, secret = tokens.create("ci", ["enqueue"])
    with browse() as page:
        urls = []
        page.context.on("request", lambda request: urls.append(request.url))
        page.goto(PAGE)
        page.get_by_role("button", name="Authorize", exact=True).click()
        field = page.locator(".auth-container input")  # the only one: nobody is asked for a cookie
        field.fill(secret)
        assert field.get_attribute("autocomplete") == "off"
        page.get_by_role("button", name="Apply credentials").click()
        page.locator(".auth-container").get_by_role("button", name="Close").click()
        assert send(page, "enqueue_task", NEW) == "201"
        assert f"Authorization: Bearer {secret}" in page.inner_text(".curl-command")
        assert send(page, "list_queues") == "403"  # the token counts, and not the superuser's session
        stored = [page.context.storage_state(indexed_db=True), page.evaluate("JSON.stringify(sessionStorage)")]
        assert secret not in json.dumps([stored, urls])
    assert [url for url in urls if not url.startswith((f"{live_server.url}/", "data:"))] == []
    assert Task.objects.get().function == NEW["type"]
    row.refresh_from_db()
    assert row.used_at
    forget_statuses(browse, 403)


def test_a_logged_in_user_needs_no_token(browse):
    with browse() as page:
        page.goto(PAGE)
        assert send(page, "enqueue_task", NEW) == "201"
        assert "csrf" not in page.inner_text(".curl-command").lower()


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_without_a_login_the_page_asks_for_a_token(browse, picture, accessible, size, scheme):
    _, secret = tokens.create("ci", ["enqueue"])
    with browse(size, scheme) as page:
        page.context.clear_cookies()
        assert page.goto(PAGE).status == 401
        enter_token(page, "dht_wrong")
        page.get_by_text("This token does not exist").wait_for()
        picture(page, f"api-logged-out-{scheme}", whole=False)
        accessible(page)
        enter_token(page, secret)
        assert send(page, "enqueue_task", NEW) == "201"
        assert secret not in page.url + json.dumps(page.context.storage_state())
    forget_statuses(browse, 401)


def test_a_login_leads_back_to_the_page(browse):
    User.objects.create_superuser("ann", password="let me in")
    with browse() as page:
        page.context.clear_cookies()
        page.goto(PAGE)
        page.get_by_role("link", name="log in").click()
        page.fill("#id_username", "ann")
        page.fill("#id_password", "let me in")
        page.keyboard.press("Enter")
        assert send(page, "list_queues") == "200"
    forget_statuses(browse, 401)


@pytest.mark.parametrize(("size", "scheme"), LOOKS)
def test_an_endpoint_shows_its_scope_and_a_short_example(browse, picture, size, scheme):
    with browse(size, scheme) as page:
        page.goto(f"{PAGE}#/tasks/enqueue_task")
        page.get_by_text("Needs the scope enqueue").wait_for()
        example = page.locator(".body-param__example").inner_text()
        assert json.loads(example) == {"type": "shop.tasks.send_receipt", "payload": {"order_id": 42}}
        picture(page, f"api-{'wide' if size == WIDE else 'narrow'}-{scheme}", whole=False)
