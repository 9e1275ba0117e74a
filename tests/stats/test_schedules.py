"""How the overview, the doctor and dhara_top report problems with schedules and topics, and when they stop."""

from uuid import uuid4

import pytest
from django.db import connection

from django_dhara import publish
from django_dhara.database import sql
from django_dhara.humanize import strip_isolates
from django_dhara.management import overview_text
from django_dhara.models import Event, Schedule, Slot, Task
from django_dhara.stats import overview_data, schedules
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.schedules import read_schedule_overview
from tests.support.rows import a_task, ago, ahead
from tests.support.schedules import a_schedule
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("frozen_clock")]


def a_run(schedule, slot, state):
    """A slot of the schedule, with its task."""
    task = a_task(state)
    Slot.objects.create(schedule_id=schedule.id, slot=ago(slot), outcome="STARTED", task_id=task.id)
    Schedule.objects.filter(id=schedule.id).update(last_task_id=task.id)


def told():
    """Returns the overview's messages about schedules and topics, by kind."""
    items = overview_data.overview("default", "default", RANGES["5m"]).attention
    return {each.kind: strip_isolates(each.sentence) for each in items if each.kind.startswith(("schedule", "unheard"))}


@pytest.mark.parametrize(
    ("columns", "has_worker", "remedy"),
    [
        ({}, False, "No worker is alive: start one."),
        ({}, True, "Workers are running. Check their logs to see whether they have tests.app.tasks.add."),
        (
            {"function": "shop.tasks.gone"},
            True,
            "shop.tasks.gone does not exist in this code: deploy it, or remove the schedule.",
        ),
    ],
)
def test_a_late_schedule_is_reported_with_its_cause(db, columns, has_worker, remedy):
    if has_worker:
        worker_row()
    a_schedule(due_at=ago(55), **columns)
    assert told() == {}
    Schedule.objects.update(due_at=ago(65))
    assert told() == {"schedule_late": f"Schedule report is late. {remedy}"}
    Schedule.objects.update(paused_at=ago(1))
    assert told() == {}


def test_late_schedules_of_one_function_are_reported_together(db):
    for number in range(3):
        a_schedule(f"report-{number}", due_at=ago(100 + number))
    assert told()["schedule_late"].startswith("3 schedules of tests.app.tasks.add are late, such as report-0. ")


def test_repeatedly_skipped_slots_are_reported(db):
    a_schedule(skipped=2)
    assert told() == {}
    Schedule.objects.update(skipped=3)
    assert told()["schedule_skipping"].startswith("Schedule report skipped 3 slots in a row")
    Schedule.objects.update(paused_at=ago(1))
    assert told() == {}


@pytest.mark.parametrize(
    ("states", "is_told"),
    [(["DEAD"], True), (["DEAD", "DEAD"], True), (["COMPLETED", "DEAD"], False), (["DEAD", "COMPLETED"], False)],
)
def test_a_schedule_is_reported_when_its_last_tasks_are_dead(db, states, is_told):
    schedule = a_schedule()
    for number, state in enumerate(states):
        a_run(schedule, 1000 - number, state)
    assert ("schedule_dead" in told()) == is_told
    Task.objects.update(error_fingerprint="resolved:f00")
    assert "schedule_dead" not in told()


def test_a_topic_without_subscribers_is_reported_for_a_day(db):
    publish("order.lost", order=1)
    assert told()["unheard"].startswith("Topic order.lost has no subscribers. ")
    Event.objects.update(published_at=ago(90_000))
    assert told() == {}


def test_a_topic_with_subscribers_is_not_reported(db, monkeypatch):
    publish("order.lost", order=1)
    monkeypatch.setattr(schedules.topics, "names", lambda: ["order.lost"])
    assert told() == {}
    monkeypatch.setattr(schedules.topics, "names", list)
    Event.objects.create(topic="order.lost", backend="default", kept_until=ahead(9), tasks={"a.b": str(uuid4())})
    assert told() == {}


def lines():
    found = overview_data.overview("default", "default", RANGES["5m"])
    return [
        line.text
        for line in overview_text.format_overview(found, "title", width=200)
        if "Schedules" in line.text or "Schedule " in line.text
    ]


def test_the_next_slots_are_one_line_if_there_are_schedules(db):
    assert lines() == []
    a_schedule("sooner", due_at=ahead(629))
    a_schedule("later", due_at=ahead(7229))
    a_schedule("paused", paused_at=ago(1))
    assert lines() == ["Schedules 3 (1 paused)  Next sooner 10 min, later 2 h"]
    a_schedule("sooner", due_at=ago(121))
    assert lines() == ["Schedules 3 (1 late, 1 paused)  Next later 2 h", "! Schedule sooner is late. " + NO_WORKER]


NO_WORKER = "No worker is alive: start one. (2 min)"


def touched(statement):
    """Returns the number of database pages that a statement reads."""
    given = {"backend": "default", "name": None}
    [[[found]]] = sql.on("default")(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", given)
    return found["Plan"]["Shared Hit Blocks"] + found["Plan"]["Shared Read Blocks"]


def test_ten_thousand_schedules_are_counted_in_one_table_scan(db):
    columns = "backend, source, function, payload, options, every_seconds, next_slot, due_at"
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE dhara_task, dhara_schedule CASCADE")  # also clears dead rows left by other tests
        a_schedule()
        cursor.execute(
            f"INSERT INTO dhara_schedule (name, last_task_id, {columns})"
            f" SELECT 'copy ' || n, gen_random_uuid(), {columns} FROM dhara_schedule, generate_series(1, 10000) AS n"
        )
    assert read_schedule_overview(sql.on("default"), None).schedules.active == 10_001
    assert touched(schedules._SCHEDULES) < 1000
    assert touched(schedules._SCHEDULE_PROBLEMS) < 50_000  # looks up each schedule's last task


def test_topics_are_found_without_reading_their_events(db):
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO dhara_event (id, backend, topic, published_at, kept_until, tasks) SELECT gen_random_uuid(),"
            " 'default', 'topic ' || n % 20, now() - n * interval '1 ms', now(), '{}' FROM generate_series(1, 20000) n"
        )
        cursor.execute("ANALYZE dhara_event")
    assert len(schedules.read_topic_activity(sql.on("default"), "default")) == 20
    assert touched(schedules._PUBLISHED) < 300
