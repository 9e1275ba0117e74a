"""The doctor's checks of limits and flows, and of their tables."""

import pytest

from tests.app.limited import render
from tests.support.doctor import worker

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql, pytest.mark.usefixtures("frozen_patient")]

__all__ = ["worker"]


def test_reports_the_first_reason_why_held_tasks_cannot_start(patient, worker):
    patient.database.add("add", 1)
    patient.does(
        f"UPDATE dhara_task SET state = 'HELD', line = E'pdf\\n', function = '{render.module_path}',"
        " run_at = now() - interval '3 hours'"
    )
    assert patient.has("dhara.D100").what == "No worker serves queue default. 1 task is held. This has lasted 3 h."
    worker()
    assert patient.has("dhara.D101").details["limit"] == "pdf"
    patient.does(
        "INSERT INTO dhara_limit (backend, name, rule, functions, workers, kept_until)"
        " SELECT 'default', 'pdf', '{\"number\": 2}', '[]', jsonb_agg(id), now() FROM dhara_worker"
    )
    assert render.module_path in patient.has("dhara.D102").do
    patient.does("INSERT INTO dhara_override (backend, name, paused_at) SELECT backend, 'pdf', run_at FROM dhara_task")
    assert patient.has("dhara.D103").do.endswith("\nmanage.py dhara_resume --backend default --limit pdf")
    patient.does(
        "UPDATE dhara_task SET function = 'shop.tasks.gone'",
        "INSERT INTO dhara_queue (backend, name, paused_at) VALUES ('default', 'default', now())",
    )
    assert [finding.id for finding in patient.findings()] == ["dhara.D080", "dhara.D082", "dhara.D103"]


def test_reports_a_task_that_waits_for_a_dead_task(patient):
    dead, waiting = patient.database.add("add", 1), patient.database.add("add", 1)
    patient.does(
        f"UPDATE dhara_task SET state = 'DEAD', finished_at = now() WHERE id = '{dead}'",
        f"UPDATE dhara_task SET state = 'HELD', awaits = 'succeeded' WHERE id = '{waiting}'",
        f"INSERT INTO dhara_link (upstream_id, owner_id, kind, status) VALUES ('{dead}', '{waiting}', 'AFTER', 1)",
    )
    assert patient.has("dhara.D104").details["function"] == "tests.app.tasks.add"


def test_the_advice_restores_indexes_and_settings_of_limits_and_links(patient):
    patient.does(
        "DROP INDEX dhara_task_limited",
        "ALTER TABLE dhara_link DROP CONSTRAINT dhara_link_pkey",
        "ALTER TABLE dhara_limit_key RESET (fillfactor)",
    )
    found = patient.findings()
    assert [finding.id for finding in found] == ["dhara.D037", "dhara.D037", "dhara.D043"]
    for finding in found:
        patient.takes(finding)
    assert patient.is_well()


def test_reports_a_function_that_keeps_being_throttled(patient, worker):
    worker()
    patient.database.add("add", 1)
    patient.does(
        f"UPDATE dhara_task SET state = 'HELD', line = E'pdf\\n', function = '{render.module_path}'",
        "INSERT INTO dhara_limit_key (key, backend, stamp, tokens, counted_at, throttled_until, kept_until)"
        " SELECT E'\\tthrottled', E'default\\t' || function, id, 3, now() - interval '4 min', now() + interval '1 h',"
        " now() + interval '2 h' FROM dhara_task",
    )
    assert patient.has("dhara.D106").details["function"] == render.module_path
    patient.does(
        "INSERT INTO dhara_minute (minute, worker_id, backend, queue, function, snoozed, run_histogram, wait_histogram)"
        " SELECT date_trunc('minute', now()), id, backend, queue, function, 1, '{}', '{}' FROM dhara_task"
    )
    assert patient.has("dhara.D105").details["function"] == render.module_path


def test_reports_an_open_breaker_instead_of_its_backlog(patient, worker):
    worker()
    patient.database.add("add", 1)
    patient.does(
        "UPDATE dhara_task SET state = 'HELD', line = E'crm\\n', run_at = now() - interval '3 hours'",
        "INSERT INTO dhara_limit (backend, name, rule, functions, workers, kept_until)"
        " SELECT 'default', 'crm', '{\"give_up_after\": 86400}', '[]', jsonb_agg(id), now() FROM dhara_worker",
        "INSERT INTO dhara_breaker (key, backend, version, streak, error_classes, fingerprint, failing_since,"
        " opened_at, due_at, kept_until) SELECT 'crm', backend, 1, jsonb_build_array(id), '[\"builtins.OSError\"]', '',"
        " run_at, run_at, run_at, now() FROM dhara_task",
    )
    [finding] = patient.findings()
    assert (finding.id, finding.details["limit"]) == ("dhara.D107", "crm")
    assert finding.what.endswith("has succeeded. Error: OSError. 1 task is held. The next due task will be a probe.")
