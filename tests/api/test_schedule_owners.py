"""A schedule belongs to the code, the program, the admin or the API. The `enqueue` scope can only change the API's."""

import pytest
from django.db import connection

from django_dhara import every, schedules
from django_dhara.database import sql
from django_dhara.errors import ScheduleError
from django_dhara.models import Schedule, Slot
from django_dhara.schedules import define
from django_dhara.tasks import registry
from tests.app.tasks import add
from tests.support.api import Api, a_secret, a_session, problem, rows
from tests.support.api_calls import csrf, in_a_thread
from tests.support.api_schedules import ADD, put

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]


@pytest.fixture
def sender(db):
    return Api(a_secret("enqueue"))


def declare(monkeypatch):
    """From now on the code declares a schedule for `add`."""
    scheduled = add.using()
    object.__setattr__(scheduled, "schedule", (every(hours=2, args=(7,)),))
    monkeypatch.setattr(registry, "with_schedules", lambda backend: [scheduled])


@pytest.mark.parametrize("change", [{"every": 60}, {"every": 3600, "end": "2001-01-01T00:00:00Z"}])
def test_the_enqueue_scope_cannot_change_a_schedule_set_by_the_program(sender, change):
    schedules.set("report", every(hours=1), add.bind(1))
    before = rows()
    problem(put(sender, **change), 403, "name")
    assert rows() == before


def test_a_caller_who_may_remove_a_schedule_of_the_program_may_change_it(api, sender):
    schedules.set("report", every(hours=1), add.bind(1))
    needed = ("add_task", "add_schedule", "change_schedule", "view_schedule")
    editor, operator = a_session(*needed), a_session(*needed, "delete_schedule")
    problem(put(Api(client=editor, **csrf(editor)), every=60), 403, "name")
    assert put(Api(client=operator, **csrf(operator)), every=60).json()["every"] == 60
    assert put(api, every=120).json()["every"] == 120
    problem(put(sender, every=60), 403, "name")


def test_the_scope_enqueue_changes_schedules_of_the_api_until_the_program_sets_them(sender):
    assert [put(sender, every=seconds).json()["every"] for seconds in (60, 3600)] == [60, 3600]
    schedules.set("report", every(hours=1), add.bind(a=1))  # the same definition
    problem(put(sender, every=60), 403, "name")


def test_a_schedule_of_table_format_2_stays_changeable(sender):
    Schedule.objects.create(
        backend="default", name="report", source="PROGRAM", function=ADD, payload={}, every_seconds=9
    )
    assert put(sender, every=60).json()["every"] == 60


def test_a_schedule_that_the_program_writes_during_the_request_is_not_overwritten(sender, commits):
    written = []

    def write_first(execute, statement, *more):
        if "dhara:define" in statement and not written:
            written.append(in_a_thread(lambda: schedules.set("report", every(hours=1), add.bind(1))))
        return execute(statement, *more)

    with connection.execute_wrapper(write_first):
        problem(put(sender, every=60), 403, "name")
    assert schedules.get("report").every_seconds == written[0].every_seconds == 3600


def test_the_last_task_is_shown_only_to_callers_who_may_read_tasks(api, sender):
    put(sender, every=60)
    task_id = schedules.run_now("report")
    assert put(api, every=60).json()["last_task"]["id"] == task_id
    assert put(sender, every=60).json()["last_task"] is None
    assert Api(client=a_session("view_schedule")).get("/schedules/report").json()["last_task"] is None


def test_a_name_that_the_code_declares_cannot_be_taken(api, monkeypatch):
    declare(monkeypatch)
    problem(put(api, ADD, every=60), 409, "name")
    assert not Schedule.objects.exists()


def test_the_code_replaces_a_schedule_of_the_api_that_has_its_name(sender, monkeypatch, caplog):
    put(sender, ADD, every=60)
    put(sender, "report", every=60)
    schedules.run_now(ADD)
    schedules.pause(ADD)
    declare(monkeypatch)
    define.write_declared(sql.on("default"), "default")
    row = schedules.get(ADD)
    assert (row.source, row.every_seconds, row.paused_at) == ("CODE", 7200, None)
    assert (Schedule.objects.count(), Slot.objects.count()) == (2, 0)
    assert [record.dhara_schedule for record in caplog.records if "replaces" in record.message] == [ADD]


def test_the_code_does_not_replace_a_schedule_of_the_program(db, monkeypatch):
    schedules.set(ADD, every(hours=1), add.bind(1))
    declare(monkeypatch)
    with pytest.raises(ScheduleError, match="source: program"):
        define.write_declared(sql.on("default"), "default")


def test_a_fresh_process_imports_the_tasks_before_it_removes_a_schedule_of_the_code(api, monkeypatch):
    schedules.set(ADD, every(hours=1), add.bind(1))
    Schedule.objects.update(source="CODE")
    monkeypatch.setattr(registry, "_discovered", False)
    monkeypatch.setattr(registry.discovery, "import_modules", lambda: declare(monkeypatch))
    assert "pause it" in problem(api.delete(f"/schedules/{ADD}"), 409, "name")["detail"]


def test_a_schedule_of_the_code_stays_while_the_code_cannot_be_imported(api, monkeypatch):
    schedules.set(ADD, every(hours=1), add.bind(1))
    Schedule.objects.update(source="CODE")
    monkeypatch.setattr(registry, "_import_error", "SyntaxError: in shop/tasks.py")
    assert "cannot be imported" in problem(api.delete(f"/schedules/{ADD}"), 409, "name")["detail"]


def test_a_schedule_of_the_code_can_be_removed_when_its_function_is_gone(api):
    Schedule.objects.create(
        backend="default", name="gone", source="CODE", function="gone.tasks.f", payload={}, every_seconds=9
    )
    assert api.delete("/schedules/gone").json()["changed"] is True
