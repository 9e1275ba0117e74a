"""Limits in a real browser: change and pause a key, and how each screen looks."""

from datetime import timedelta

import pytest

from django_dhara import limits
from django_dhara.limits.rules import DeclaredLimit, Rule, declare
from django_dhara.models import Override, Worker
from django_dhara.tasks import registry
from tests.support.admin_limits import LIST, page_of
from tests.support.browser import LOOKS, WIDE
from tests.support.limits import here
from tests.support.rows import a_task, ago
from tests.support.worker_rows import worker_row

pytestmark = pytest.mark.browser

SYNC = "shop.tasks.sync_stock"


@pytest.fixture
def _warehouse(transactional_db, monkeypatch):
    """Limits and keys in all their states."""
    monkeypatch.setattr(registry, "limited", {})
    worker_row()
    rules = {
        "warehouse": DeclaredLimit(Rule(1, per="supplier"), [SYNC]),
        "pdf": DeclaredLimit(Rule(5), ["shop.tasks.render_invoice"]),
        "carrier": DeclaredLimit(Rule(100, 60.0, 10), ["shop.tasks.print_label"]),
        "shop.tasks.book_payment_of_a_customer:customer_id": DeclaredLimit(Rule(1, fifo=True, per="customer_id"), []),
    }
    declare(here, "default", rules, [Worker.objects.get().pk])
    for key, (running, held) in {"northwind": (3, 2), "acme": (1, 1), "globex": (0, 1)}.items():
        for number, state in enumerate(["RUNNING"] * running + ["HELD"] * held, 1):
            times = {"run_at": ago(number * 47), "attempted_at": ago(number * len(key))}
            a_task(state, function=SYNC, line=f"warehouse\t{key}\n", **times)
    limits.set("warehouse", 3, key="northwind")
    limits.pause("warehouse", key="globex", reason="Stocktaking", until=timedelta(hours=2))
    limits.set("pdf", 2)
    limits.pause("pdf", reason="The renderer gets new fonts")
    Override.objects.create(backend="default", is_function=True, name="shop.tasks.render_invoice", paused_at=ago(0))
    Override.objects.paused().update(paused_at=ago(600))


@pytest.mark.slow
@pytest.mark.usefixtures("_warehouse")
def test_the_buttons_of_a_key_change_only_that_key(browse):
    with browse() as page:
        page.goto(page_of("warehouse"))
        page.get_by_role("link", name="Edit… acme").click()
        page.fill("#id_number", "4")
        page.get_by_role("button", name="Save").click()
        page.get_by_role("button", name="Reset northwind").click()
        page.get_by_role("button", name="Resume globex").click()
        assert page.locator(".messagelist").inner_text() == "Resumed warehouse for globex."
    numbers = Override.objects.filter(name="warehouse", paused_at=None).values_list("value", "number")
    assert dict(numbers) == {"acme": 4, "northwind": None, "globex": None}


@pytest.mark.slow
@pytest.mark.parametrize(("size", "scheme"), LOOKS)
@pytest.mark.usefixtures("_warehouse")
def test_every_page_of_limits_fits_its_window(browse, picture, accessible, size, scheme):
    addresses = {"limits": LIST, "limit": page_of("warehouse"), "limit-form": f"{LIST}pause/"}
    if scheme == "dark":
        addresses |= {"limit-paused": page_of("pdf"), "limit-form": page_of("warehouse", "number")}
    with browse(size, scheme) as page:
        for name, address in addresses.items():
            page.goto(address)
            picture(page, f"{name}-{'wide' if size is WIDE else 'narrow'}-{scheme}")
            assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0, name
            accessible(page)


@pytest.mark.slow
@pytest.mark.usefixtures("_warehouse")
def test_the_docs_have_their_picture_of_a_limit(browse, picture):
    with browse({"width": 1280, "height": 720}) as page:
        page.goto(page_of("warehouse"))
        picture(page, "limit")
