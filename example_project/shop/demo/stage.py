"""Prepares the database for the demo: connects, migrates, and deletes the orders and tasks of any earlier demo.

`DATABASE_URL` may name a database that holds other data too. Only these rows are deleted: those in the shop's own
tables, the shop's tasks with their attempts, links, steps, logs, events, schedules and pauses, and the demo's stopped
or dead workers. The admin's statistics and history are kept.
"""

import time
from datetime import datetime, timedelta
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara import schedules
from django_dhara.models import Attempt, Event, Link, Override, Queue, RunLog, Schedule, Step, Task, Worker
from django_dhara.progress.tasks import close_batch
from example_project.shop import tasks
from example_project.shop.demo.screen import first_line
from example_project.shop.models import Order, Product, Receipt

#: The demo's task functions, which the report counts.
FUNCTIONS = [tasks.send_receipt.module_path, tasks.restock.module_path, tasks.pack.module_path]
SHIPPING = [tasks.print_label.module_path, tasks.ship.module_path, tasks.tell_support.module_path]
REPORT = tasks.report_sales.module_path
#: The path of each of the shop's functions starts with this.
PREFIX = f"{tasks.__name__}."
#: The prefix of the names of the demo's workers.
NAME = "demo-"
#: A demo worker counts as dead after this long without a heartbeat. It normally sends one every second.
SILENT_SECONDS = 4.0

PRODUCTS = {"Tea": 4, "Coffee": 9, "Mug": 12, "Kettle": 39, "Spoon": 3, "Honey": 7, "Biscuits": 5, "Teapot": 45}


def reach() -> str:
    """Connect, which starts the private server unless DATABASE_URL is set. Returns the server's version.

    Raises:
        CommandError: the database cannot be reached.
    """
    try:
        connection.ensure_connection()
    except (OperationalError, ImproperlyConfigured) as error:
        raise CommandError(f"the database cannot be reached: {first_line(error)}") from error
    version = connection.pg_version
    return f"PostgreSQL {version // 10_000}.{version % 10_000}"


def prepare() -> None:
    """Migrate, delete the data of any earlier demo, and create the products."""
    call_command("migrate", verbosity=0, interactive=False)
    _wait_for_silence()
    _clear()
    Product.objects.bulk_create(Product(name=name, price=price) for name, price in PRODUCTS.items())


def _wait_for_silence() -> None:
    """Make sure that no other demo is running, because two demos would delete each other's rows.

    Raises:
        CommandError: a worker of another demo is alive.
    """
    last_words = _last_words()
    while last_words:
        time.sleep(0.5)
        now = _last_words()
        for pid, heartbeat in now.items():
            if last_words.get(pid, heartbeat) != heartbeat:
                raise CommandError(
                    f"another dhara_demo uses this database (its worker is process {pid}): stop it first, or set "
                    "DATABASE_URL or LOCALDB_PROFILE to use another database."
                )
        last_words = now


def _last_words() -> dict[int, datetime]:
    workers = Worker.objects.filter(name__startswith=NAME, queues=[tasks.QUEUE], stopped_at=None)
    alive = workers.filter(heartbeat_at__gt=Now() - timedelta(seconds=SILENT_SECONDS))
    return dict(alive.values_list("pid", "heartbeat_at"))


def _clear() -> None:
    mine = Task.objects.filter(id__in=_task_ids())
    Attempt.objects.filter(task_id__in=mine.values("id")).delete()
    Link.objects.filter(owner_id__in=mine.values("id")).delete()
    Step.objects.filter(task_id__in=mine.values("id")).delete()
    RunLog.objects.filter(task_id__in=mine.values("id")).delete()
    mine.delete()
    Event.objects.filter(tasks__has_key=FUNCTIONS[0]).delete()
    for name in Schedule.objects.filter(function__startswith=PREFIX).values_list("name", flat=True):
        schedules.remove(name)
    # A pause that a visitor has left behind would stall the next demo.
    Queue.objects.filter(name=tasks.QUEUE).delete()
    Override.objects.filter(Q(name__startswith=PREFIX) | Q(name=tasks.CARRIER.name)).delete()
    Worker.objects.filter(name__startswith=NAME, queues=[tasks.QUEUE]).delete()
    for model in (Receipt, Order, Product):
        model.objects.all().delete()


def _task_ids() -> list[UUID]:
    """The shop's tasks, and the tasks that close their batches, which an action in the admin adds."""
    ids = Task.objects.filter(function__startswith=PREFIX).values_list("id", flat=True)
    sets = Link.objects.filter(upstream_id__in=ids).values("owner_id")
    owners = Link.objects.filter(Q(upstream_id__in=ids) | Q(upstream_id__in=sets)).values("owner_id")
    closing = Task.objects.filter(function=close_batch.module_path, id__in=owners).values_list("id", flat=True)
    return [*ids, *closing]
