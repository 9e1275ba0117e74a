"""Held tasks, flows and limits over HTTP."""

from datetime import datetime
from uuid import uuid4

import pytest

from django_dhara import cancel, limits
from django_dhara.models import Override, Task
from django_dhara.testing import run_all
from tests.app.limited import API, book, call, mail, reindex
from tests.app.steps import charge, echo, find_nothing, give
from tests.support.admin_held import REDACTED
from tests.support.api import Api, a_secret, a_session, problem, rows
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough

ECHO = {"type": echo.module_path}


def test_a_task_waits_for_another_and_the_flow_is_changed_as_a_whole(api):
    first = charge.enqueue()
    new = api.post("/tasks", {**ECHO, "after": [first.id], "expires": 600}).json()
    assert (new["status"], new["when"]) == ("HELD", "succeeded")
    assert (datetime.fromisoformat(new["expires_at"]) - datetime.fromisoformat(new["enqueued_at"])).seconds == 600
    run_all(raise_errors=False)
    assert api.get(f"/tasks/{new['id']}").json()["waits_for"] == "0 of 1 done, tests.app.steps.charge is dead"
    assert [each["id"] for each in api.get("/tasks?status=HELD").json()["tasks"]] == [new["id"]]
    assert api.get("/queues").json()["queues"][0]["awaiting"] == api.get("/stats").json()["now"]["awaiting"] == 1

    flow = f"/tasks/{first.id}/flow"
    assert {state for state, count in api.get(flow).json()["counts"].items() if count} == {"DEAD", "HELD"}
    assert "cancel it first" in problem(api.delete(flow), 409)["detail"]
    assert [api.post(f"{flow}/{verb}").json()["changed"] for verb in ("retry", "cancel")] == [1, 2]
    assert api.delete(flow).json()["changed"] == 2
    problem(api.get(flow), 404)


def test_a_task_says_why_its_result_is_missing(api):
    given = give.enqueue("fraction")
    run_all()
    shown = api.get(f"/tasks/{given.id}").json()
    assert (shown["status"], shown["result"]) == ("COMPLETED", None)
    assert shown["reason"].startswith("Its result could not be stored: result.total: fractions.Fraction")


def test_enqueue_errors_name_their_field(api):
    first = echo.enqueue()
    for item, field in [
        ({"after": [first.id, str(uuid4())]}, "after[1]"),
        ({"after": [7]}, "after[0]"),
        ({"when": "dead"}, "after"),
        ({"after": [first.id], "when": "never"}, "when"),
        *(({"expires": each}, "expires") for each in (0, True, 1e30, 1e-9, "soon", "8000-01-01T00:00:00Z")),
        ({"type": reindex.module_path, "payload": {"product": 1}, "after": [first.id]}, "after"),
        ({"type": mail.module_path, "payload": {"address": 7}}, "payload"),
    ]:
        problem(api.post("/tasks", ECHO | item), 400, field)
        problem(api.post("/tasks/bulk", {"tasks": [ECHO, ECHO | item]}), 400, f"tasks[1].{field}")
    assert Task.objects.count() == 1


def test_a_token_for_some_queues_does_not_reach_beyond_them(api):
    other = charge.using(queue_name="money").enqueue()
    own, narrow = echo.using(after=other).enqueue(), Api(a_secret(queues=["default"]))
    flow, before = f"/tasks/{own.id}/flow", rows()
    problem(narrow.post("/tasks", {**ECHO, "after": [other.id]}), 400, "after[0]")
    problem(narrow.get(f"/tasks/{other.id}/flow"), 404)
    for path in (flow, "/limits", "/limits/pdf"):
        problem(narrow.get(path), 403)
    for path in (f"{flow}/cancel", f"{flow}/retry", "/limits/pdf/pause", f"/functions/{echo.module_path}/pause"):
        problem(narrow.post(path), 403)
    problem(narrow.delete(flow), 403)
    assert rows() == before
    assert Api(a_secret(queues=["default", "money"])).get(flow).json()["total"] == 2
    assert narrow.get(f"/tasks/{own.id}").json()["waits_for"] == "other tasks"
    cancel(other)
    run_all()
    assert [other.id in each.get(f"/tasks/{own.id}").json()["reason"] for each in (api, narrow)] == [True, False]


def test_a_key_shows_its_tasks_and_gets_a_number_and_a_pause(api):
    holder, waiter = a_task("RUNNING", line="ledger\t7\n"), book.enqueue(7, 1)

    def key(*names):
        [found] = api.get("/limits/ledger?key=7").json()["keys"]
        return [found[name] for name in names]

    found = api.get("/limits/ledger").json()
    assert [each["id"] for each in found["holders"] + found["waiters"]] == [str(holder.id), waiter.id]
    found = Api(client=a_session("view_limit")).get("/limits/ledger").json()
    assert found["holders"] == found["waiters"] == []
    assert key("status", "number", "running", "waiting") == ["full", 1, 1, 1]
    assert [api("PUT", "/limits/ledger/number?key=7", {"number": 2}).json()["changed"] for _ in "12"] == [True, False]
    assert key("status", "number") == ["open", 2]
    api.post("/limits/ledger/pause?key=7", {"reason": "audit", "until": 60})
    assert key("pause")[0]["reason"] == "audit"
    api.post("/limits/ledger/resume?key=7")
    api.delete("/limits/ledger/number?key=7")
    assert key("status", "number", "pause") == ["full", 1, None]
    assert api.get("/limits/api?key=7").json()["keys"][0]["next_token_seconds"] == 0


def test_a_paused_function_is_listed_and_can_be_resumed_when_its_code_is_gone(api):
    api.post(f"/functions/{echo.module_path}/pause")
    assert [each["type"] for each in api.get("/limits").json()["paused_functions"]] == [echo.module_path]
    Override.objects.update(name="gone.task")
    assert api.post("/functions/gone.task/resume").json()["changed"]


def test_invalid_limit_requests_change_nothing(api):
    for path in ("/limits/nothing", "/limits/%00", "/functions/os.getpid", "/functions/%00"):
        problem(api.post(f"{path}/pause"), 404)
    for query, field in [("pdf/pause?key=7", "key"), ("ledger/pause?key=", "key"), ("ledger/pause?kye=7", "kye")]:
        problem(api.post(f"/limits/{query}"), 400, field)
    problem(api.post("/limits/ledger/pause", {"key": "7"}), 400, "key")
    problem(api.post("/limits/pdf/pause", {"until": "2001-01-01T00:00:00Z"}), 400, "until")
    problem(api("PUT", "/limits/pdf/number", {"number": 0}), 400, "number")
    assert not Override.objects.exists()


@pytest.mark.parametrize("is_redacted", [False, True])
def test_redaction_hides_keys_and_the_reasons_of_functions(api, settings, is_redacted):
    settings.DHARA = REDACTED if is_redacted else {}
    find_nothing.enqueue()
    run_all()
    limits.pause(API, key="no alert")
    for path in ("/tasks", f"/tasks/{call.enqueue('no alert').id}", "/limits/api"):
        response = api.get(path)
        assert (response.status_code, b"no alert" not in response.content) == (200, is_redacted)
    assert api.get("/limits/api?key=x").status_code == (400 if is_redacted else 200)
