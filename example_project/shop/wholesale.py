"""Wholesale orders, each of which is handled by one durable task: `tasks.fulfill`."""

from django.db import transaction

from django_dhara import send
from example_project.shop.models import Order, Product
from example_project.shop.tasks import fulfill


def place(product: Product, quantity: int, customer: str) -> Order:
    """Save an order and enqueue its task, in one transaction."""
    with transaction.atomic():
        order = Order.objects.create(product=product, quantity=quantity, customer=customer)
        fulfill.using(idempotency_key=_key(order.pk)).enqueue(order)
    return order


def confirm_payment(order_id: int) -> str:
    """Tell the order's task that the money has arrived. Like `answer`, this returns the result of `send()`."""
    return send(fulfill, "paid", key=_key(order_id))


def answer(order_id: int, *, is_approved: bool) -> str:
    """Give the order's task the manager's answer."""
    return send(fulfill, "approved", is_approved, key=_key(order_id))


def _key(order_id: int) -> str:
    return f"order-{order_id}"
