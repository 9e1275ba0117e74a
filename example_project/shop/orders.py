"""Places orders, for both the shop's page and the demo."""

from django.db import transaction

from django_dhara import publish
from example_project.shop.models import Order, Product

#: An order of at least this many items is large, and triggers restocking.
LARGE = 3


class PaymentDeclined(Exception):
    """The bank said no."""


def place(product: Product, quantity: int, customer: str, *, card_works: bool = True) -> Order:
    """Save an order and enqueue its subscribers in `tasks.py`, in one transaction.

    Raises:
        PaymentDeclined: the order and the subscribers' tasks are rolled back together.
    """
    with transaction.atomic():
        order = Order.objects.create(product=product, quantity=quantity, customer=customer)
        publish("order.placed", order=order)
        check_card(card_works)
    return order


def check_card(card_works: bool) -> None:
    """Called last, to show the worst case: the tasks are already inserted, yet no worker may ever see them."""
    if not card_works:
        raise PaymentDeclined
