"""Under an old snapshot, the statements that use a survey still tell the truth.

The test's own transaction keeps the dead rows, as an old snapshot would.
"""

from time import time
from uuid import uuid4

import pytest
from django.core.management import load_command_class
from django.db import connections

from django_dhara import lifecycle
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.lifecycle import ClaimSettings
from django_dhara.maintenance import surveyor
from django_dhara.maintenance.reaper import Reaper
from django_dhara.models import ReaperContact, Survey, Task, Worker
from django_dhara.states import State
from django_dhara.stats import current, survey
from django_dhara.worker.runs import Demand
from tests.support.plans import aging_sql, run
from tests.support.privileges import without_privileges
from tests.support.rows import OTHER_WORKER, WORKER, a_task, ago, ahead, fresh

pytestmark = [pytest.mark.django_db, pytest.mark.postgresql]


@pytest.fixture(autouse=True)
def _any_number_of_dead_rows(monkeypatch):
    monkeypatch.setattr(survey, "MIN_DEAD_ROWS", 0)
    a_worker(WORKER)


def execute(statement, parameters):
    return sql.on("default")(statement, parameters)


def a_worker(id_, **columns):
    usual = {"backend": "default", "name": "w", "host": "h", "pid": 1, "version": "1", "concurrency": 10}
    return Worker.objects.create(id=id_, lease_seconds=600, **usual, **columns)


def make_survey():
    survey.store(execute, survey.scan(execute, survey.read(execute))[0], 600)
    return survey.read(execute)


def build_services():
    """Return the services that the command gives to a worker."""
    command = load_command_class("django_dhara", "dhara_worker")
    options = vars(command.create_parser("", "dhara_worker").parse_args([]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connections["default"], "in_atomic_block", False)
        worker = command._build_worker(options)
    worker._waker.close()
    return worker.services


def count_overdue():
    options = current.options_of("default", "default")["default"]
    return current.count_overdue_leases(sql.on("default"), "default", options)[0]


def read_facts(backend):
    counts, queues = current.count_by_status("default", backend), current.waiting("default", backend)
    running = {worker.id: worker.running for worker in current.workers("default", backend)}
    return counts, queues, running, count_overdue()


@pytest.mark.parametrize("backend", [None, "default"])
def test_the_facts_are_the_same_with_a_survey(backend):
    a_task(State.COMPLETED, queue="empty at the scan")
    for columns in ({"run_at": ago(7200)}, {"priority": 5}, {"backend": "other"}, {"queue": "q", "run_at": ahead(600)}):
        a_task(**columns)
    a_task(State.RUNNING, lease_until=ago(3600))
    make_survey()
    a_task(queue="empty at the scan", run_at=ago(30)), a_task(queue="q"), a_task(State.RUNNING, lease_until=ahead(600))
    survey.store_report(execute, WORKER, 2, [], 600)
    surveyed = read_facts(backend)
    Survey.objects.all().delete()
    assert surveyed == read_facts(backend)
    assert surveyed[0][:3] == (4 if backend else 5, 1, 2)
    assert surveyed[3] == 1


@pytest.mark.parametrize("burst", [1000, 10_000])
def test_the_dead_entries_before_a_workers_position_are_not_read_unless_a_first_task_still_waits(burst):
    run("TRUNCATE dhara_task CASCADE")  # earlier tests have left pages in the index
    first, last = a_task(run_at=ago(7200)), a_task(run_at=ago(5))
    make_survey()
    run(aging_sql(burst))
    position = {"backend": "default", "queue": "default", "priority": 0, "run_at": fresh(last).run_at.isoformat()}
    survey.store_report(execute, WORKER, 0, [position], 600)
    assert current.waiting("default", None)[0].ready == 2
    first.delete()
    pages = "SELECT pg_stat_get_xact_blocks_fetched('dhara_task_ready'::regclass)"
    [(before,)] = run(pages)
    assert current.waiting("default", None)[0].ready == 1
    assert run(pages)[0][0] - before < 16


def test_the_next_scan_finds_a_new_lane_and_keeps_an_empty_one():
    first = a_task(queue="old")
    make_survey()
    first.delete(), a_task(queue="new")
    assert current.waiting("default", None) == []
    make_survey()
    a_task(queue="old")
    assert [backlog.queue for backlog in current.waiting("default", None)] == ["new", "old"]


@pytest.mark.parametrize(
    "end",
    [
        lambda patch: Survey.objects.update(stored_at=ago(1801)),
        lambda patch: Survey.objects.update(stored_at=ahead(600)),
        lambda patch: Worker.objects.update(heartbeat_at=ago(601)),
        lambda patch: Worker.objects.update(stopped_at=ago(0)),
        lambda patch: survey.store(execute, survey.scan(execute, None)[0], 0),
        lambda patch: patch.setattr(survey, "MIN_DEAD_ROWS", 10**12),
    ],
    ids=["outdated", "clock set back", "silent workers", "no workers", "quick scan", "vacuumed"],
)
def test_a_survey_is_not_used_once_it_is_unneeded_or_unreliable(monkeypatch, end):
    assert make_survey()
    end(monkeypatch)
    assert survey.read(execute) is None


def test_a_survey_is_not_used_without_privileges_on_its_table():
    assert make_survey()
    with without_privileges("dhara_survey"):
        assert survey.read(execute) is None


@pytest.fixture
def sweep(monkeypatch):
    """Runs a reaper that has just found nothing, and uses the current survey."""
    monkeypatch.setattr(surveyor, "take_turn", lambda *args: False)
    options = task_backends["default"].settings
    keeper = surveyor.Surveyor(options)
    reaper = Reaper("default", "default", options, surveyor=keeper)
    reaper._clear_at = time()

    def without_start_of_server(statement, parameters):
        return execute(statement.replace("pg_postmaster_start_time()", "to_timestamp(0)"), parameters)

    def sweep():
        ReaperContact.objects.update_or_create(backend="default", defaults={"seen_at": ago(0), "grace_until": ago(1)})
        keeper.tick(execute)
        assert keeper.survey
        reaper._sweep_at = 0
        reaper.tick(without_start_of_server)

    sweep.reaper = reaper
    return sweep


@pytest.mark.parametrize("columns", [{"heartbeat_at": ago(601)}, {"stopped_at": ago(1)}], ids=["silent", "stopped"])
def test_the_tasks_of_a_dead_worker_are_rescued_without_waiting_for_a_scan(sweep, columns):
    make_survey()
    a_worker(OTHER_WORKER, **columns)
    task = a_task(State.RUNNING, worker_id=OTHER_WORKER, lease_until=ago(1))
    sweep()
    assert fresh(task).state == State.PENDING


def test_a_task_whose_worker_has_no_row_is_rescued_after_the_next_scan(sweep):
    make_survey()
    a_task(State.RUNNING, worker_id=uuid4(), lease_until=ago(1))
    sweep()
    assert Task.objects.running().exists()
    make_survey()
    sweep()
    assert not Task.objects.running().exists()


def test_a_dead_workers_task_is_rescued_after_its_lease_was_extended(sweep):
    make_survey()
    a_worker(OTHER_WORKER, heartbeat_at=ago(1300))
    task, sweep.reaper._clear_at = a_task(State.RUNNING, worker_id=OTHER_WORKER, lease_until=ago(1)), time() - 200
    sweep.reaper._extend_leases_until = 1e-9  # a shortage is just over
    sweep(), sweep()
    assert fresh(task).state == State.RUNNING
    Task.objects.update(lease_until=ago(1))
    sweep()
    assert fresh(task).state == State.PENDING


def test_the_leases_of_a_worker_that_has_died_since_the_survey_are_overdue():
    make_survey()
    a_worker(OTHER_WORKER, heartbeat_at=ago(1500))
    a_task(State.RUNNING, worker_id=OTHER_WORKER, lease_until=ago(900))
    assert count_overdue() == 1


@pytest.mark.parametrize(
    ("seconds", "is_old", "pause"), [(0.5, True, 250), (0.5, False, 0), (0.01, True, 0), (60, True, 1800)]
)
def test_a_survey_is_kept_only_if_an_old_snapshot_makes_its_scan_slow(monkeypatch, seconds, is_old, pause):
    pauses = []
    monkeypatch.setattr(survey, "scan", lambda *args: ("{}", seconds))
    monkeypatch.setattr(survey, "MIN_SNAPSHOT_AGE", 0 if is_old else 2**31)
    monkeypatch.setattr(survey, "store", lambda execute, result, pause: pauses.append(pause))
    surveyor.Surveyor(task_backends["default"].settings)._scan()
    assert pauses == [pause]


def test_a_workers_claims_know_whether_there_is_a_survey(monkeypatch):
    monkeypatch.setattr(surveyor, "take_turn", lambda *args: False)
    [keeper] = [service for service in build_services() if isinstance(service, surveyor.Surveyor)]
    for change, expected in (make_survey, True), (Survey.objects.all().delete, False):
        change()
        keeper.tick(execute)
        assert keeper._worker._claims.scope.has_old_snapshot is expected


def test_a_backlog_in_a_new_lane_is_counted_once_a_worker_has_claimed_from_it(monkeypatch):
    monkeypatch.setattr(surveyor, "take_turn", lambda *args: False)
    [keeper] = [service for service in build_services() if isinstance(service, surveyor.Surveyor)]
    a_task(), make_survey()
    for _ in range(3):
        a_task(queue="new", run_at=ago(5))
    assert current.count_by_status("default", None)[0] == 1
    worker = keeper._worker
    result = lifecycle.claim(execute, "default", worker.wanted, ClaimSettings(WORKER, 600, suspects=0), limit=2)
    worker._claims.scope.record_claim(Demand(2, 0, [], frozenset()), result)
    keeper.tick(execute)
    assert (len(result.claims), current.count_by_status("default", None)[0]) == (2, 2)
