"""The tasks of W33, and the rows that its cases start from."""

from dataclasses import dataclass
from decimal import Decimal
from functools import partial

from django.contrib.auth.models import User
from django.db.models.functions import Now

import django_dhara
from django_dhara import Limit, Unique, enqueue_many, on, task
from django_dhara.contrib.celery import Celery
from django_dhara.hooks import Hook
from django_dhara.models import Task

#: The function of the finished tasks that are always in the table.
BACKGROUND = "benchmarks.ours.tasks.noop"

app = Celery("survey")


class RequestId(Hook):
    def metadata(self, task):
        return {"request_id": "6f1c2a", "user": 26}


@dataclass
class Line:
    sku: str
    quantity: int
    price: Decimal


@task
def plain(value):
    pass


@task(backend="hooked")
def hooked(value):
    pass


@task
def greet(user: User):
    pass


@task
def book(lines: list[Line]):
    pass


@task(unique=Unique("value"))
def unique(value):
    pass


@task(limits=Limit(5, per="value", name="customers"))
def limited(value):
    pass


@on("order.placed")
def subscriber(order_id):
    pass


@task(takes_context=True)
def stepped(context, count, sleeps=False):
    for number in range(count):
        context.step(f"step {number}", partial(int, number))
        if sleeps:
            context.sleep(f"sleep {number}", 60)


@task(takes_context=True)
def receiver(context):
    return context.receive("go")


@app.task
def celery_task(*values):
    pass


if hasattr(django_dhara, "Collect"):  # `--against` runs this file on commits that do not have it

    @task(collect=django_dhara.Collect("values"))
    def collector(values):
        pass


def own_rows():
    """Return the tasks that a case has created."""
    return Task.objects.exclude(function=BACKGROUND)


def finish(state="COMPLETED"):
    """Give the case's tasks a final state, without running them."""
    outcome = {"result": 1} if state == "COMPLETED" else {"failures": 1, "error_class": "builtins.OSError"}
    own_rows().update(state=state, lease=1, started_at=Now(), finished_at=Now(), **outcome)


def new_tasks(count, state=None, function=plain):
    """Create tasks, and return their ids."""
    ids = [result.id for result in enqueue_many(function.bind(i) for i in range(count))]
    if state:
        finish(state)
    return ids


def new_users(count):
    return User.objects.bulk_create(User(username=f"user {i}") for i in range(count))


def new_lines(count):
    return [{"sku": f"SKU-{i}", "quantity": i % 7, "price": f"{i}.95"} for i in range(count)]


def new_mails(count):
    return [("Your order", "It is on its way.", "shop@example.com", [f"{i}@example.com"]) for i in range(count)]


def for_each(function, items):
    """Return a call that passes each item to the function."""
    return lambda: [function(item) for item in items]
