"""Placing an order: what the shop's page and the demo do."""

from django.db import transaction

from django_dhara import publish
from example_project.shop.models import Order, Product

#: An order of so many pieces leaves a gap on the shelf.
LARGE = 3


class PaymentDeclined(Exception):
    """The bank said no."""


def place(product: Product, quantity: int, customer: str, *, card_works: bool = True) -> Order:
    """Save an order and tell the subscribers in `tasks.py`: all of it is there afterwards, or nothing.

    Raises:
        PaymentDeclined: the order and the subscribers' tasks are rolled back together.
    """
    with transaction.atomic():
        order = Order.objects.create(product=product, quantity=quantity, customer=customer)
        publish("order.placed", order_id=order.pk)
        _charge(card_works)
    return order


def _charge(card_works: bool) -> None:
    """Last, as the worst case: the tasks have been inserted by then, and no worker may ever see them."""
    if not card_works:
        raise PaymentDeclined
