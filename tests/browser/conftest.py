"""A headless Chromium on a live server. Playwright's own loop runs in this thread, hence DJANGO_ALLOW_ASYNC_UNSAFE."""

import os
from contextlib import contextmanager
from pathlib import Path
from shutil import which

import pytest
from django.conf import settings as django_settings
from django.contrib.auth.models import User
from django.db import connections
from django.test import override_settings

from tests.browser.office import _warehouse, office  # noqa: F401
from tests.browser.shop import name_the_arguments, shop  # noqa: F401
from tests.support.browser import WIDE, current_policy
from tests.support.polling import until

#: The shell needs much less time than the whole browser.
CHROMIUM = os.environ.get("CHROMIUM") or which("chromium-headless-shell") or "/usr/bin/chromium"
ARGUMENTS = ["--no-sandbox", "--disable-gpu", "--disable-background-networking"]


@pytest.fixture(scope="session", autouse=True)
def _strict_policy():
    """The live server loads its middleware once, when it starts."""
    with override_settings(MIDDLEWARE=[*django_settings.MIDDLEWARE, "tests.browser.policy.StrictPolicy"]):
        yield


@pytest.fixture(scope="session")
def chromium():
    sync_api = pytest.importorskip("playwright.sync_api", reason="needs `pip install playwright`")
    before = os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")
    os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield browser
        browser.close()
        connections.close_all()  # those that were opened under Playwright's loop cannot be reached afterward
    if before is None:
        del os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"]


@pytest.fixture
def operator(transactional_db):
    return User.objects.create_superuser("operator", password="let me in")


@pytest.fixture
def browse(chromium, _strict_policy, live_server, operator, client, request):
    """Opens a page that is logged in; afterwards no page may have had an error or met the content policy."""
    problems = []

    @contextmanager
    def open_page(size=WIDE, scheme="light"):
        if "docs_have" in request.node.name:
            name_the_arguments()
        context = chromium.new_context(base_url=live_server.url, viewport=size, color_scheme=scheme)
        page = context.new_page()
        page.set_default_timeout(10_000)
        page.on("console", lambda message: problems.append(message.text) if message.type == "error" else None)
        page.on("pageerror", lambda error: problems.append(str(error)))
        client.force_login(operator)
        context.add_cookies([{"name": "sessionid", "value": client.session.session_key, "url": live_server.url}])
        assert page.goto("/admin/").headers["content-security-policy"] == current_policy()
        yield page
        context.close()

    #: A test that breaks something on purpose empties it.
    open_page.problems = problems
    yield open_page
    assert problems == []


def wait_until_drawn(page):
    """A click returns before the next page has its styles, and Django's buttons then fade into their color."""
    page.wait_for_load_state()
    until(lambda: page.evaluate("!document.getAnimations().some((each) => each instanceof CSSTransition)"))


@pytest.fixture
def picture():
    """Writes a screenshot into the folder SCREENSHOTS, if that is set; of the whole page, or of the window."""
    if "SCREENSHOTS" not in os.environ:
        return lambda page, name, whole=True: wait_until_drawn(page)
    folder = Path(os.environ["SCREENSHOTS"])
    folder.mkdir(parents=True, exist_ok=True)

    def take(page, name, whole=True):
        wait_until_drawn(page)
        path, window = folder / f"{name}.png", page.viewport_size
        if whole:
            # In a window as high as the page: what sticks to the edge of a lower one would cover the middle.
            page.set_viewport_size({**window, "height": page.evaluate("document.documentElement.scrollHeight")})
        page.screenshot(path=path, full_page=whole)
        page.set_viewport_size(window)
        _with_a_palette(path)

    return take


def _with_a_palette(path):
    """Half the size, and nobody sees a difference: a page has few colours."""
    images = pytest.importorskip("PIL.Image", reason="needs `pip install pillow`")
    with images.open(path) as image:
        few = image.convert("RGB").quantize(128, images.Quantize.MAXCOVERAGE, kmeans=2)
    few.save(path, optimize=True)


#: Of what axe-core finds, what keeps somebody out; "moderate" and "minor" are matters of taste, often Django's own.
SERIOUS = ("serious", "critical")


@pytest.fixture
def accessible():
    """Asserts that axe-core finds nothing serious on a page."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="needs axe-playwright-python").Axe()

    def check(page):
        wait_until_drawn(page)
        found = axe.run(page).response["violations"]
        told = [
            f"{each['id']}: {each['help']}: {node['html'][:200]}: {node.get('failureSummary')}"
            for each in found
            if each["impact"] in SERIOUS
            for node in each["nodes"]
        ]
        assert not told, "\n".join(told)

    return check
