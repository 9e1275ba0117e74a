"""A slot that is due survives a change of its schedule's times, and the new times add no slot in the past."""

from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import call_command

from django_dhara import cron, every, schedules, task
from django_dhara.database import sql
from django_dhara.maintenance.scheduler import Scheduler
from django_dhara.models import Schedule, Slot, Task
from django_dhara.schedules import define, tick
from django_dhara.tasks import registry
from django_dhara.tasks.backends import backend_of
from tests.app.tasks import add

pytestmark = pytest.mark.django_db

MONTHLY, HOUR = "0 0 1 * *", timedelta(hours=1)


def utc(month, day=1, hour=0):
    return datetime(2025, month, day, hour, tzinfo=UTC)


def save(when, now, source="PROGRAM", before_write=lambda: None):
    def execute(statement, parameters):
        if "dhara:define" in statement:
            before_write()
        return [(now,)] if "dhara:now" in statement else sql.on("default")(statement, parameters)

    define.define(execute, "default", [define.build_definition("bill", source, when, add.bind(1))])


def run(now):
    """Start the due slots, and return all slots that have a task."""
    execute = sql.on("default")
    tick.tick(execute, "default", backend_of(add).settings, now, tick.due_schedules(execute, "default", now, limit=9))
    return list(Slot.objects.filter(outcome="STARTED").order_by("slot").values_list("slot", flat=True))


@pytest.mark.quick
@pytest.mark.parametrize("source", Schedule.Source.values)
def test_due_slots_survive_a_new_time_zone(source):
    save(cron(MONTHLY, tz="UTC", missed="all"), utc(1, 15), source)
    save(cron(MONTHLY, tz="Etc/GMT+5", missed="all"), utc(3, 2), source)
    assert not Task.objects.exists()
    assert run(utc(3, 2)) == [utc(2), utc(3)]
    assert run(utc(4, 2)) == [utc(2), utc(3), utc(4, hour=5)]


def test_several_changes_keep_the_slots_of_each_period():
    save(cron(MONTHLY, tz="UTC", missed="all"), utc(1, 15))
    save(cron("0 0 10 * *", tz="UTC", missed="all"), utc(2, 15))
    save(cron("0 0 20 * *", tz="UTC", missed="all"), utc(3, 25))
    save(cron("0 0 20 * *", tz="UTC", missed=50), utc(4, 21))
    assert run(utc(5, 21)) == [utc(2), utc(3, 10), utc(4, 20), utc(5, 20)]


@pytest.mark.parametrize(
    ("missed", "started"), [("none", []), ("latest", [utc(4, 10)]), (2, [utc(3), utc(4, 10)])], ids=str
)
def test_missed_applies_to_the_kept_slots_and_the_new_ones_together(missed, started):
    save(cron(MONTHLY, tz="UTC", missed=missed), utc(1, 15))
    save(cron("0 0 10 * *", tz="UTC", missed=missed), utc(3, 15))
    assert run(utc(4, 11)) == started
    assert {slot.slot for slot in Slot.objects.all() if slot.is_missed} == {utc(2), utc(3), utc(4, 10)} - {*started}


@pytest.mark.parametrize(("end", "started"), [(utc(1, 20), []), (utc(2, 20), [utc(2)])])
def test_a_new_end_applies_to_due_slots(end, started):
    save(cron(MONTHLY, tz="UTC", missed="all"), utc(1, 15))
    save(cron(MONTHLY, tz="UTC", missed="all", end=end), utc(3, 15))
    assert (run(utc(6)), Schedule.objects.get().next_slot) == (started, None)


def test_a_future_slot_is_replaced():
    save(cron(MONTHLY, tz="UTC"), utc(1, 15))
    save(cron("0 0 10 * *", tz="UTC"), utc(1, 31))
    assert run(utc(2, 2)) == []


def test_a_slot_that_a_worker_starts_during_the_change_runs_once():
    save(cron(MONTHLY, tz="UTC"), utc(1, 15))
    save(cron("0 0 10 * *", tz="UTC"), utc(2, 2), before_write=lambda: run(utc(2, 2)))
    assert (Schedule.objects.get().next_slot, run(utc(2, 3)), Task.objects.count()) == (utc(2, 10), [utc(2)], 1)


def test_resuming_drops_the_kept_slots():
    save(cron(MONTHLY, tz="UTC"), utc(1, 15))
    save(every(days=1), utc(2, 2))
    assert schedules.pause("bill")
    assert schedules.resume("bill")
    slot = Schedule.objects.get().next_slot
    assert run(slot) == [slot]


def test_repairing_a_schedule_keeps_the_slot_that_could_not_start():
    save(cron(MONTHLY, tz="UTC"), utc(1, 15))
    Schedule.objects.update(time_zone="Mars/Olympus")
    assert run(utc(2, 2)) == []
    save(cron(MONTHLY, tz="UTC"), utc(2, 2))
    assert run(utc(2, 2)) == [utc(2)]


@pytest.fixture
def look(monkeypatch):
    """Let a running worker, whose code declares one schedule, look at the table."""
    declared = [task(schedule=every(HOUR, args=[1]))(add.func)]
    monkeypatch.setattr(registry, "with_schedules", lambda backend: declared)
    scheduler = Scheduler(backend_of(add), backend_of(add).settings, lambda *calls: None)

    def look():
        scheduler.tick(sql.on("default"))
        return Schedule.objects.count()

    assert look() == 1
    return look


@pytest.mark.django_db(transaction=True)
def test_a_running_worker_restores_its_schedules_after_a_flush(look):
    call_command("flush", interactive=False)
    assert not Schedule.objects.exists()
    assert look() == 1


def test_a_running_worker_does_not_restore_a_schedule_that_a_deploy_has_removed(look):
    assert schedules.remove(add.module_path)
    assert look() == 0
