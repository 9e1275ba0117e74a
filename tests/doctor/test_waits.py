import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql, pytest.mark.usefixtures("frozen_patient")]
"""The doctor's checks of durable tasks."""


def asleep(patient, kind="MESSAGE"):
    """Add a task that has waited for a day, without a timeout."""
    id_ = patient.database.add("add", 1)
    patient.does(
        "UPDATE dhara_task SET run_at = now() + interval '10 years', snoozed = 500,"
        f" attempted_at = now() - interval '1 day' WHERE id = '{id_}'",
        "INSERT INTO dhara_step (task_id, kind, name, state, started_at)"
        f" VALUES ('{id_}', '{kind}', 'x', 'OPEN', now() - interval '1 day')",
    )
    return id_


def test_reports_a_message_that_has_not_woken_its_task(patient):
    asleep(patient)
    assert patient.is_well()
    patient.does("UPDATE dhara_step SET state = 'SENT', wakes = true, ended_at = now()")
    assert patient.is_well()
    patient.does("UPDATE dhara_step SET ended_at = now() - interval '3 hours'")
    assert patient.has("dhara.D110").what == "1 of tests.app.tasks.add, for up to 3 h"


def test_reports_a_call_whose_tasks_have_ended(patient):
    caller, called = asleep(patient, "CALL"), patient.database.add("add", 1)
    patient.does(
        f"UPDATE dhara_task SET state = 'COMPLETED', finished_at = now() - interval '3 hours' WHERE id = '{called}'",
        f"INSERT INTO dhara_link (upstream_id, owner_id, kind, argument) VALUES ('{called}', '{caller}', 'CALL',"
        " encode(substr(sha256('x'), 1, 16), 'hex')::uuid)",
    )
    assert patient.is_well()
    patient.does("UPDATE dhara_link SET status = 3")
    assert patient.has("dhara.D110").details == {"function": "tests.app.tasks.add"}


def test_reports_an_overdue_wait_unless_the_task_has_left_it(patient):
    id_ = asleep(patient)
    patient.does("UPDATE dhara_step SET deadline = now() - interval '3 hours'")
    assert patient.has("dhara.D111").details == {"task": str(id_)}
    patient.does("UPDATE dhara_task SET attempted_at = now()")
    assert patient.is_well()


def test_finds_the_missing_function_of_a_task_that_sleeps_behind_many_others(patient):
    asleep(patient)
    patient.does(
        "UPDATE dhara_task SET function = 'shop.tasks.gone', id = '00000000-0000-0000-0000-000000000001'",
        "UPDATE dhara_step SET task_id = (SELECT id FROM dhara_task)",
        "INSERT INTO dhara_task (id, backend, function, queue, state, payload, run_at) "
        " SELECT gen_random_uuid(), backend, 'tests.app.tasks.add', queue, state, payload, now() + interval '1 day'"
        " FROM dhara_task, generate_series(1, 600)",
    )
    assert patient.has("dhara.D080").details == {"functions": "shop.tasks.gone"}
