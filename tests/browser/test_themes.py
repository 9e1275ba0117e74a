"""Every page of the admin, under Django's own templates and under each supported theme.

`SCREENSHOTS=/tmp/pages pytest --tier all -m browser tests/browser/test_themes.py` saves each page in each look.
"""

import re
from types import ModuleType

import pytest
from django.contrib import admin
from django.urls import path

from django_dhara.access import tokens
from django_dhara.models import Queue
from django_dhara.operate.queues import pause
from tests.browser.pages import examples, pages  # noqa: F401
from tests.support.browser import NARROW, SLOW, WIDE
from tests.support.browser_fleet import fleet  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.browser]

THEMES = ("django", "unfold", "jazzmin")
SIZES = {"narrow": NARROW, "wide": WIDE}
#: Each theme in both sizes and both schemes. For Django's templates, each page also has a test of its own.
LOOKS = [
    ("unfold", "narrow", "dark"),
    ("jazzmin", "narrow", "light"),
    pytest.param("unfold", "wide", "light", marks=SLOW),
    pytest.param("jazzmin", "wide", "dark", marks=SLOW),
    pytest.param("django", "narrow", "dark", marks=SLOW),
    pytest.param("django", "wide", "light", marks=SLOW),
]
#: The color of the state DEAD shows whether we follow the theme's dark mode.
DEAD = {"light": "rgb(150, 25, 29)", "dark": "rgb(255, 170, 165)"}
#: Preloading would fetch and parse the theme's large stylesheets again for each page.
AXE_OPTIONS = {"resultTypes": ["violations"], "preload": 0}


@pytest.fixture
def theme(request, settings):
    """Installs a theme, and serves an admin site that has the same pages as the default one."""
    site_class = admin.AdminSite
    if request.param != "django":
        pytest.importorskip(request.param, reason="needs `uv pip install --group themes`")
        # Unfold's usual configuration would replace the default site for all later tests.
        app = {"unfold": "unfold.apps.BasicAppConfig"}.get(request.param, request.param)
        settings.INSTALLED_APPS = [app, *settings.INSTALLED_APPS]
        settings.JAZZMIN_SETTINGS = {"use_google_fonts_cdn": False}
        settings.JAZZMIN_UI_TWEAKS = {"default_theme_mode": "auto"}
        settings.BROWSER_POLICY = "default-src 'self' 'unsafe-inline' 'unsafe-eval' data:"  # for the theme's own code
    if request.param == "unfold":
        site_class = pytest.importorskip("unfold.sites").UnfoldAdminSite
    site = site_class(name="admin")
    for model, model_admin in admin.site._registry.items():
        if not site.is_registered(model):
            site.register(model, type(model_admin))
    settings.ROOT_URLCONF = urls = ModuleType("urls")
    urls.urlpatterns = [path("admin/", site.urls)]
    return request.param, site


@pytest.fixture
def defects():
    """Returns what is wrong with the page that is open."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="needs axe-playwright-python").Axe()

    def find(page):
        if page.locator(".dhara-nav [aria-current], #nav-sidebar [aria-current]").locator("visible=true").count() != 1:
            return ["no navigation"]
        frames = "[...document.querySelectorAll('html, .results')]"
        overflow = page.evaluate(f"Math.max(...{frames}.map((frame) => frame.scrollWidth - frame.clientWidth))")
        violations = axe.run(page, context=".dhara", options=AXE_OPTIONS).response["violations"]
        found = [f"{each['id']}: {each['nodes'][0]['html'][:120]}" for each in violations]
        return [*found, f"{overflow} pixels too wide"] if overflow > 0 else found

    return find


@pytest.mark.parametrize(("theme", "size", "scheme"), LOOKS, indirect=["theme"])
def test_every_page_is_usable(theme, browse, client, examples, picture, defects, size, scheme):
    (theme_name, site), found = theme, {}
    with browse(SIZES[size], scheme) as page:
        urls = pages(site, client, examples)
        for url, name in urls.items():
            page.goto(url)
            picture(page, f"{theme_name}-{size}-{scheme}-{name}")
            found[name] = defects(page)
        page.goto("/admin/dhara/task/?q=state:dead")
        assert (
            page.locator(".dhara-tag.dhara-dead").first.evaluate("(tag) => getComputedStyle(tag).color") == DEAD[scheme]
        )
    assert {"overview", "task_change", "task_flow", "task_edit", "limit_number", "token_add"} <= set(urls.values())
    assert {name: each for name, each in found.items() if each} == {}


@pytest.mark.parametrize("theme", THEMES[1:], indirect=True)
def test_search_filters_actions_forms_and_refreshing_work(theme, browse, shop, picture, defects):
    with browse() as page:
        page.add_init_script("const set = window.setInterval; window.setInterval = (f) => set(f, 200);")
        page.goto("/admin/dhara/task/")
        page.fill("#searchbar", "function:send_receipt")
        page.keyboard.press("Enter")
        page.wait_for_selector(".dhara-chips")
        page.click(".dhara-filters summary >> text=Error")
        picture(page, f"{theme[0]}-menu")
        page.click(".dhara-menu[open] >> text=SMTPRecipientsRefused")
        page.wait_for_url(re.compile("error"))
        page.check("#dhara-toggle")
        assert page.inner_text(".dhara-counter") == "1 selected"
        page.select_option("select[name=action]", "retry")
        page.click("button[name=index]")
        page.fill("#id_reason", "The mail server is back.")
        picture(page, f"{theme[0]}-confirmation")
        assert defects(page) == []
        page.get_by_role("button", name="Yes").click()
        page.wait_for_selector("text=1 task retried.")

        page.click(".dhara-nav >> text=Workers")
        page.check("#result_list tr:has-text('box7') input")
        page.select_option("select[name=action]", "drain")
        page.click("button[name=index]")
        page.get_by_role("button", name="Yes, drain").click()
        page.wait_for_selector("text=1 worker asked to drain.")

        page.click(".dhara-nav >> text=Tokens")
        page.click(".dhara-tools >> text=Add token")
        page.fill("#id_name", "shop front")
        page.check("input[name=scopes][value=read]")
        page.get_by_role("button", name="Create token").click()
        assert tokens.find(tokens.Secret(page.inner_text("#dhara-secret"))).name == "shop front"

        page.click(".dhara-nav >> text=Queues")
        page.fill("#searchbar", "half a wor")
        pause("email")
        page.wait_for_selector("text=Queue email has been paused")
        assert page.input_value("#searchbar") == "half a wor"
        page.get_by_role("button", name="Resume email").click()
        page.wait_for_selector("text=Queue email was resumed.")
    assert not Queue.objects.exclude(paused_at=None).exists()
