"""Schedules: each slot runs once, and changing a schedule never starts a task."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from django.db import transaction

from django_dhara import Call, Unique, cancel, cron, every, schedules, task
from django_dhara.compat import InvalidTask
from django_dhara.database import sql
from django_dhara.errors import ArgumentsError, PayloadError, ScheduleError
from django_dhara.maintenance.scheduler import Scheduler
from django_dhara.models import Schedule, Slot, Task
from django_dhara.schedules import change, define, tick
from django_dhara.schedules.slots import MAX_MISSED_SLOTS
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.tasks import registry
from django_dhara.tasks.backends import backend_of
from django_dhara.testing import run_all
from tests.app.tasks import add, by_django
from tests.support.rows import WORKER, ago
from tests.support.schedules import a_schedule

HOUR = timedelta(hours=1)


def run(at, *, until_none=True):
    """Start the slots that are due at `at`, as workers do. Returns the slots that got a task."""
    execute, options = sql.on("default"), backend_of(add).settings
    started = []
    while due := tick.due_schedules(execute, "default", at, limit=1000):
        started += tick.tick(execute, "default", options, at, due)
        if not until_none:
            break
    slots = Slot.objects.filter(task_id__in=[task.id for task in started]).order_by("slot")
    return list(slots.values_list("slot", flat=True))


@pytest.fixture
def hourly(db):
    return partial(schedules.set, "hourly", every(hours=1))


def test_a_slot_starts_one_task(hourly):
    schedule = hourly(add.bind(1))
    assert run(datetime.now(UTC)) == []
    at = schedule.next_slot
    assert run(at) == [at]
    assert run(at) == []
    [row] = Task.objects.all()
    assert (row.function, row.payload, row.state) == (add.module_path, {"args": [1], "kwargs": {}}, "PENDING")
    assert schedules.get("hourly").next_slot == at + HOUR


@pytest.mark.quick
def test_two_workers_that_have_read_the_same_slot_start_one_task(hourly):
    """The second worker acts on what it read before the first one wrote."""
    at, execute = hourly(add.bind(1)).next_slot, sql.on("default")
    read = tick.due_schedules(execute, "default", at, limit=10)
    options = backend_of(add).settings
    assert len(tick.tick(execute, "default", options, at, read)) == 1
    assert tick.tick(execute, "default", options, at, read) == []
    assert Task.objects.count() == 1


def test_a_worker_that_writes_late_does_not_set_a_schedule_back(hourly):
    """The worker was frozen after it had read the schedule."""
    at, execute = hourly(add.bind(1)).next_slot, sql.on("default")
    read = tick.due_schedules(execute, "default", at, limit=10)
    run(at)
    run(at + HOUR)
    assert tick.tick(execute, "default", backend_of(add).settings, at, read) == []
    assert schedules.get("hourly").next_slot == at + 2 * HOUR


def test_a_resume_does_not_overwrite_a_concurrent_edit(hourly, monkeypatch):
    hourly(add.bind(1))
    schedules.pause("hourly")
    real = change._read

    def read(execute, id_):
        found = real(execute, id_)
        schedules.set("hourly", cron("0 0 1 1 *"), add.bind(1))
        return found

    monkeypatch.setattr(change, "_read", read)
    assert not schedules.resume("hourly")
    assert schedules.get("hourly").next_slot.month == 1


def test_a_slot_that_becomes_due_again_starts_no_second_task(hourly):
    """This happens if the server's clock is set back and the schedule is then edited."""
    at = hourly(add.bind(1)).next_slot
    assert run(at) == [at]
    Schedule.objects.update(next_slot=at, due_at=at)
    assert run(at) == []
    assert schedules.get("hourly").next_slot == at + HOUR


def test_a_task_uses_the_options_of_its_call_before_those_of_its_function(db):
    schedules.set("mail", every(hours=1), add.using(queue_name="mail", priority=7, metadata={"a": 1}).bind(1))
    schedules.set("django", every(hours=1), Call(by_django, (1,)))
    run(schedules.get("mail").next_slot)
    row = Task.objects.get(function=by_django.module_path)
    assert (row.queue, row.priority) == (by_django.queue_name, by_django.priority)
    row = Task.objects.get(function=add.module_path)
    assert (row.queue, row.priority, row.metadata["a"], row.max_attempts) == ("mail", 7, 1, 20)


# ------------------------------------------------------------------------------------------------- changing a schedule


def test_setting_an_identical_schedule_changes_nothing(hourly):
    before = hourly(add.bind(1))
    missed = before.next_slot - 3 * HOUR
    Schedule.objects.update(next_slot=missed, due_at=missed)
    after = hourly(add.bind(1))
    assert (after.revision, after.next_slot) == (before.revision, missed)


def test_changing_the_arguments_or_the_times_keeps_missed_slots(hourly):
    missed = hourly(add.bind(1)).next_slot - 3 * HOUR
    Schedule.objects.update(next_slot=missed, due_at=missed)
    assert hourly(add.bind(2)).next_slot == missed
    changed = schedules.set("hourly", every(hours=2), add.bind(2))
    assert changed.next_slot == missed


def test_a_worker_that_has_read_a_schedule_before_it_was_changed_starts_nothing(hourly):
    at, execute = hourly(add.bind(1)).next_slot, sql.on("default")
    read = tick.due_schedules(execute, "default", at, limit=10)
    hourly(add.bind(2))
    assert tick.tick(execute, "default", backend_of(add).settings, at, read) == []
    assert run(at) == [at]
    assert Task.objects.get().payload["args"] == [2]


@pytest.mark.quick
def test_pause_and_resume_start_nothing(hourly):
    at = hourly(add.bind(1)).next_slot
    assert schedules.pause("hourly")
    assert not schedules.pause("hourly")
    assert run(at + 5 * HOUR) == []
    missed = at - 9 * HOUR
    Schedule.objects.update(next_slot=missed, due_at=missed)
    assert schedules.resume("hourly")
    assert not schedules.resume("hourly")
    assert run(datetime.now(UTC)) == []
    assert schedules.get("hourly").next_slot == at


def test_a_removed_schedule_is_gone_with_its_history(hourly):
    run(hourly(add.bind(1)).next_slot)
    assert schedules.remove("hourly")
    assert not schedules.remove("hourly")
    assert not Slot.objects.exists()
    assert Task.objects.count() == 1


def test_run_now_leaves_the_slots_as_they_are(hourly):
    schedule = hourly(add.bind(1))
    schedules.pause("hourly")
    task_id = schedules.run_now("hourly")
    assert str(Task.objects.get().id) == task_id
    after = schedules.get("hourly")
    assert (after.next_slot, after.last_slot, str(after.last_task_id)) == (schedule.next_slot, None, task_id)
    assert Slot.objects.get().outcome == "BY_HAND"
    assert schedules.run_now("nobody") is None


@pytest.mark.parametrize("verb", ["set", "remove"])
def test_a_change_is_rolled_back_with_its_transaction(hourly, verb):
    hourly(add.bind(1))
    with transaction.atomic():
        hourly(add.bind(2)) if verb == "set" else schedules.remove("hourly")
        transaction.set_rollback(True)
    assert schedules.get("hourly").payload["args"] == [1]


# ------------------------------------------------------------------------------------------------- late and long runs


def missed_by(schedule, distance):
    since = schedule.next_slot - distance
    Schedule.objects.update(next_slot=since, due_at=since)
    return since


@pytest.mark.parametrize(
    ("missed", "count"), [("latest", 1), ("none", 0), (5, 5), ("all", 336)], ids=["latest", "none", "five", "all"]
)
def test_missed_decides_how_many_slots_run_after_two_weeks_without_a_worker(db, missed, count):
    schedule = schedules.set("hourly", every(hours=1, missed=missed), add.bind(1))
    missed_by(schedule, timedelta(days=14))
    now = schedule.next_slot - HOUR / 2
    slots = run(now)
    assert slots == [schedule.next_slot - number * HOUR for number in range(count, 0, -1)]
    assert schedules.get("hourly").next_slot == schedule.next_slot


def test_a_slot_is_skipped_while_the_last_task_has_not_ended(hourly):
    at = hourly(add.bind(1)).next_slot
    assert run(at) == [at]
    assert run(at + HOUR) == []
    assert run(at + 2 * HOUR) == []
    schedule = schedules.get("hourly")
    assert (schedule.skipped, schedule.last_slot) == (2, at)
    Task.objects.update(state="DEAD", finished_at=at)
    assert run(at + 3 * HOUR) == [at + 3 * HOUR]
    assert schedules.get("hourly").skipped == 0
    assert list(Slot.objects.order_by("slot").values_list("outcome", flat=True)) == [
        "STARTED", "SKIPPED", "SKIPPED", "STARTED",
    ]  # fmt: skip


@task(takes_context=True)
def look(context, a):
    LOOKED.append((context.slot, context.previous_slot, context.metadata))


LOOKED = []


def test_a_run_knows_its_slot_and_the_one_before(hourly):
    LOOKED.clear()
    at = hourly(look.using(metadata={"a": 1}).bind(1)).next_slot
    run(at)
    run(at + HOUR)  # skipped
    run_all()
    run(at + 2 * HOUR)
    run_all()
    look.enqueue(1)
    run_all()
    assert [(at, None, {"a": 1}), (at + 2 * HOUR, at, {"a": 1}), (None, None, {})] == LOOKED


@pytest.mark.parametrize(
    "columns",
    [
        {"cron": "soon", "every_seconds": None},
        {"options": {"priority": 1000}},
        {"options": [1]},
        {"cron": "0 * * * *", "every_seconds": None, "time_zone": "Nowhere"},
    ],
    ids=["cron", "priority", "options", "time zone"],
)
def test_a_schedule_that_cannot_be_read_does_not_stop_the_others(hourly, columns, caplog):
    """The invalid row simulates one that another program wrote."""
    at = hourly(add.bind(1)).next_slot
    broken = schedules.set("broken", every(hours=1), add.bind(1))
    Schedule.objects.filter(id=broken.id).update(**columns)
    assert run(at) == [at]
    assert Schedule.objects.get(id=broken.id).due_at > at
    assert "broken" in caplog.text


@task(unique=Unique("a"))
def once(a):
    return a


def test_a_slot_is_skipped_while_an_equal_unique_task_is_waiting(frozen_clock, hourly):
    waiting = once.enqueue(1)
    at = hourly(once.bind(1)).next_slot
    assert run(at) == []
    assert Slot.objects.get().outcome == "SKIPPED"
    cancel(waiting)
    assert run(at + HOUR) == [at + HOUR]
    assert once.enqueue(1).id == str(Task.objects.get(state="PENDING").id)


def test_a_slot_makes_an_equal_unique_task_due(frozen_clock, hourly):
    once.using(run_after=24 * HOUR).enqueue(1)
    assert run(hourly(once.bind(1)).next_slot) == []
    assert Task.objects.ready().count() == 1


@task(unique=Unique(until="ended"))
def alone():
    return None


def test_two_schedules_of_an_until_ended_task_start_only_one(db):
    at = schedules.set("one", every(hours=1), alone.bind()).next_slot
    schedules.set("two", every(hours=1), alone.bind())
    assert run(at) == [at]
    Task.objects.update(state="RUNNING", lease=1, worker_id=WORKER, lease_until=at)
    Schedule.objects.update(last_task_id=None)
    assert run(at + HOUR) == []


def test_old_slots_are_deleted_except_for_the_newest(hourly, monkeypatch):
    schedule = hourly(add.bind(1))
    long_ago = schedule.next_slot - timedelta(days=90)
    slots = [Slot(schedule_id=schedule.id, slot=long_ago + number * HOUR, outcome="STARTED") for number in range(150)]
    Slot.objects.bulk_create(slots)
    run(schedule.next_slot)
    assert Slot.objects.count() == tick.HISTORY_SLOTS + 1 + 1


# ------------------------------------------------------------------------------------------------------- from the code


def add_with(*given):
    return task(schedule=given)(add.func) if given else add


def write(monkeypatch, *given, known=(add.module_path,)):
    found = [add_with(*given)] if given else []
    monkeypatch.setattr(define.registry, "with_schedules", lambda backend: found)
    monkeypatch.setattr(define.registry, "imported", lambda backend: list(known))
    define.write_declared(sql.on("default"), "default")
    return dict(Schedule.objects.values_list("name", "next_slot"))


def test_the_last_process_to_start_decides_which_schedules_exist(db, monkeypatch):
    nightly, hourly = cron("0 3 * * *", name="nightly", args=[1]), every(hours=1, name="hourly", args=[1])
    assert {*write(monkeypatch, nightly, hourly)} == {f"{add.module_path} nightly", f"{add.module_path} hourly"}
    assert {*write(monkeypatch, nightly)} == {f"{add.module_path} nightly"}
    assert write(monkeypatch) == {}


def test_a_process_without_the_function_keeps_its_schedules(db, monkeypatch):
    before = write(monkeypatch, cron("0 3 * * *", args=[1]))
    assert write(monkeypatch, known=()) == before


@pytest.mark.quick
def test_a_deploy_starts_no_task_and_keeps_missed_slots(db, monkeypatch):
    rule = cron("0 3 * * *", args=[1])
    [(name, slot)] = write(monkeypatch, rule).items()
    missed = slot - timedelta(days=1)
    Schedule.objects.update(next_slot=missed, due_at=missed, paused_at=slot)
    assert write(monkeypatch, rule) == {name: missed}
    assert write(monkeypatch, cron("0 4 * * *", args=[1]))[name] > datetime.now(UTC)
    assert Schedule.objects.get().paused_at == slot
    assert not Task.objects.exists()


def test_schedules_set_at_run_time_are_kept_when_the_code_declares_none(hourly, monkeypatch):
    hourly(add.bind(1))
    assert {*write(monkeypatch)} == {"hourly"}


# ------------------------------------------------------------------------------------------------------------ mistakes


def test_set_takes_a_plain_line_and_logs_what_a_misleading_one_means(db, caplog):
    assert schedules.set("nights", "0 22-6 * * ?", add.bind(1)).cron == "0 22-23,0-6 * * *"
    assert schedules.set("hourly", HOUR, add.bind(1)).every_seconds == 3600
    assert schedules.set("odd", "*/90 * * * *", add.bind(1)).cron == "*/90 * * * *"
    [record] = [each for each in caplog.records if getattr(each, "dhara_event", "") == "schedule.misleading"]
    assert (record.levelname, record.dhara_schedule) == ("WARNING", "odd")
    assert "every(minutes=90)" in record.getMessage()


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda: schedules.set("a", None, add.bind(1)), ScheduleError, "created with cron"),
        (lambda: schedules.set("a", every(hours=1), add), ScheduleError, "bind"),
        (lambda: schedules.set("", every(hours=1), add.bind(1)), ScheduleError, "name of a schedule"),
        (lambda: schedules.set("a" * 256, every(hours=1), add.bind(1)), ScheduleError, "255"),
        (lambda: schedules.set("a", every(hours=1), add.bind()), ArgumentsError, "missing"),
        (lambda: schedules.set("a", every(hours=1), add.bind(object())), PayloadError, "object"),
        (lambda: schedules.set("a", every(hours=1, args=[1]), add.bind(1)), ScheduleError, "bind"),
        (lambda: schedules.set("a", every(hours=1), add.using(idempotency_key="k").bind(1)), ScheduleError, "key"),
        (lambda: schedules.set("a", every(hours=1), add.using(unique=Unique("a")).bind(1)), ScheduleError, "unique"),
        (
            lambda: schedules.set(f"{add.module_path} own", every(hours=1), add.bind(1)),
            ScheduleError,
            "source: code",
        ),
    ],
)
def test_an_invalid_schedule_is_refused(db, monkeypatch, call, error, words):
    write(monkeypatch, every(hours=1, name="own", args=[1]))
    with pytest.raises(error, match=words):
        call()
    assert Schedule.objects.count() == 1


def test_arguments_that_are_not_json_are_refused_when_the_schedule_is_declared():
    """Otherwise the error would only appear when a worker starts."""
    with pytest.raises(PayloadError):
        task(schedule=every(hours=1, args=[object()]))(add.func)


def test_several_schedules_of_a_function_need_names():
    with pytest.raises(InvalidTask, match="give each one a different name"):
        task(schedule=[every(hours=1, args=[1]), every(hours=2, args=[1])])(add.func)
    with pytest.raises(ArgumentsError):
        task(schedule=every(hours=1))(add.func)


def test_a_worker_leaves_the_slots_of_functions_that_it_lacks_to_others(hourly, monkeypatch):
    """A rolling deploy: half of the workers have the function."""
    now = datetime.now(UTC)
    hourly(add.bind(1))
    Schedule.objects.update(next_slot=now, due_at=now)
    backend, asked = backend_of(add), []
    with monkeypatch.context() as old:
        old.setattr(registry, "known", lambda path: None)
        old.setattr(registry, "with_schedules", lambda backend: [])
        service = Scheduler(backend, backend.settings, lambda *calls: asked.extend(calls))
        for _ in range(3):
            service.tick(sql.on("default"))
    assert not Task.objects.exists()
    assert len(asked) == 1  # it looks for the function in a module that is not imported yet
    Scheduler(backend, backend.settings, lambda *calls: None).tick(sql.on("default"))
    assert Task.objects.filter(function=add.module_path).count() == 1


@pytest.fixture
def scheduler(db, monkeypatch):
    """A worker's scheduler, whose clock stands at 100."""
    monkeypatch.setattr("django_dhara.maintenance.scheduler.monotonic", lambda: 100.0)
    monkeypatch.setattr(registry, "with_schedules", lambda backend: [])
    return Scheduler(backend_of(add), backend_of(add).settings, lambda *calls: None)


@pytest.mark.parametrize("count", [1, 300])
def test_a_worker_pauses_and_may_exit_if_all_due_schedules_are_locked(sessions, scheduler, count):
    a_schedule(next_slot=ago(1), due_at=ago(1))
    columns, [other] = Schedule.objects.values().get(), sessions(1)
    del columns["id"]
    Schedule.objects.bulk_create(Schedule(**columns | {"name": str(number)}) for number in range(1, count))
    other.begin()
    other.execute("SELECT 1 FROM dhara_schedule FOR UPDATE", {})
    scheduler.tick(sql.on("default"))
    assert (scheduler.due_at, scheduler.is_waiting, Task.objects.count()) == (100.5, False, 0)


def test_a_worker_moves_the_future_slots_that_were_planned_in_another_time_zone(db, settings):
    settings.TIME_ZONE = "UTC"
    for name, tz in ("local", None), ("fixed", "UTC"), ("missed", None), ("imported", None):
        schedules.set(name, cron("0 3 1 1 *", tz=tz), add.bind(1))
    missed = datetime(2026, 1, 1, 3, tzinfo=UTC)
    Schedule.objects.filter(name="missed").update(next_slot=missed, due_at=missed)
    Schedule.objects.exclude(name="imported").update(last_slot=missed - HOUR)
    settings.TIME_ZONE = "Asia/Tokyo"
    Scheduler(backend_of(add), backend_of(add).settings, lambda *calls: None)._save_declared_schedules(
        sql.on("default")
    )
    rows = Schedule.objects.exclude(source="CODE").order_by("id")
    assert [(row.next_slot.hour, row.due_at.hour) for row in rows] == [(18, 18), (3, 3), (3, 3), (3, 3)]
    assert not Task.objects.exists()


def missed_levels():
    attention = overview_data.overview("default", None, RANGES["1h"]).attention
    return [item.level for item in attention if item.kind == "schedule_missed"]


@pytest.mark.parametrize(
    ("missed", "dropped", "levels"), [("none", 3, ["warning"]), ("latest", 2, []), (2, 1, ["warning"]), ("all", 0, [])]
)
def test_dropped_slots_are_recorded_and_need_attention_unless_made_up_for(
    admin_client, caplog, missed, dropped, levels
):
    schedule = schedules.set("hourly", every(hours=1, missed=missed), add.bind(1))
    run(schedule.next_slot + 2.5 * HOUR)
    assert [slot.is_missed for slot in Slot.objects.order_by("slot")] == [True] * dropped + [False] * (3 - dropped)
    assert caplog.text.count("no worker started them in time") == bool(dropped)
    assert admin_client.get(f"/admin/dhara/schedule/{schedule.id}/change/").text.count("Missed: no worker") == dropped
    assert missed_levels() == levels


def test_a_long_gap_is_recorded_in_part_and_needs_attention_until_the_next_run(db):
    at = schedules.set("hourly", every(hours=1, missed="none"), add.bind(1)).next_slot
    run(at + 99.5 * HOUR)
    assert (Slot.objects.count(), missed_levels()) == (MAX_MISSED_SLOTS, ["warning"])
    assert (len(run(at + 100 * HOUR)), missed_levels()) == (1, [])


def test_each_schedule_logs_its_gap_and_a_skipped_slot_does_not_make_up_for_it(db, caplog):
    for name in "ab":
        at = schedules.set(name, every(hours=1, missed="none"), add.bind(1)).next_slot
    run(at)
    run(at + 1.5 * HOUR)
    assert (len(run(at + 2 * HOUR)), missed_levels()) == (0, ["warning"])
    assert caplog.text.count("no worker started them in time") == 2
