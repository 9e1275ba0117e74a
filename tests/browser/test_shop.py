"""The example shop in a real browser."""

import pytest

from example_project.shop.models import Product
from tests.support.browser import NARROW, POLICY

pytestmark = [pytest.mark.thorough, pytest.mark.browser]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_front_page_follows_the_color_scheme_and_fits_a_phone(browse, settings, picture, scheme):
    settings.BROWSER_POLICY = POLICY.replace("style-src 'self'", "style-src 'self' 'unsafe-inline'")
    Product.objects.create(name="x" * 100, price=45)
    with browse(NARROW, scheme) as page:
        page.goto("/")
        page.get_by_role("button", name="wholesale").click()
        page.get_by_role("button", name="Confirm the payment").click()
        page.get_by_text("The payment is confirmed").wait_for()
        picture(page, f"shop-{scheme}")
        # The canvas takes its color from the root element's scheme, as the root's text does.
        color = page.evaluate("getComputedStyle(document.documentElement).color")
        assert color == ("rgb(255, 255, 255)" if scheme == "dark" else "rgb(0, 0, 0)")
        assert page.evaluate("document.documentElement.scrollWidth - window.innerWidth") <= 0
