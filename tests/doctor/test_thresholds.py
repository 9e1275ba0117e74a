"""The doctor, the overview, the health check and the metrics agree just below and just above each threshold."""

import re
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest
from django.db.models.functions import Now, TruncMinute

from django_dhara import doctor, pause
from django_dhara.database import sql
from django_dhara.health import checks
from django_dhara.limits.rules import declare, limits_in_code
from django_dhara.metrics.queue import Scrape
from django_dhara.models import CollectedCall, Minute, Task
from django_dhara.operate import fleet
from django_dhara.stats import held_problems, overview_data, rules, schedules
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.current import HELD_SECONDS, LOST_SECONDS
from django_dhara.tasks.backends import backend_of
from tests.app.collecting import reindex
from tests.app.limited import render
from tests.app.tasks import add
from tests.support.rows import a_task, ago, ahead
from tests.support.schedules import a_schedule
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]

execute = sql.on("default")


@pytest.fixture(params=[-1, 1], ids=["below", "above"])
def offset(frozen_clock, request, commits):
    """The distance from the threshold. The clock is frozen, so that a slow test does not cross it."""
    return request.param


def doctor_finds(id_):
    ids = {finding.id for finding in doctor.examine([backend_of(add)])}
    assert not ids & {"dhara.D001", "dhara.D002"}
    return f"dhara.{id_}" in ids


def overview_shows(kind):
    return kind in {item.kind for item in overview_data.overview("default", "default", RANGES["5m"]).attention}


def health_fails(name):
    results = checks.run_health_checks(sql.on, [backend_of(add)], checks.WorkerFilter())
    [result] = [result for result in results if result.name == name]
    return not result.is_good


def gauge(name, **labels):
    [family] = [family for family in Scrape([backend_of(add)]).families() if family.name == name]
    [sample] = [sample for sample in family.samples if labels.items() <= sample.labels.items()]
    return sample.value


@pytest.mark.parametrize(
    ("worker", "seconds", "id_", "kind"),
    [
        ({"stopped_at": Now()}, rules.UNSERVED_SECONDS, "D070", "no_workers"),
        ({"queues": ["mail"]}, rules.UNSERVED_SECONDS, "D081", "unserved"),
        ({}, rules.BEHIND_SECONDS, "D083", "behind"),
    ],
)
def test_a_ready_task_has_waited_too_long(offset, worker, seconds, id_, kind):
    worker_row(**worker)
    a_task(run_at=ago(seconds + offset))
    assert doctor_finds(id_) == overview_shows(kind) == (offset > 0)
    assert gauge("dhara_queue_oldest_ready_seconds") == seconds + offset


def test_collected_values_are_overdue(offset):
    reindex.collect(1, [1])
    CollectedCall.objects.update(due_at=ago(rules.BEHIND_SECONDS + offset))
    assert doctor_finds("D099") == overview_shows("collected_overdue") == (offset > 0)


def test_a_paused_queue_is_a_warning_once_a_task_is_due(offset):
    pause("default")
    a_task(run_at=ago(offset))
    [item] = overview_data.overview("default", "default", RANGES["5m"]).attention
    assert doctor_finds("D082") == (item.level == "warning") == (offset > 0)
    assert gauge("dhara_queue_paused") == 1


@pytest.mark.parametrize(
    ("queues", "seconds", "id_", "kind"),
    [
        (["mail"], held_problems.UNCLAIMED_SECONDS, "D100", "held_unserved"),
        ([], held_problems.LONG_WAIT_SECONDS, "D102", "line_behind"),
    ],
)
def test_a_held_task_has_waited_too_long(offset, queues, seconds, id_, kind):
    declare(execute, "default", limits_in_code("default"), [worker_row(queues=queues).pk])
    render.enqueue()
    Task.objects.update(run_at=ago(seconds + offset))
    assert doctor_finds(id_) == overview_shows(kind) == (offset > 0)
    assert gauge("dhara_line_oldest_seconds") == seconds + offset


@pytest.mark.parametrize(("seconds", "below", "above"), [(30, "alive", "late"), (fleet.LOST_SECONDS, "late", "lost")])
def test_a_silent_worker_is_late_and_then_lost(offset, seconds, below, above):
    worker_row(lease_seconds=30, heartbeat_at=ago(seconds + offset))
    status = above if offset > 0 else below
    assert doctor_finds("D071") == overview_shows(status) == health_fails("worker") == (status != "alive")
    assert gauge("dhara_workers", status=status) == 1
    assert fleet.workers("default").get().status == status.upper()


def test_a_lost_worker_is_forgotten(offset):
    worker_row(heartbeat_at=ago(LOST_SECONDS + offset))
    assert doctor_finds("D071") == overview_shows("lost") == gauge("dhara_workers", status="lost") == (offset < 0)


def test_a_lease_is_overdue(offset):
    a_task("RUNNING", lease_until=ago(rules.overdue_seconds(backend_of(add).settings) + offset))
    assert doctor_finds("D086") == health_fails("reaper") == overview_shows("not_rescued") == (offset > 0)


def test_a_schedule_is_late(offset):
    a_schedule(due_at=ago(schedules.SLOT_LATE_SECONDS + offset))
    assert doctor_finds("D090") == overview_shows("schedule_late") == (offset > 0)
    assert gauge("dhara_schedules", status="late") == (offset > 0)


def test_a_schedule_keeps_skipping(offset):
    a_schedule(skipped=schedules.SKIPPED_SLOTS + offset)
    assert doctor_finds("D093") == overview_shows("schedule_skipping") == (offset > 0)
    assert gauge("dhara_schedule_skipped_slots") == schedules.SKIPPED_SLOTS + offset


@pytest.mark.parametrize("outcome", ["failed", "lost"])
def test_a_function_is_failing(offset, outcome):
    runs = {"backend": "default", "queue": "default", "function": add.module_path, outcome: rules.FAILED_RUNS + offset}
    Minute.objects.create(minute=TruncMinute(Now()), worker_id=uuid4(), **runs)
    assert doctor_finds("D088") == overview_shows("failing") == (offset > 0)


def test_a_snapshot_is_old(frozen_clock, offset, sessions):
    [session] = sessions(1)
    session.connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    [[started_at]] = session.connection.execute("SELECT pg_catalog.now()")
    frozen_clock.move_to(started_at + timedelta(seconds=HELD_SECONDS + offset))
    assert doctor_finds("D060") == overview_shows("snapshot") == (offset > 0)
    assert gauge("dhara_oldest_snapshot_seconds") == HELD_SECONDS + offset


@pytest.mark.parametrize(
    ("metric", "seconds"),
    [
        ("dhara_queue_oldest_ready_seconds", rules.BEHIND_SECONDS),
        ("dhara_line_oldest_seconds", held_problems.LONG_WAIT_SECONDS),
        ("dhara_schedule_late_seconds", schedules.SLOT_LATE_SECONDS),
        ("dhara_oldest_snapshot_seconds", HELD_SECONDS),
    ],
)
def test_no_alert_about_an_age_fires_before_the_doctor_reports_it(metric, seconds):
    alerts = (Path(__file__).parents[2] / "deploy/prometheus/dhara.rules.yml").read_text(encoding="utf-8")
    [threshold] = re.findall(rf"\({metric}\) > (\d+)", alerts)
    assert int(threshold) >= seconds


def test_a_task_keeps_failing(offset):
    a_task(failures=5 + offset, run_at=ahead(60), error_class="builtins.KeyError")
    assert doctor_finds("D098") == overview_shows("keeps_failing") == (offset > 0)
