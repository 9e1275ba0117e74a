"""The doctor's checks of workers and queues."""

import pytest
from django.utils import translation

from tests.support.doctor import worker  # noqa: F401
from tests.support.polling import until

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]


@pytest.fixture
def waits(patient):
    """A task that has been ready for an hour."""

    def make(name="count", queue="default", **columns):
        id_ = patient.database.add(name, 1, queue=queue, **columns)
        patient.database.rows("UPDATE dhara_task SET run_at = now() - interval '1 hour' WHERE id = %s", id_)
        return id_

    return make


def test_reports_ready_tasks_without_a_live_worker(patient, frozen_patient, waits):
    waits()
    finding = patient.has("dhara.D070")
    assert finding.what == "No worker is alive, and 1 task is ready. The oldest has waited 1 h."
    assert finding.do == "Start workers. Their log says why they stopped.\nmanage.py dhara_worker --backend default"
    assert finding.backend == "default"


def test_findings_are_in_english_whatever_the_language(patient, frozen_patient, waits):
    waits()
    english = patient.findings()
    with translation.override("de"):
        assert patient.findings() == english


def test_a_part_of_the_overview_that_fails_does_not_hide_the_others(patient, frozen_patient, waits):
    waits()
    with patient.session() as session:
        session.execute("LOCK TABLE dhara_event")
        no_worker, *failures = patient.findings()
    assert (no_worker.id, {each.id for each in failures}) == ("dhara.D070", {"dhara.D002"})
    assert "overview.schedules" in [each.details["examination"] for each in failures]


def test_the_limit_for_ready_tasks_can_be_changed(patient, frozen_patient, worker, waits):
    waits()
    assert patient.is_well(ready_seconds=4000)
    worker()
    assert patient.is_well(ready_seconds=4000)
    assert patient.has("dhara.D083", ready_seconds=3000)


def test_a_worker_of_version_1_serves_no_queue(patient, frozen_patient, worker, waits):
    waits()
    worker(version="1.2.0")
    assert patient.has("dhara.D081")


def test_finds_a_live_worker_among_1500_killed_ones(patient, frozen_patient, worker, waits):
    waits()
    worker(name="zeta")
    patient.does(
        "INSERT INTO dhara_worker (id, backend, name, host, pid, version, queues, exclude_queues, concurrency, "
        "lease_seconds, heartbeat_at, started_at) SELECT gen_random_uuid(), 'default', 'killed', 'here', 1, '2.1.0', "
        "'[]', '[]', 5, 30, now() - interval '30 min', now() - interval '2 h' FROM generate_series(1, 1500)"
    )
    behind, late = patient.findings()
    assert (late.id, behind.id) == ("dhara.D071", "dhara.D083")
    assert late.what.startswith("1500 workers are lost")


def test_finds_an_unserved_queue_among_more_than_a_thousand(patient, frozen_patient, worker):
    worker(exclude_queues='["zeta"]')
    patient.does(
        "INSERT INTO dhara_task (id, backend, queue, function, payload, run_at) SELECT gen_random_uuid(), 'default', "
        """'queue ' || n, 'tests.app.tasks.count', '{"args": [1], "kwargs": {}}', now()
            FROM generate_series(1, 1100) AS n""",
        "INSERT INTO dhara_task (id, backend, queue, function, payload, run_at) VALUES (gen_random_uuid(), 'default', "
        """'zeta', 'tests.app.tasks.count', '{"args": [1], "kwargs": {}}', now() - interval '1 h')""",
    )
    assert patient.has("dhara.D081").what.startswith("No worker serves queue zeta,")


def test_problems_without_an_id_do_not_crowd_out_the_others(patient, frozen_patient, worker, waits):
    worker(exclude_queues='["zeta"]')
    waits(queue="zeta")
    pause_queues(patient, "SELECT 'tenant-' || generate_series(1, 150)")
    assert patient.has("dhara.D081").details["queue"] == "zeta"


def pause_queues(patient, names):
    patient.does(f"INSERT INTO dhara_queue (backend, paused_at, name) SELECT 'default', now(), * FROM ({names}) AS q")


def test_a_paused_queue_is_reported_once_a_limited_task_is_due(patient, frozen_patient, worker):
    worker()
    pause_queues(patient, "SELECT 'default'")
    patient.database.add("count", 1)
    patient.does("UPDATE dhara_task SET state = 'HELD', line = 'x', run_at = now() + interval '1 day'")
    assert patient.is_well()
    patient.does("UPDATE dhara_task SET run_at = now()")
    assert patient.has("dhara.D082")


def test_a_queue_is_not_called_behind_if_the_workers_cannot_be_read(patient, frozen_patient, waits):
    waits()
    with patient.session() as session:
        session.execute("LOCK TABLE dhara_worker")
        assert {each.id for each in patient.findings()} == {"dhara.D002"}


def test_says_so_if_all_workers_are_draining(patient, frozen_patient, worker, waits):
    waits()
    worker()
    patient.does("UPDATE dhara_worker SET draining_at = now()")
    assert patient.has("dhara.D081").what == "Tasks are ready, but all workers are draining. The oldest has waited 1 h."


def test_old_tasks_of_another_backend_do_not_hide_unpruned_tasks(patient, frozen_patient, worker):
    worker()
    for backend, days, number in (("archive", 300, 1100), ("default", 200, 1)):
        patient.does(
            "INSERT INTO dhara_task (id, backend, queue, function, payload, state, finished_at, lease) SELECT "
            f"gen_random_uuid(), '{backend}', 'q', 'f', '{{}}', 'DEAD', now() - interval '{days} days', 1 "
            f"FROM generate_series(1, {number})"
        )
    assert "is 200 days old" in patient.has("dhara.D087").what


def test_reports_a_killed_worker(patient, crew):
    worker = crew.start("--name", "unlucky", DHARA_LEASE_SECONDS="3")
    until(patient.is_well_now)
    worker.kill()
    until(lambda: not patient.is_well_now())
    assert "has sent no heartbeat for longer than its lease: unlucky." in patient.has("dhara.D071").what


def test_reports_child_processes_that_do_not_start(patient, frozen_patient, worker):
    worker(name="works")
    assert patient.is_well()
    worker(name="hangs", concurrency=0)
    finding = patient.has("dhara.D076")
    assert finding.what == "1 worker is unhealthy and cannot run tasks: hangs."
    assert finding.do.startswith("The reason is in the worker's log.\nIf a child process on here is stuck")


def test_reports_mixed_worker_versions_long_after_a_deploy(patient, frozen_patient, worker):
    patient.options["ASYNC_CONNECTIONS"] = 10  # three workers could otherwise use up the connections
    worker(name="old", version="2.0.9", age=90_000)
    worker(name="new", age=60)
    assert patient.is_well()
    worker(name="newer", age=7200)
    finding = patient.has("dhara.D072")
    assert finding.what == "1 of 2.0.9, 2 of 2.1.0, for 2 h"
    assert finding.do == "Replace the older workers: old."


def test_versions_are_compared_as_numbers(patient, frozen_patient, worker):
    worker(name="old", version="2.9.0", age=90_000)
    worker(name="new", version="2.10.0", age=7200)
    assert patient.has("dhara.D072").do == "Replace the older workers: old."


def test_reports_a_heartbeat_in_the_future(patient, frozen_patient, worker):
    worker(silent=-600)
    assert patient.has("dhara.D073").what == "a worker's last heartbeat is 10 min in the future"


def test_reports_functions_that_may_outlast_the_drain_time(patient):
    patient.options["DRAIN_SECONDS"] = 20
    assert "tests.app.tasks." in patient.has("dhara.D074").what


MINUTE = """INSERT INTO dhara_minute (minute, worker_id, backend, queue, function, interrupted, dead,
                                      run_histogram, wait_histogram)
            VALUES (now() - make_interval(hours => {0}), gen_random_uuid(), 'default', 'default', 'shop.mail', {1}, {2},
                    '{{}}', '{{}}')"""


def test_reports_interrupted_runs(patient):
    patient.does(MINUTE.format(2, 3, 0), MINUTE.format(30, 5, 0))
    finding = patient.has("dhara.D075")
    assert finding.what == "shop.mail (3 times) in the last day"
    assert "currently 60" in finding.do


def test_reports_tasks_with_unknown_functions(patient, frozen_patient, worker):
    worker()
    patient.database.add("count", 1)
    patient.database.add("x", function="shop.tasks.gone", queue="mail", priority=5)
    finding = patient.has("dhara.D080")
    assert "1 task of shop.tasks.gone: there is no module" in finding.what
    assert "count" not in finding.what
    assert "aliases=" in finding.do


def test_reports_a_queue_without_a_worker(patient, frozen_patient, worker, waits):
    worker(queues='["mail"]')
    worker(exclude_queues='["reports"]')
    waits(queue="reports")
    finding = patient.has("dhara.D081")
    assert finding.what == "No worker serves queue reports, and 1 task is ready. The oldest has waited 1 h."
    assert "--queues reports" in finding.do
    worker(queues='["reports"]')
    assert [finding.id for finding in patient.findings()] == ["dhara.D083"]


def test_a_draining_worker_does_not_count_as_serving_a_queue(patient, frozen_patient, worker, waits):
    waits(queue="mail")
    worker(name="leaving", draining_at="now")
    assert patient.has("dhara.D081").do.endswith("--queues mail")
    worker(name="staying")
    assert patient.has("dhara.D083").what.startswith("Queue mail is behind")


def test_reports_a_paused_queue_with_ready_tasks(patient, frozen_patient, worker, waits):
    worker()
    waits(queue="mail")
    patient.does(
        "INSERT INTO dhara_queue (backend, name, paused_at) VALUES ('default', 'mail', now() - '3 days'::interval)"
    )
    finding = patient.has("dhara.D082")
    assert finding.what == "Queue mail is paused, and 1 task is ready. This has lasted 3 d."
    assert finding.do.endswith("\nmanage.py dhara_resume --backend default mail")


def test_reports_a_queue_that_falls_behind(patient, frozen_patient, worker, waits):
    worker()
    waits(queue="mail", priority=-5)
    patient.database.add("count", 1, queue="mail", priority=5)
    assert "Queue mail is behind: 2 ready, the oldest waiting for 1 h;" in patient.has("dhara.D083").what


def test_reports_collected_values_that_no_worker_takes(patient):
    patient.does(
        "INSERT INTO dhara_collected (backend, group_key, number, length, due_at, size, is_distinct, function, queue, "
        "priority, payload, max_attempts, metadata) VALUES ('default', gen_random_uuid(), 1, 1, "
        """now() - interval '1 h',
        5, false, 'tests.app.tasks.count', 'mail', 0, '{"args": [1], "kwargs": {}}', 1, '{}')"""
    )
    assert patient.has("dhara.D099").what.startswith("No worker has turned the collected values of queue mail into")


def test_reports_suspect_tasks(patient, frozen_patient, worker):
    worker()
    patient.database.add("count", 1, lost=1)
    patient.database.add("nap", "a", 1, lost=1, metadata='{"dhara.options": {"cleared_losses": 1}}')
    assert patient.has("dhara.D084").what == "1 of tests.app.tasks.count"


def test_reports_a_rising_number_of_dead_tasks(patient):
    patient.does(MINUTE.format(0, 0, 12), MINUTE.format(3, 0, 24))
    moved = """INSERT INTO dhara_quarter (start, backend, queue, function, dead, run_histogram, wait_histogram)
        SELECT minute, backend, queue, function, dead, '{}', '{}' FROM dhara_minute WHERE dead = 24"""
    patient.does(moved, "DELETE FROM dhara_minute WHERE dead = 24")  # as a worker rolls it up
    assert (
        patient.has("dhara.D085").what
        == "12 tasks died in the last hour, compared with 1 per hour over the previous 24 hours"
    )
    for _ in range(3):
        patient.database.add("count")
    patient.does("UPDATE dhara_task SET state = 'DEAD', finished_at = now(), error_fingerprint = 'resolved:f00'")
    assert patient.is_well()
    patient.does("DELETE FROM dhara_task")
    patient.does(MINUTE.format(3, 0, 2400))
    assert patient.is_well()


@pytest.mark.lease(2)
def test_reports_expired_leases_that_are_not_rescued(patient, worker, crew):
    worker()
    patient.does("""INSERT INTO dhara_task (id, backend, queue, function, payload, state, lease, lease_until, worker_id)
        VALUES (gen_random_uuid(), 'default', 'default', 'tests.app.tasks.count', '{"args": [1], "kwargs": {}}',
                'RUNNING', 1, now() - interval '10 min', gen_random_uuid())""")
    finding = patient.has("dhara.D086")
    assert (
        finding.what
        == "1 running task has lost its worker, and no other worker is rescuing it. This has lasted 10 min."
    )
    reaper = crew.run("dhara_reaper", "--once")
    assert reaper.ends() == 0
    assert {finding.id for finding in patient.findings()} <= {"dhara.D084", "dhara.D086"}


def test_reports_finished_tasks_that_are_not_pruned(patient, worker, crew):
    worker()
    id_ = patient.database.add("count", 1)
    ended = "UPDATE dhara_task SET state = 'COMPLETED', finished_at = now() - interval '9 days' WHERE id = %s"
    patient.database.rows(ended, id_)
    finding = patient.has("dhara.D087")
    assert finding.what == "a COMPLETED task is 9 days old, and should have been deleted after 7 days"
    assert crew.run("dhara_prune").ends() == 0
    assert patient.is_well()
