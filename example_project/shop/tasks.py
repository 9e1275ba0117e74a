"""The shop's background tasks, which run after each order and every night.

They take the order itself, and not its id, so that "Show tasks" in the admin finds them.
"""

import logging
import random
import time
from datetime import timedelta
from functools import partial

from django.core.exceptions import ValidationError
from django.db import transaction
from django.db.models import F, Sum
from django.utils import timezone

from django_dhara import Context, Discard, Rate, Snooze, cron, on, task
from django_dhara.errors import TaskCanceled, TaskFailed, WaitTimeout
from django_dhara.retry import constant, exponential
from example_project.shop import bank
from example_project.shop.models import Order, Product, Receipt
from example_project.shop.orders import LARGE

logger = logging.getLogger(__name__)

QUEUE = "shop"
#: The rate limit of the carrier's API, shared by all workers.
CARRIER = Rate(100, seconds=1, burst=20, name="carrier")
#: A manager must approve a wholesale order whose total is higher than this.
APPROVAL_LIMIT = 1000
#: The number of calls that the supplier does not answer.
UNANSWERED = 2


class MailServerBusy(Exception):
    """Try again later."""


class SupplierClosed(Exception):
    """The supplier did not answer."""


@on("order.placed")
@task(queue_name=QUEUE, takes_context=True, backoff=exponential(base=0.4, cap=2))
def send_receipt(context: Context, order: Order) -> None:
    """Mail the receipt of an order, and keep a copy.

    A task runs at least once: if the worker is killed after saving the copy, the task runs again. So the function must
    be idempotent, and `get_or_create` finds the copy from the earlier run. (Two runs can only overlap if a worker is
    cut off for longer than its lease and keeps working. A real shop covers that with a unique constraint on the order;
    it is left out here so that a duplicate would be counted instead of rejected.) A database cannot roll back an email,
    so the email itself is sent at least once.
    """
    _talk_to_mail_server()
    if context.attempt == 1 and order.pk % 10 == 0:
        raise MailServerBusy(f"451 come back later (order {order.pk})")
    with transaction.atomic():
        Receipt.objects.get_or_create(order=order)
    _talk_to_mail_server()


@on("order.placed")
@task(queue_name=QUEUE, atomic=True)
def restock(order: Order) -> None:
    """After a large order, note that as many pieces were ordered from the supplier.

    Incrementing a counter is not idempotent. With `atomic=True`, the task's writes and its completion commit in one
    transaction, so the increment happens exactly once, even if the worker is killed.
    """
    if order.quantity >= LARGE:
        time.sleep(random.uniform(0.02, 0.08))
        Product.objects.filter(pk=order.product_id).update(reordered=F("reordered") + order.quantity)


@on("order.placed")
@task(queue_name=QUEUE, atomic=True)
def pack(order: Order) -> str:
    """Tell the warehouse what to pack. The admin shows it as the task's result.

    A large order goes by carrier, which is a flow: a result as an argument makes `ship` wait for that task.
    """
    if order.quantity >= LARGE:
        label = print_label.enqueue(order)
        ship.enqueue(order, label.as_argument())
        tell_support.using(after=label, when="dead").enqueue(order)
    return f"{order.quantity} x {order.product}, for {order.customer}"


@task(queue_name=QUEUE)
def print_label(order: Order) -> str:
    """Ask the carrier for a label, and return its tracking number."""
    CARRIER.take()
    return f"PARCEL-{order.pk}"


@task(queue_name=QUEUE)
def ship(order: Order, tracking_number: str) -> str:
    """Hand the parcel to the carrier."""
    return f"order {order.pk} is on its way as {tracking_number}"


@task(queue_name=QUEUE)
def tell_support(order: Order) -> str:
    """Report a label that could not be printed after all retries. If the label is printed, this task is canceled."""
    return f"order {order.pk} has no label"


@task(queue_name=QUEUE, takes_context=True)
def fulfill(context: Context, order: Order) -> str:
    """Charge, approve and ship a wholesale order, or refund it. While the task waits, it holds no thread."""
    charge = context.step("charge", partial(bank.charge, order.total, key=context.token("charge")))
    try:
        context.receive("paid", timeout=timedelta(days=1))  # sent by the provider's webhook
        if charge.amount <= APPROVAL_LIMIT or context.receive("approved", returns=bool):
            label = context.run("label", print_label.bind(order))
            return context.run("ship", ship.bind(order, label))
        reason = "The manager has rejected it."
    except (WaitTimeout, TaskFailed) as error:
        reason = str(error)
    context.step("refund", lambda: bank.refund(charge.id, key=context.token("refund")))
    return f"order {order.pk} is refunded. {reason}"


@task(queue_name=QUEUE, takes_context=True, schedule=cron("0 2 * * *"))
def report_sales(context: Context) -> dict[str, float]:
    """Add up the orders since the last report.

    Each report begins where the last one ended, so every order is counted once, even if a night was skipped. An order
    that is placed before the slot and committed after it would be missed; docs/topics/schedules.md shows how to avoid
    that.
    """
    placed = Order.objects.filter(placed_at__lt=context.slot or timezone.now())  # "Run a task" gives it no slot
    if context.previous_slot is not None:
        placed = placed.filter(placed_at__gte=context.previous_slot)
    sums = placed.aggregate(total=Sum(F("quantity") * F("price"), default=0))
    return {"orders": placed.count(), "total": float(sums["total"])}


@task(queue_name=QUEUE, takes_context=True, max_attempts=UNANSWERED, backoff=constant(1))
def call_supplier(context: Context, product: str) -> None:
    """Order by telephone. The task fails until its attempts run out, and succeeds after "Retry" in the admin.

    `context.lease` counts all runs of a task, whereas `context.attempt` starts over after a manual retry.
    """
    logger.info("Calling the supplier about %s", product)
    if context.lease <= UNANSWERED:
        raise SupplierClosed(f"nobody answers the telephone ({product})")


@task(queue_name=QUEUE, takes_context=True)
def send_newsletter(context: Context, readers: int) -> None:
    """Mail `readers` people, one per second.

    The task reports its progress, can be canceled, and resumes from its checkpoint after its worker is stopped.
    """
    for number in range(context.checkpoint or 0, readers):
        if context.canceled:
            raise TaskCanceled
        if context.stopping:
            raise Snooze(0)
        time.sleep(1)
        logger.info("Sent the newsletter to reader %d", number + 1)
        context.save_checkpoint(number + 1)
        context.progress({"done": number + 1, "of": readers})


@task(queue_name=QUEUE)
def import_product(name: str, price: str) -> None:
    """Create or update the product in one row of a CSV file."""
    product = Product(name=name.strip(), price=price.strip())
    try:
        product.clean_fields(exclude=["reordered"])
    except ValidationError as error:
        problems = " ".join(f"{field}: {' '.join(texts)}" for field, texts in error.message_dict.items())
        raise Discard(f"This row is not valid. {problems}") from error
    time.sleep(random.uniform(0.1, 0.4))  # a real shop would fetch the product's pictures here
    Product.objects.update_or_create(name=product.name, defaults={"price": product.price})


@task(queue_name=QUEUE)
def close_import() -> int:
    """Count the products after all rows of an import have ended."""
    return Product.objects.count()


@task(queue_name=QUEUE, atomic=True)
def reorder(product: Product, pieces: int) -> None:
    """Order more from the supplier."""
    time.sleep(random.uniform(0.1, 0.4))
    Product.objects.filter(pk=product.pk).update(reordered=F("reordered") + pieces)


def _talk_to_mail_server() -> None:
    time.sleep(random.uniform(0.01, 0.04))
