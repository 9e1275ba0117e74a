"""Schedules together with unique tasks, limits, open transactions and renames."""

import threading
from dataclasses import replace
from datetime import timedelta
from time import monotonic

import pytest
from django.db import transaction
from django.urls import reverse

from django_dhara import Limit, Unique, cancel, every, schedules, task
from django_dhara.database import sql
from django_dhara.errors import ScheduleError
from django_dhara.maintenance import scheduler
from django_dhara.maintenance.scheduler import Scheduler
from django_dhara.models import Schedule, Slot, Task
from django_dhara.schedules import change, define, owners, renames, tick
from django_dhara.stats import schedules as statistics
from django_dhara.tasks import registry
from django_dhara.tasks.backends import backend_of
from django_dhara.testing import run_one
from tests.app.tasks import add
from tests.support.api import Api, a_secret
from tests.support.polling import TIMEOUT, until
from tests.support.rows import ago
from tests.support.sessions import held, wait

HOUR, MINUTE = timedelta(hours=1), timedelta(minutes=1)
here = sql.on("default")
THREADS = []


@task(unique=Unique("product"))
def index(product):
    return product


def customer_of(order):
    THREADS.append(threading.current_thread())
    return 100 // order


@task(limits=Limit(1, per=customer_of, name="orders", fifo=True))
def book(order):
    return order


def hourly(call, name="hourly", **options):
    return schedules.set(name, every(hours=1, **options), call)


def take(at, execute=here):
    """One tick of a worker."""
    return tick.tick(
        execute, "default", backend_of(add).settings, at, tick.due_schedules(execute, "default", at, limit=100)
    )


def make_due(seconds=1):
    Schedule.objects.update(next_slot=ago(seconds), due_at=ago(seconds))


def a_scheduler(run_aside=lambda *calls: None):
    service = Scheduler(backend_of(add), backend_of(add).settings, run_aside)
    service._file = tick.next_due_time(sql.on("default"), "default")[2]
    return service


# -------------------------------------------------------------------------------------------------------- unique tasks


@pytest.mark.parametrize("is_committed", [True, False])
@pytest.mark.parametrize("had_a_task", [True, False])
def test_a_slot_stays_due_while_an_open_transaction_enqueues_its_unique_task(sessions, is_committed, had_a_task):
    [worker] = sessions(1)
    if had_a_task:
        cancel(index.enqueue(7))
    at = hourly(index.bind(7)).next_slot
    hourly(index.bind(8), "another product")
    hourly(add.bind(1), "not unique")
    with transaction.atomic():
        index.enqueue(7)
        assert len(worker.start(lambda execute: take(at, execute)).result(TIMEOUT)) == 2
        assert schedules.get("hourly").next_slot == at
        transaction.set_rollback(not is_committed)
    assert len(take(at, worker.execute)) == (not is_committed)
    assert schedules.get("hourly").next_slot == at + HOUR
    [waiting] = Task.objects.pending().filter(payload__args=[7])
    assert index.enqueue(7).id == str(waiting.id)
    assert worker.execute("SHOW lock_timeout", None) == [("0",)]


@pytest.mark.parametrize(("started_ago", "tasks"), [(1, 1), (20, 2)], ids=["since the slot", "before the slot"])
def test_a_slot_adds_no_task_if_an_equal_one_has_started_since_it_was_due(frozen_clock, started_ago, tasks):
    hourly(index.bind(7))
    make_due(10)
    index.enqueue(7)
    run_one()
    Task.objects.update(started_at=ago(started_ago))
    take(tick.next_due_time(here, "default")[0])
    assert Task.objects.count() == tasks


def test_a_schedule_that_may_not_start_does_not_use_up_the_key_of_another(db):
    at = hourly(index.bind(7), "busy").next_slot
    Schedule.objects.update(last_task_id=add.enqueue(1).id)
    hourly(index.bind(7), "free")
    hourly(index.bind(7), "equal")
    busy_first = sorted(tick.due_schedules(here, "default", at, limit=10), key=lambda schedule: schedule.id)
    assert len(tick.tick(here, "default", backend_of(add).settings, at, busy_first)) == 1


def test_a_slot_that_finds_its_task_waiting_keeps_it_from_expiring(frozen_clock):
    index.using(expires=MINUTE).enqueue(7)
    assert take(hourly(index.bind(7)).next_slot) == []
    assert Task.objects.get().expires_at is None


def test_a_slot_stays_due_while_the_expiry_of_its_waiting_task_is_locked(sessions):
    [worker], at = sessions(1), hourly(index.bind(7)).next_slot
    index.using(expires=MINUTE).enqueue(7)
    with transaction.atomic():
        index.using(expires=HOUR).enqueue(7)
        assert worker.start(lambda execute: take(at, execute)).result(TIMEOUT) == []
        assert schedules.get("hourly").next_slot == at


def test_run_now_returns_the_unique_task_that_waits(db):
    hourly(index.bind(7))
    assert len({schedules.run_now("hourly") for _ in range(3)} | {index.enqueue(7).id}) == 1
    assert (Task.objects.count(), Slot.objects.count()) == (1, 1)


# ------------------------------------------------------------------------------------------------------------- overlap


@pytest.mark.parametrize("unfinished", [0, 1, 2], ids=["the slot", "first by hand", "second by hand"])
def test_a_slot_is_skipped_while_any_of_the_last_tasks_has_not_ended(db, unfinished):
    hourly(add.bind(1))
    make_due()
    [started] = take(tick.next_due_time(here, "default")[0])
    ids = [started.id, schedules.run_now("hourly"), schedules.run_now("hourly")]
    assert schedules.get("hourly").last_task_id == started.id
    last = ids.pop(unfinished)
    cancel(ids)
    at = schedules.get("hourly").next_slot
    assert take(at) == []
    cancel(last)
    assert len(take(at + HOUR)) == 1


# -------------------------------------------------------------------------------------------------------------- limits


@pytest.mark.parametrize(("order", "line"), [(4, "orders\t25\n"), (0, None)], ids=["", "per raises"])
def test_a_callable_per_is_called_off_the_control_loop(db, order, line):
    THREADS.clear()
    aside = []
    hourly(book.bind(order))
    make_due()
    service = a_scheduler(lambda *calls: aside.extend(calls))
    service.tick(here)
    service.tick(here)
    assert (THREADS, Task.objects.count(), service.is_waiting) == ([], 0, True)
    [compute] = aside
    compute()
    service.tick(here)
    assert (len(THREADS), Task.objects.get().line) == (1, line)


# ------------------------------------------------------------------------------------------ schedules that cannot move


def test_a_worker_pauses_while_an_open_transaction_has_changed_a_due_schedule(sessions):
    [worker], service = sessions(1), a_scheduler()
    hourly(add.bind(1))
    make_due()
    with transaction.atomic():
        hourly(add.bind(2))
        before = monotonic()
        service.tick(worker.execute)
        assert service.due_at >= before + scheduler.LOCKED_SECONDS
        assert not service.is_waiting
    service.tick(worker.execute)
    assert Task.objects.get().payload["args"] == [2]


def test_a_schedule_that_cannot_start_is_reported_as_late(frozen_clock, admin_client):
    schedule = hourly(add.bind(1))
    Schedule.objects.update(cron="0 * * * *", every_seconds=None, time_zone="Nowhere")
    make_due(600)
    now, *_ = tick.next_due_time(here, "default")
    assert take(now) == []
    assert schedules.get("hourly").due_at - now == 10 * MINUTE
    counts, [trouble] = statistics.count_schedules(here, "default"), statistics.find_schedule_problems(here, "default")
    assert (counts.active, counts.late, counts.late_seconds) == (0, 1, 600)
    assert (trouble.reason, statistics.diagnose_late_schedule(trouble, {"default"})) == ("late", "failed")
    assert statistics.read_schedule_overview(here, "default").next_slots == []
    page = admin_client.get(reverse("admin:dhara_schedule_change", args=[schedule.pk]))
    assert b"A worker could not start this schedule" in page.content


def test_a_schedule_that_could_not_start_is_tried_again_when_it_is_corrected(db):
    hourly(add.bind(1))
    Schedule.objects.update(options={"priority": 1000})
    make_due(600)
    assert take(tick.next_due_time(here, "default")[0]) == []
    hourly(add.bind(1))
    assert len(take(tick.next_due_time(here, "default")[0])) == 1


def test_a_schedule_stores_and_shows_when_its_tasks_expire(db, admin_client):
    schedule = hourly(add.using(expires=5 * MINUTE, metadata={"a": 1}).bind(1))
    assert set(schedule.options) == {"metadata"}
    assert define.decode_task_options(schedule.options) == {"expires": 300.0, "metadata": {"a": 1}}
    page = admin_client.get(reverse("admin:dhara_schedule_change", args=[schedule.pk])).content.decode()
    assert ("Expires after" in page, "dhara.options" in page) == (True, False)


# --------------------------------------------------------------------------------------------------- schedules in code


def report():
    """The function that each simulated release below declares with different options."""


@pytest.fixture
def release(db, monkeypatch):
    """A function that simulates the start of a worker whose code declares `report` with the given options."""

    def start(*others, **options):
        for name in ("_tasks", "_aliases"):
            monkeypatch.setattr(registry, name, {})
        registry._tasks.update({each.module_path: each for each in others})
        task(**{"schedule": every(hours=1, overlap="allow"), **options})(report)
        define.write_declared(here, "default")

    return start


OLD, NEW = {"name": "shop.old"}, {"name": "shop.new", "aliases": ["shop.old"]}


def names():
    return sorted(Schedule.objects.values_list("name", flat=True))


def test_one_schedule_that_cannot_be_stored_does_not_stop_the_others(release):
    good = replace(add, schedule=[every(hours=1, args=[1])])
    with pytest.raises(ScheduleError, match="255"):
        release(good, schedule=every(hours=1, name="x" * 250), **OLD)
    assert names() == [add.module_path]


def test_a_renamed_schedule_keeps_its_row(release):
    release(**OLD)
    schedules.pause("shop.old")
    before = schedules.get("shop.old")
    release(**NEW)
    [after] = Schedule.objects.all()
    assert (after.name, after.function) == ("shop.new", "shop.new")
    assert (after.id, after.next_slot, after.paused_at) == (before.id, before.next_slot, before.paused_at)


@pytest.mark.parametrize("has_the_old_worker_taken_it", [False, True])
def test_a_slot_runs_once_after_a_worker_of_the_old_release_has_restarted(release, has_the_old_worker_taken_it):
    release(**OLD)
    release(**NEW)
    new_code = registry._tasks, registry._aliases
    release(**OLD)
    assert names() == ["shop.new", "shop.old"]
    make_due()
    if has_the_old_worker_taken_it:
        a_scheduler().tick(here)
        assert Task.objects.count() == 1
    registry._tasks, registry._aliases = new_code
    service = a_scheduler()
    for _ in range(3):
        service.tick(here)
    assert (names(), Task.objects.count(), Slot.objects.count()) == (["shop.new"], 1, 1)
    assert schedules.get("shop.new").last_task_id == Task.objects.get().id


def test_no_slot_is_taken_while_the_former_row_is_locked(release, sessions):
    release(**NEW)
    new_code = registry._tasks, registry._aliases
    release(**OLD)
    registry._tasks, registry._aliases = new_code
    make_due()
    [old_worker] = sessions(1)
    old_worker.begin()
    old_worker.execute("SELECT FROM dhara_schedule WHERE name = 'shop.old' FOR NO KEY UPDATE", None)
    now, *_ = tick.next_due_time(here, "default")
    assert renames.exclude_renamed(here, "default", tick.due_schedules(here, "default", now, limit=10)) == []
    assert names() == ["shop.new", "shop.old"]
    old_worker.end()


def test_a_former_row_is_not_merged_if_a_slot_was_taken_during_the_statement(release, sessions):
    """The merge could not see that slot, and the current row would take it again."""
    release(**NEW)
    release(**OLD)
    keeper, worker = sessions(2)
    worker.holds = True
    given = {"id": schedules.get("shop.old").id, "backend": "default", "name": "shop.new"}
    with keeper.gate():
        merge = worker.start(lambda execute: execute(renames._MERGE, given))
        until(lambda: keeper.execute("SELECT pg_blocking_pids(%(pid)s)", {"pid": worker.pid})[0][0])
        assert "shop.old" in [started.function for started in take(schedules.get("shop.old").next_slot)]
    assert (merge.result(TIMEOUT), names()) == ([], ["shop.new", "shop.old"])


def test_a_merge_leaves_no_history_behind_if_the_former_row_is_run_by_hand_during_the_statement(release, sessions):
    release(**NEW)
    new_code = registry._tasks, registry._aliases
    release(**OLD)
    registry._tasks, registry._aliases = new_code
    keeper, worker = sessions(2)
    worker.planted = [(renames._MERGE, held(renames._MERGE))]
    with keeper.gate():
        merge = worker.start(renames.apply_renames, "default")
        assert not wait(merge, worker, keeper)
        assert schedules.run_now("shop.old")
    assert (merge.result(TIMEOUT), names()) == ({"shop.new"}, ["shop.new"])
    assert not Slot.objects.exclude(schedule_id=schedules.get("shop.new").id).exists()


DELETIONS = {
    "removed": lambda execute, row: change.remove(execute, row.id),
    "no longer declared": lambda execute, row: define.write_declared(execute, "default"),
    "replaced by the code": lambda execute, row: owners.delete_conflicting_api_schedules(
        execute, "default", [row.name]
    ),
}


@pytest.mark.parametrize("is_by_hand", [False, True])
@pytest.mark.parametrize("deletion", DELETIONS)
def test_a_slot_that_is_taken_while_its_schedule_is_deleted_is_deleted_too(release, sessions, deletion, is_by_hand):
    release(add, schedule=())
    row, (deleter, watcher) = hourly(add.bind(1), overlap="allow"), sessions(2)
    schedules.run_now("hourly")  # while this task is waiting, another run by hand does not update the schedule
    Schedule.objects.update(source="CODE" if deletion == "no longer declared" else "PROGRAM", by_api=True)
    with transaction.atomic():
        assert schedules.run_now("hourly") if is_by_hand else take(row.next_slot)
        deleted = deleter.start(DELETIONS[deletion], row)
        wait(deleted, deleter, watcher)
    deleted.result(TIMEOUT)
    assert (names(), Slot.objects.count()) == ([], 0)


def test_a_schedule_that_the_renamed_function_dropped_is_removed_if_an_old_worker_recreates_it(release):
    release(**NEW, schedule=())
    new_code = registry._tasks, registry._aliases
    release(**OLD)
    registry._tasks, registry._aliases = new_code
    make_due()
    a_scheduler().tick(here)
    assert (names(), Task.objects.count()) == ([], 0)


def test_an_idle_worker_keeps_a_restarted_old_one_from_running_a_paused_schedule(release):
    release(**NEW)
    schedules.pause("shop.new")
    new_code = registry._tasks, registry._aliases
    release(**OLD)
    registry._tasks, registry._aliases = new_code
    a_scheduler().tick(here)
    assert (names(), schedules.get("shop.new").paused_at is None) == (["shop.new"], False)


@pytest.mark.parametrize("has_the_new_one_run_since", [False, True])
def test_a_pause_of_the_former_row_is_kept_unless_it_was_paused_as_a_duplicate(release, has_the_new_one_run_since):
    release(**NEW)
    release(**OLD)
    Schedule.objects.filter(name="shop.old").update(paused_at=ago(60))
    Schedule.objects.filter(name="shop.new").update(last_slot=ago(30 if has_the_new_one_run_since else 90))
    release(**NEW)
    assert (Schedule.objects.get().paused_at is None) == has_the_new_one_run_since


def test_a_schedule_that_cannot_be_stored_does_not_fail_the_api_for_the_others(release):
    with pytest.raises(ScheduleError):
        release(schedule=[every(hours=1, name="x" * 250), every(hours=1, name="good")], **OLD)
    assert Api(a_secret()).delete("/schedules/shop.old good").status_code == 409


def test_run_now_starts_a_task_whose_limit_key_cannot_be_computed(db):
    hourly(book.bind(0))
    schedules.run_now("hourly")
    assert "ZeroDivisionError" in run_one(raise_errors=False).errors[0].exception_class_path
