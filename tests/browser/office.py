"""Schedules, events and limits for the pages of the admin to show."""

from datetime import UTC, datetime, timedelta

import pytest

from django_dhara import cron, every, limits, publish, schedules
from django_dhara.events import topics
from django_dhara.events.topics import Topic
from django_dhara.limits.rules import DeclaredLimit, Rule, declare
from django_dhara.models import Event, Override, Schedule, Slot, Worker
from django_dhara.states import State
from django_dhara.tasks import registry
from tests.app.tasks import add, count, enqueue_another
from tests.support.limits import here
from tests.support.rows import a_task, ago
from tests.support.worker_rows import worker_row

SYNC = "shop.tasks.sync_stock"


@pytest.fixture
def office(transactional_db, monkeypatch):
    """Schedules in all their states, with a history, and events with subscribers."""
    nightly = schedules.set(
        "nightly report", cron("0 3 * * *", tz="Europe/Berlin"), add.bind(1, b=[{"city": "Berlin"}])
    )
    schedules.set("sync-warehouse", every(minutes=5), count.bind("warehouse"))
    schedules.set("invoices of all customers of the north", cron("30 9 1 * *"), count.bind("invoices"))
    schedules.set(
        "tests.app.tasks.count", cron("*/7 8-18 * * 1-5", tz="America/Argentina/Buenos_Aires"), count.bind("x")
    )
    schedules.set("old-import", every(days=1), count.bind("old"))
    schedules.pause("old-import")
    Schedule.objects.filter(name="sync-warehouse").update(due_at=ago(400), next_slot=ago(400), skipped=4)
    last = None
    for day in range(1, 60):
        at = datetime.now(UTC).replace(hour=2, minute=0, second=0, microsecond=0) - timedelta(days=day)
        outcome = "SKIPPED" if day % 9 == 4 else "BY_HAND" if day % 9 == 6 else "STARTED"
        state = State.DEAD if day == 1 else State.COMPLETED
        task = a_task(state, enqueued_at=at) if outcome != "SKIPPED" and day < 40 else None
        last = last or task
        taken = at + timedelta(seconds=0.12 * day * day)
        Slot.objects.create(schedule_id=nightly.pk, slot=at, outcome=outcome, task_id=task and task.pk, at=taken)
    Schedule.objects.filter(pk=nightly.pk).update(last_task_id=last.pk, last_slot=ago(3600))
    subscribers = {each.module_path: each for each in (count, enqueue_another)}
    monkeypatch.setattr(topics, "_subscribers", {"order.placed": subscribers, "order.returned": subscribers})
    for number in range(12):
        publish(Topic("order.placed", keep=timedelta(days=30)), name=f"Order {number} of a customer in Berlin")
    for event in Event.objects.all()[:4]:
        Event.objects.filter(pk=event.pk).update(published_at=ago(90_000))
    publish("newsletter.read")
    return nightly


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
