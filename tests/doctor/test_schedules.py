"""The doctor's checks of schedules and topics, each tested on its own database."""

import pytest

from tests.support.doctor import worker

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql, pytest.mark.usefixtures("frozen_patient")]

__all__ = ["worker"]


@pytest.fixture
def schedule(patient):
    """Create a schedule that was due `due` seconds ago."""

    def make(due=0.0, function="tests.app.tasks.add", name="report", **columns):
        values = {"backend": "default", "name": name, "source": "PROGRAM", "function": function, **columns}
        patient.database.rows(
            f"INSERT INTO dhara_schedule ({', '.join(values)}, payload, options, every_seconds, next_slot, due_at)"
            f" VALUES ({', '.join(['%s'] * len(values))}, %s, '{{}}', 60, now(), now() - %s * interval '1 s')",
            *values.values(), '{"args": [1], "kwargs": {}}', due,
        )  # fmt: skip

    return make


def test_reports_a_late_schedule_without_workers(patient, schedule):
    schedule(due=50)
    assert patient.is_well()
    schedule(due=100, name="other")
    finding = patient.has("dhara.D090")
    assert finding.what == "Schedule other is late. No worker is alive: start one. This has lasted 1 min 40 s."
    assert finding.do == "manage.py dhara_worker --backend default"


def test_reports_a_late_schedule_with_an_unknown_function(patient, schedule, worker):
    worker()
    schedule(due=100, function="shop.tasks.gone")
    unknown, finding = patient.findings()
    assert (unknown.id, finding.id) == ("dhara.D080", "dhara.D091")
    assert "django_dhara.schedules.remove('report', backend='default')" in finding.do


def test_reports_a_late_schedule_that_no_worker_takes(patient, schedule, worker):
    worker()
    schedule(due=100)
    schedule(due=100, name="second")
    assert patient.has("dhara.D092").what.startswith("2 schedules of tests.app.tasks.add are late, such as report.")


def test_reports_a_schedule_that_skips_its_slots(patient, schedule):
    schedule(skipped=3)
    assert patient.has("dhara.D093").what.startswith("Schedule report skipped 3 slots in a row")


def test_reports_a_schedule_whose_last_task_is_dead(patient, schedule):
    task = patient.database.add("add")
    patient.does(f"UPDATE dhara_task SET state = 'DEAD', finished_at = now(), lease = 1 WHERE id = '{task}'")
    schedule(last_task_id=task)
    assert patient.has("dhara.D094").what.startswith("The last tasks of schedule report are dead.")


def test_reports_a_topic_without_subscribers(patient):
    patient.does(
        "INSERT INTO dhara_event (id, backend, topic, published_at, kept_until, tasks)"
        " VALUES (gen_random_uuid(), 'default', 'order.lost', now(), now(), '{}')"
    )
    finding = patient.has("dhara.D095")
    assert (finding.what, finding.do) == (
        "Topic order.lost has no subscribers. Add one, or stop publishing to it.",
        "Subscribe a function with @on('order.lost'), or stop publishing.",
    )


def test_reports_only_the_migration_if_the_schedule_tables_are_missing(patient):
    patient.does("DROP TABLE dhara_schedule, dhara_slot, dhara_event")
    patient.does("DELETE FROM django_migrations WHERE name LIKE '0007%'")
    assert "0007" in patient.has("dhara.D030").what


def test_reports_a_schedule_that_a_worker_could_not_start(patient, schedule, worker):
    worker()
    schedule(due=-3600)
    patient.does("UPDATE dhara_schedule SET next_slot = now() - interval '2 hours'")
    assert "schedule.broken" in patient.has("dhara.D096").do


def test_reports_a_schedule_whose_row_was_deleted(patient, schedule):
    task = patient.database.add("add", 1)
    schedule(last_task_id=task, changed_at="2020-01-01")
    patient.does(
        "UPDATE dhara_task SET state = 'DEAD', finished_at = now(), lease = 1",
        "INSERT INTO dhara_attempt (task_id, lease, number, worker_id, started_at, ended, error_class, message)"
        " SELECT id, 1, 1, id, now(), 'FAILED', 'Discard', 'An argument of this task is unavailable.' FROM dhara_task",
    )
    assert patient.has("dhara.D097").do.startswith("Change the schedule's arguments, or delete it.")
