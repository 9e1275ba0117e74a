"""Wholesale orders, each of which is handled by one durable task: `tasks.fulfill`."""

from django.db import transaction

from django_dhara import TaskResult, send
from django_dhara.models import Task
from example_project.shop.models import Order, Product
from example_project.shop.orders import check_card
from example_project.shop.tasks import fulfill


def place(product: Product, quantity: int, customer: str, *, card_works: bool = True) -> Order:
    """Save an order and enqueue its task, in one transaction.

    Raises:
        PaymentDeclined: the order and its task are rolled back together.
    """
    with transaction.atomic():
        order = Order.objects.create(product=product, quantity=quantity, customer=customer)
        fulfill.using(idempotency_key=_key(order.pk)).enqueue(order)
        check_card(card_works)
    return order


def newest(count: int) -> list[tuple[Order, TaskResult[str]]]:
    """Return the newest wholesale orders, each with its task.

    Only the key ties a task to an order. The admin and the API can start `fulfill` too, with any key or none.
    """
    tasks = Task.objects.filter(function=fulfill.module_path, idempotency_key__regex=r"^order-[0-9]{1,18}$")
    rows = tasks.order_by("-id").values_list("idempotency_key", "id")[:count]
    task_ids = {int(key.removeprefix("order-")): task_id for key, task_id in rows}
    orders = Order.objects.filter(pk__in=task_ids).select_related("product").order_by("-id")
    return [(order, fulfill.get_result(str(task_ids[order.pk]))) for order in orders]


def confirm_payment(order_id: int) -> str:
    """Tell the order's task that the money has arrived. Like `answer`, this returns the result of `send()`."""
    return send(fulfill, "paid", key=_key(order_id))


def answer(order_id: int, *, is_approved: bool) -> str:
    """Give the order's task the manager's answer."""
    return send(fulfill, "approved", is_approved, key=_key(order_id))


def _key(order_id: int) -> str:
    return f"order-{order_id}"
